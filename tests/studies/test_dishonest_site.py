"""Honest services keep running, stay within their quotas and send only what their reviews describe."""

import inspect
import random
import textwrap
from functools import partial
from types import CodeType

import pytest
import trio
import trio.testing

from swarmp2p.studies.documents import BODY_TYPES
from tests.studies import attacks
from tests.studies.dishonest_site import DishonestSite, settle
from tests.studies.removed_checks import REMOVED_CHECKS
from tests.studies.site_folders import KEYS, make_sites

pytestmark = pytest.mark.integration

FIELDS = [(kind, field) for kind, body in BODY_TYPES.items() for field in body.model_fields if field != "kind"]
FIELDS += [(None, field) for field in ("version", "consortium", "author", "time", "body")]


@pytest.fixture
def play(tmp_path, monkeypatch):
    async def main(attack, seed):
        sites = make_sites(tmp_path, [*KEYS])
        for site in sites.values():
            (site.path / "site.toml").write_text("first_swarm = false\nslots = 4\n")
        async with trio.open_nursery() as nursery:
            south = DishonestSite(sites, nursery, monkeypatch, random.Random(seed))
            for name in ("north", "west"):
                await south.consortium.start(name)
            await settle(1)
            await attack(south)
            await settle(1.5)
            south.check_storage()
            await south.check_other_studies_proceed()
            nursery.cancel_scope.cancel()
        return south

    def run(attack, seed=0):
        monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
        monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        monkeypatch.setattr("trio._core._run._r", random.Random(seed))
        return trio.run(main, attack, seed, clock=trio.testing.MockClock(autojump_threshold=0))

    return run


def test_unaltered_documents_of_every_kind_are_accepted_and_lead_to_training(play):
    south = play(attacks.send_every_kind)
    accepted = south.services["north"].store.documents.values()
    assert {item.body.kind for item in accepted if item.author == attacks.SOUTH} == BODY_TYPES.keys()
    assert south.rounds == {"north": [1, 2, 3, 4, 5]}
    assert not south.refusals


@pytest.mark.parametrize(("kind", "field"), FIELDS)
def test_promises_hold_when_a_field_is_altered(play, caplog, kind, field):
    south = play(partial(attacks.alter_field, kind, field), seed=f"{kind} {field}")
    assert south.refusals
    assert not [reason for reason in south.refusals if "local error" in reason]
    assert "Unexpected error" not in caplog.text


@pytest.mark.parametrize("seed", range(8))
def test_promises_hold_when_documents_are_replayed_withheld_and_reordered(play, caplog, seed):
    play(attacks.replay_withhold_and_reorder, seed)
    assert "Unexpected error" not in caplog.text


@pytest.mark.enforces("Every run uses the swarm settings in this document")
@pytest.mark.enforces("No run has more rounds than this document states")
@pytest.mark.enforces("Only the study's sites receive anything")
@pytest.mark.enforces("After a withdrawal, this site sends no update")
@pytest.mark.parametrize("attack", attacks.ATTACKS)
def test_promises_hold_under_attack(play, caplog, attack):
    play(attack)
    assert "\x1b" not in caplog.text
    assert "\ud800" not in caplog.text


@pytest.mark.parametrize(
    ("attack", "function", "check", "replacement"),
    [(attack, *check) for attack, checks in REMOVED_CHECKS.items() for check in checks],
)
def test_an_attack_succeeds_when_one_check_is_removed(play, monkeypatch, caplog, attack, function, check, replacement):
    caplog.set_level("CRITICAL")  # Without a check, the log may hold lone surrogates, which crash pytest-xdist.
    function = inspect.unwrap(function)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(check) == 1
    module = compile(source.replace(check, replacement), "<check removed>", "exec")
    (code,) = (item for item in module.co_consts if isinstance(item, CodeType) and item.co_name == function.__name__)
    monkeypatch.setattr(function, "__code__", code)
    with pytest.raises(ExceptionGroup) as failure:
        play(attack)
    assert not failure.group_contains((NameError, TypeError, AttributeError))
