"""Caching of the leaf lists that are attached to claims."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.messages import Claim, Signed
from swarmp2p.dataplane.content.unixfs import HASH_SIZE, slice_digest
from swarmp2p.peer.round.attestations import MAX_CACHED_CHUNK_HASH_LISTS, RoundMessageInbox
from tests.core import builders

KEY, DOMAIN = Key.from_seed("claims"), b"\3" * 32
CHUNKS = 6
"""Chunks in the model: three in each of two slices."""


@pytest.fixture
def current() -> RoundMergeState:
    view = builders.merging()
    members = (builders.member(0, address=KEY.address),)
    return RoundMergeState(view.round, view.inputs, 0.0, members=members, k=2, submitted=1)


def receive_claim(current: RoundMergeState, claim: Claim, leaves: bytes) -> None:
    view = replace(builders.merging(), members=current.members)
    peer: Any = SimpleNamespace(
        view=view, store=SimpleNamespace(round=current, me=bytes(20)), config=SimpleNamespace(chunks=CHUNKS),
        notify_change=lambda: None, monotonic_time=lambda: 0.0, emit=lambda *_, **__: None,
    )  # fmt: skip
    inbox = RoundMessageInbox(
        peer, CrashRecoveryJournal(Path(":memory:")), lambda _: False, lambda: None, lambda *_: False
    )
    inbox.receive(Signed(claim, KEY.address, b""), leaves)


def claim_of(current: RoundMergeState, leaves: bytes, slice_: int = 0) -> Claim:
    return Claim(current.round, current.inputs, 0, slice_, slice_digest(leaves))


def test_a_claims_leaf_list_need_not_be_fetched(current: RoundMergeState) -> None:
    leaves = bytes(range(HASH_SIZE)) * 3
    claim = claim_of(current, leaves)
    receive_claim(current, claim, leaves)
    assert current.slice_lists == {claim.digest: leaves}


@pytest.mark.parametrize(
    ("said", "brought", "slice_"),
    [(3, b"\1" * HASH_SIZE * 3, 0), (2, bytes(HASH_SIZE * 2), 0), (3, bytes(HASH_SIZE * 3), 5), (3, b"", 0)],
    ids=["another list", "a list too short for a slice", "of a slice that is none", "none"],
)
def test_leaf_list_that_does_not_match_its_claim_is_ignored(
    current: RoundMergeState, said: int, brought: bytes, slice_: int
) -> None:
    receive_claim(current, claim_of(current, bytes(HASH_SIZE * said), slice_), brought)
    assert current.slice_lists == {}


def test_leaf_list_cache_is_bounded(current: RoundMergeState) -> None:
    for number in range(MAX_CACHED_CHUNK_HASH_LISTS + 1):
        leaves = number.to_bytes(HASH_SIZE, "big") * 3
        receive_claim(current, claim_of(current, leaves), leaves)
    assert len(current.slice_lists) == MAX_CACHED_CHUNK_HASH_LISTS
