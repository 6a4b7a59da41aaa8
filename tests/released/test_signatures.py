"""The comparison of signatures reports each change that breaks a caller, and no other change."""

from dataclasses import dataclass

import pytest

from tests.released.signatures import describe_object, incompatibilities


def compare(before, now):
    return incompatibilities(describe_object("f", before), describe_object("f", now))


@pytest.mark.parametrize(
    ("now", "problem"),
    [
        (lambda a, b=1: None, "the parameter c is gone"),
        (lambda a, b=1, **more: None, "the parameter c is gone"),
        (lambda a, *, b=1, c=2: None, "the parameter b is no longer at position 2"),
        (lambda a, new=0, b=1, *, c=2: None, "the parameter b is no longer at position 2"),
        (lambda a, /, b=1, *, c=2: None, "the parameter a can no longer be passed by name"),
        (lambda a, b, *, c=2: None, "the parameter b has lost its default"),
        (lambda a, b=1, *, c=2, new: None, "the new parameter new has no default"),
    ],
)
def test_a_breaking_change_is_reported(now, problem):
    assert compare(lambda a, b=1, *, c=2: None, now) == [f"f: {problem}"]


def test_an_extension_is_accepted():
    assert compare(lambda a, b=1, *, c=2: None, lambda a=0, b=5, c=2, *rest, new=3, **more: None) == []


def test_the_members_of_a_class_are_compared():
    @dataclass
    class Before:
        field: int = 0

        def __post_init__(self):
            self.attribute = 1

        @property
        def size(self): ...

        async def fetch(self): ...

    class Now:
        def fetch(self): ...

    assert compare(Before, Now) == [
        "f: the parameter field is gone",
        "f.attribute is gone",
        "f.fetch was `async def()` and is now `def()`",
        "f.field is gone",
        "f.size is gone",
    ]
