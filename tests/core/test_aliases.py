"""Earlier names of keyword arguments keep working."""

from dataclasses import dataclass, replace

import pytest

from swarmp2p.core.aliases import accepts_old_names, rename_keywords


@accepts_old_names("clip")
@dataclass
class Options:
    max_grad_norm: float = 1.0
    steps: int = 1


@accepts_old_names("clip")
def make_options(max_grad_norm=1.0):
    return Options(max_grad_norm)


@pytest.mark.parametrize("make", [Options, make_options])
def test_either_name_is_accepted_but_not_both(make):
    assert make(clip=2) == make(max_grad_norm=2) == Options(2)
    with pytest.raises(TypeError, match="clip"):
        make(clip=2, max_grad_norm=3)


def test_a_dataclass_is_read_and_replaced_by_its_earlier_name():
    assert replace(Options(2), clip=3).clip == 3


def test_renaming_overwrites_nothing_by_default():
    with pytest.raises(TypeError, match="clip"):
        rename_keywords({"clip": 2, "max_grad_norm": 3}, ["clip"])
