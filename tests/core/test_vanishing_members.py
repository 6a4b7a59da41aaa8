"""The waits and the merges of rounds whose members are switched off and on."""

from dataclasses import replace

from swarmp2p.common.identity import keccak256
from swarmp2p.core.decisions.waits import find_wait
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.wait_reasons import WaitReason
from tests.core.builders import CONFIG, PEER_SETTINGS, T0, a_store, collecting

MASKED = replace(CONFIG, mask_group=1, min_updates=3)


def wait_of(view, store, config=CONFIG):
    update_state_from_contract(view, store, config, T0)
    return find_wait(view, store, config, PEER_SETTINGS, T0, keccak256)


def test_a_closed_round_names_no_limit_if_it_cannot_do_without_the_missing_member():
    needed = wait_of(collecting(3, 0b011, closed=True, threshold=3), a_store(), MASKED)
    assert (needed.reason, needed.until) == (WaitReason.UPDATES, None)
    spare = wait_of(collecting(4, 0b0111, closed=True, threshold=4), a_store(), MASKED)
    assert (spare.reason, spare.until) == (WaitReason.UPDATES, T0 + MASKED.grace)
