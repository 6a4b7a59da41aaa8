"""A rule's ID says `weighted_mean` and `wire`, whichever documented spelling a draft has."""

import pytest

from swarmp2p.control.terms.manifest_file import render
from swarmp2p.ml.merge.registry import rule_from_draft
from tests.peer.virtual_swarm import draft_of


@pytest.mark.integration
@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("weighted_mean;wire=int8", "fedavg; codec=int8"),
        ("weighted_mean/1;wire=masked", "fedavg/1;codec=masked"),
        ("fedavgm;wire=int4", "fedavgm;codec=int4"),
    ],
)
def test_both_spellings_of_a_rule_give_the_same_signed_terms(one, other):
    assert rule_from_draft(one).id == rule_from_draft(other).id
    first, second = (draft_of(rule=rule).with_genesis(bytes(32), 1000, bytes(32)) for rule in (one, other))
    assert first.digest == second.digest
    assert render(first) == render(second)
