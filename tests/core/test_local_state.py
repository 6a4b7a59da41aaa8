"""A round's state keeps only messages that fit the round, up to a limit per signer."""

from dataclasses import replace

import pytest

from swarmp2p.core.local_state import MAX_MESSAGES_PER_SIGNER, LocalState, RoundMergeState
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage, Signed
from swarmp2p.core.types import NO_DIGEST, UpdateObjectionReason
from tests.core.builders import CONFIG, INPUTS, MERGED, T0, address, merging, slice_of

CLAIM = Claim(3, INPUTS, 0b1000, 1, slice_of(1))
ATTESTATION = Attestation(3, INPUTS, 0b1000, MERGED, (slice_of(0), slice_of(1)), 0b11)
OBJECTION = Objection(3, INPUTS, 3, UpdateObjectionReason.INVALID, 7)


def round_state(size: int = 4) -> RoundMergeState:
    store = LocalState(address(0), 1)
    update_state_from_contract(merging(size), store, CONFIG, T0)
    assert store.round is not None
    return store.round


def signed(body: RoundMessage, signer: int = 1) -> Signed:
    return Signed(body, address(signer), bytes(65))


@pytest.mark.parametrize(
    "body",
    [
        replace(CLAIM, excluded=0b10000),
        replace(CLAIM, excluded=2**255),
        replace(CLAIM, slice=2),
        replace(CLAIM, round=4),
        replace(CLAIM, inputs=b"x" * 32),
        replace(ATTESTATION, excluded=0b10000),
        replace(ATTESTATION, slices=(slice_of(0),), mask=0b1),
        replace(ATTESTATION, slices=(slice_of(0), slice_of(1), slice_of(2))),
        replace(ATTESTATION, mask=0b100),
        replace(ATTESTATION, merged=NO_DIGEST),
        replace(ATTESTATION, slices=(), mask=0),
        replace(OBJECTION, member=4),
    ],
)
def test_message_inconsistent_with_the_round_is_dropped(body: RoundMessage) -> None:
    current = round_state()
    assert not current.add(signed(body))
    assert current.messages() == []


def test_valid_message_is_stored_once() -> None:
    current = round_state()
    abort = Attestation(3, INPUTS, 0b1000, NO_DIGEST, (), 0)
    for body in (CLAIM, ATTESTATION, abort, OBJECTION):
        assert current.add(signed(body))
        assert not current.add(signed(body))


def test_message_limit_applies_to_all_signers_except_self() -> None:
    current = round_state(16)
    bodies = [replace(CLAIM, excluded=mask, slice=0) for mask in range(MAX_MESSAGES_PER_SIGNER + 3)]
    narrow = replace(ATTESTATION, mask=0b1)
    assert current.add(signed(narrow))
    assert sum(current.add(signed(body)) for body in bodies) == MAX_MESSAGES_PER_SIGNER - 1
    assert not current.add(signed(OBJECTION))
    assert current.add(signed(ATTESTATION)), "a wider mask takes the place of a narrower one"
    assert current.add(signed(OBJECTION, signer=2))
    assert all(current.add(signed(body, signer=0), own=True) for body in bodies)


def test_statements_are_filtered_by_signer_and_exclusions() -> None:
    current = round_state()
    for body in (CLAIM, replace(CLAIM, excluded=0), ATTESTATION, OBJECTION):
        current.add(signed(body))
    assert [each.body for each in current.statements_by(address(1), 0b1000)] == [CLAIM, ATTESTATION]
    assert current.statements_by(address(2), 0b1000) == []


def test_messages_are_interleaved_across_signers() -> None:
    current = round_state()
    for slice_ in (0, 1):
        current.add(signed(replace(CLAIM, slice=slice_), signer=1))
    current.add(signed(CLAIM, signer=2))
    assert [each.signer for each in current.messages()] == [address(1), address(2), address(1)]
