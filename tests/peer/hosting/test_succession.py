"""What a swarm takes over from the one that it continues."""

import pytest

from swarmp2p import SwarmError
from swarmp2p.common.home import RECORD_FOLDER
from swarmp2p.common.identity import Key
from swarmp2p.common.rule_spelling import MASKED_SUMS_RULE
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Entry, Origin
from swarmp2p.peer.files.masking_partners import keep_masking_partners
from swarmp2p.peer.hosting.succession import waiting_for
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft


@pytest.mark.parametrize(
    ("settings", "trainers", "awaited"),
    [
        ({"members": 5, "rounds": 6}, 5, 5),
        ({"members": 5, "rounds": 6}, 4, 4),
        ({"members": 3, "rounds": 6}, 5, 3),
        ({"members": 5, "rounds": None}, 5, 3),
        ({"members": 5, "rounds": None}, 0, 2),
        ({"members": 5, "rounds": 6, "rule": MASKED_SUMS_RULE}, 4, 5),
    ],
)
def test_the_number_of_members_for_which_the_first_round_waits(settings, trainers, awaited):
    assert waiting_for(SwarmDraft(settings).build(b"f" * 20), trainers).initial_members == awaited


def test_a_continued_fit_masks_no_sum_without_an_earlier_partner(tmp_path):
    first, second, third, unrelated, north, south = (bytes([number]) * 20 for number in range(1, 7))
    origins = Origin(second, first, 6), Origin(third, second, 0, "default:latest")
    founder = Key.generate()
    roster = Roster(Entry.sign(origin, founder) for origin in origins)
    (tmp_path / RECORD_FOLDER).mkdir()
    keep_masking_partners(tmp_path, first, roster, {north, south})
    with pytest.raises(SwarmError, match=south.hex()):
        keep_masking_partners(tmp_path, third, roster, {north})
    keep_masking_partners(tmp_path, third, roster, {north, south})
    keep_masking_partners(tmp_path, unrelated, roster, {north})
