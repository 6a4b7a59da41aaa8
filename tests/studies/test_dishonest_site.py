"""Honest services keep running, stay within their quotas and send only what their reviews describe."""

from functools import partial

import pytest

from swarmp2p.studies.documents import BODY_TYPES
from tests.long_runs import long_cases
from tests.studies import attacks

pytestmark = pytest.mark.integration

FIELDS = [(kind, field) for kind, body in BODY_TYPES.items() for field in body.model_fields if field != "kind"]
FIELDS += [(None, field) for field in ("version", "consortium", "author", "time", "body")]
SAMPLED_FIELDS = [*dict(FIELDS).items()]
"""One field of each kind of document."""


def test_unaltered_documents_of_every_kind_are_accepted_and_lead_to_training(play):
    south = play(attacks.send_every_kind)
    accepted = south.services["north"].store.documents.values()
    assert {item.body.kind for item in accepted if item.author == attacks.SOUTH} == BODY_TYPES.keys()
    assert south.rounds == {"north": [1, 2, 3, 4, 5]}
    assert not south.refusals


@pytest.mark.parametrize(
    ("kind", "field"), [*SAMPLED_FIELDS, *long_cases(each for each in FIELDS if each not in SAMPLED_FIELDS)]
)
def test_promises_hold_when_a_field_is_altered(play, caplog, kind, field):
    south = play(partial(attacks.alter_field, kind, field), seed=f"{kind} {field}")
    assert south.refusals
    assert not [reason for reason in south.refusals if "local error" in reason]
    assert "Unexpected error" not in caplog.text


@pytest.mark.parametrize("seed", [0, 1, *long_cases(range(2, 8))])
def test_promises_hold_when_documents_are_replayed_withheld_and_reordered(play, caplog, seed):
    play(attacks.replay_withhold_and_reorder, seed)
    assert "Unexpected error" not in caplog.text


@pytest.mark.enforces("Every run uses the swarm settings in this document")
@pytest.mark.enforces("No run has more rounds than this document states")
@pytest.mark.enforces("Only the study's sites receive anything")
@pytest.mark.enforces("This site trains in no run")
@pytest.mark.enforces("After a withdrawal, this site sends no update")
@pytest.mark.parametrize("attack", attacks.ATTACKS)
def test_promises_hold_under_attack(play, caplog, attack):
    play(attack)
    assert "\x1b" not in caplog.text
    assert "\ud800" not in caplog.text
