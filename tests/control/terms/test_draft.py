"""The order of a draft's layers, and the errors that name a value's source."""

from functools import reduce
from itertools import permutations

import pytest

from swarmp2p import ConfigError
from swarmp2p.control.terms.draft import Draft, Layer


def test_the_highest_layer_wins_for_each_key_in_whichever_order_they_are_added():
    steps = [
        lambda draft: draft.with_defaults({"leaders": 1, "patience": 1, "grace": 1, "rounds": 1}),
        lambda draft: draft.with_defaults({"patience": 2, "grace": 2, "rounds": 2}, Layer.ADAPTER),
        lambda draft: draft.with_arguments({"rounds": 4}),
    ]
    for order in permutations(steps):
        draft = reduce(lambda draft, step: step(draft), order, Draft.read({"grace": 3, "rounds": {"max_rounds": 3}}))
        rounds = {"leaders": 1, "patience": 2, "max_rounds": 4}
        assert draft.document() == {"rounds": rounds, "timing": {"grace": 3}, "merge": {"rule": "weighted_mean"}}
        assert draft.labels("*") == ["`grace` in the draft", "`rounds`"]


@pytest.mark.parametrize(
    ("document", "named"),
    [
        ({"maximize": True, "metric": {"direction": "minimize"}}, "`maximize` in the draft and `metric.direction`"),
        ({"rounds": 0}, "`rounds` in the draft"),
        ({"timing": {"codec": "int8"}}, r"codec under \[merge\]"),
        ({"codec": "int8", "rule": "fedavg;wire=int4"}, "`rule` in the draft"),
        ({"timing": 3}, "`timing` must be a table"),
        ({"timming": {}}, "Did you mean timing"),
        ({"codex": "int8"}, "Did you mean codec"),
        ({"validators": True}, "unknown key validators"),
        (3, "`draft`"),
    ],
)
def test_a_mistake_is_named(document, named):
    with pytest.raises(ConfigError, match=named):
        Draft.read(document).build()


def test_a_password_is_not_shown():
    with pytest.raises(ConfigError, match="`rpc`") as caught:
        Draft.read({"rpc": "ftp://user:secret@node"})
    assert "secret" not in f"{caught.value} {Draft.read({'rpc': 'http://user:secret@node'})}"


def test_an_initial_model_is_relative_to_its_source(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path.parent)
    (tmp_path / "draft.toml").write_text('initial_model = "first"')
    draft = Draft.read(tmp_path / "draft.toml")
    assert draft.initial_model == tmp_path / "first"
    assert draft.with_arguments({"initial_model": "first"}).initial_model == tmp_path.parent / "first"
