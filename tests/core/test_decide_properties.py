"""Property tests of `decide_peer_actions`: idempotence, valid messages and timely wake-ups."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.common.identity import keccak256
from swarmp2p.core.actions import Action, Merge, SendFinalize, Sign, Wake
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import LocalState, ModelValidationReport, RoundMergeState
from swarmp2p.core.local_state_updates import update_state_from_contract
from swarmp2p.core.messages import Attestation, Claim
from swarmp2p.core.model_slices import covers_all_slices
from swarmp2p.core.next_peer_actions import decide_peer_actions
from swarmp2p.core.round_rules import min_updates_in_merge
from swarmp2p.core.types import NO_DIGEST, Status, UpdateObjectionReason, ValidationReportFlag, iter_bits
from tests.core.builders import (
    CONFIG,
    HEAD,
    PEER_SETTINGS,
    T0,
    a_store,
    attestation,
    claim,
    collecting,
    compute,
    in_round,
    member,
    merging,
    objection,
    of,
    own_update,
    slice_of,
    stopped,
)

digests = st.sampled_from((None, b"x" * 32))
later = st.one_of(st.floats(0, 20), st.floats(0, 2000))


@st.composite
def rounds(draw: st.DrawFn) -> tuple[View, LocalState, Config]:
    """A member of a round that merges, with any evidence at hand."""
    n = draw(st.integers(2, 7))
    k = draw(st.integers(1, min(3, n)))
    config = replace(CONFIG, f=draw(st.integers(0, min(2, n - 1))))
    people = st.integers(0, n - 1)
    statuses = st.sampled_from((Status.IDLE, Status.ACTIVE, Status.ACTIVE, Status.ACTIVE))
    roster = draw(st.integers(1, 2**n - 1))
    view = merging(
        n, k, roster=roster, submitted=roster, count=roster.bit_count(),
        members=tuple(member(i, status=draw(statuses)) for i in range(n)),
    )  # fmt: skip
    if k > view.count:
        view = replace(view, k=view.count)
    store = a_store(draw(people))
    current = in_round(view, store, lists=False)
    current.leaf_lists = draw(st.one_of(st.just(set(range(n))), st.sets(people)))
    excluded = st.sampled_from((0, 0, 0, 1, 0b10))
    for _ in range(draw(st.integers(0, 12))):
        current.add(claim(draw(people), draw(st.integers(0, view.k - 1)), draw(digests), draw(excluded)))
    for _ in range(draw(st.integers(0, 4))):
        current.add(
            objection(draw(people), draw(people), draw(st.sampled_from(UpdateObjectionReason)), draw(st.integers(0, 3)))
        )
    for _ in range(draw(st.integers(0, 5))):
        merged = draw(st.sampled_from((b"m" * 32, b"m" * 32, NO_DIGEST, b"x" * 32)))
        mask = draw(st.integers(0, 2**view.k - 1))
        current.add(attestation(draw(people), mask, view.k, merged, draw(excluded)))
    for slice_ in range(view.k):
        if draw(st.booleans()):
            compute(current, slice_, draw(digests), draw(excluded))
    if draw(st.booleans()):
        current.slices_held = set()
    current.slice_lists |= {slice_of(j): b"" for j in range(view.k) if draw(st.booleans())}
    current.failing_since = draw(st.dictionaries(people, st.floats(T0, T0 + 10), max_size=2))
    current.invalid = draw(st.dictionaries(people, st.integers(0, 3), max_size=1))
    current.roots = {(0, tuple(slice_of(j) for j in range(view.k))): b"m" * 32} if draw(st.booleans()) else {}
    return view, store, config


@st.composite
def nearly_merged(draw: st.DrawFn) -> tuple[View, LocalState, Config]:
    """A member that has got far: it may attest, or has done so."""
    n = draw(st.integers(2, 4))
    k = draw(st.integers(1, 2))
    people, parts = st.integers(0, n - 1), [slice_of(j) for j in range(k)]
    view, store = merging(n, k), a_store(draw(people))
    current = in_round(view, store)
    for slice_ in range(k):
        if draw(st.booleans()):
            compute(current, slice_)
        for by in draw(st.sets(people)):
            current.add(claim(by, slice_, draw(digests)))
    current.slices_held = {each for each in sorted(current.slices_held) if draw(st.booleans())}
    current.slice_lists = dict.fromkeys(parts, b"")
    current.roots = {(0, tuple(parts)): b"m" * 32}
    for by in draw(st.sets(people)):
        mask = draw(st.integers(0, 2**k - 1))
        current.add(attestation(by, mask, k, draw(st.sampled_from((b"m" * 32, b"x" * 32)))))
    return view, store, replace(CONFIG, f=draw(st.integers(0, 1)))


@st.composite
def others(draw: st.DrawFn) -> tuple[View, LocalState, Config]:
    """A round that collects, or a swarm that has ended."""
    submitted = draw(st.integers(0, 15))
    view = draw(st.sampled_from((collecting, stopped)))(4)
    view = replace(
        view, submitted=submitted, count=submitted.bit_count(), seal_at=draw(st.sampled_from((0, int(T0) + 60))),
        extend_at=draw(st.sampled_from((0, int(T0) + 600))), reported=draw(st.integers(0, 15)),
        members=tuple(member(i, status=draw(st.sampled_from(Status))) for i in range(4)),
    )  # fmt: skip
    store = a_store(draw(st.integers(0, 4)))
    store.applied = store.loaded = draw(st.sampled_from((None, HEAD)))
    store.held = draw(st.sampled_from((set[bytes](), {HEAD})))
    store.update = draw(st.sampled_from((None, own_update(), own_update(base=b"x" * 32))))
    store.report = draw(st.sampled_from((None, ModelValidationReport(HEAD, 1, ValidationReportFlag.HAS_REPORT))))
    return view, store, CONFIG


merges = rounds() | nearly_merged()
situations = merges | others()


def decide(view: View, store: LocalState, config: Config, now: float) -> list[Action]:
    update_state_from_contract(view, store, config, now)
    return list(decide_peer_actions(view, store, config, PEER_SETTINGS, now, keccak256))


@pytest.mark.integration
@given(situations, later)
def test_decisions_are_idempotent_and_have_no_duplicates(
    situation: tuple[View, LocalState, Config], passed: float
) -> None:
    view, store, config = situation
    actions = decide(view, store, config, T0 + passed)
    assert decide(view, store, config, T0 + passed) == actions
    assert len(set(actions)) == len(actions)


@pytest.mark.integration
@given(situations, later)
def test_a_wake_up_is_in_the_future_and_until_then_nothing_changes(
    situation: tuple[View, LocalState, Config], passed: float
) -> None:
    view, store, config = situation
    now = T0 + passed
    actions = decide(view, store, config, now)
    wakes = [wake.at for wake in of(Wake, actions)]
    assert all(at > now for at in wakes)
    until = min(wakes, default=now + 10_000)
    for moment in (now + (until - now) / 2, until - (until - now) / 100):
        if now < moment < until:
            again = decide(view, store, config, moment)
            assert [a for a in again if not isinstance(a, Wake)] == [a for a in actions if not isinstance(a, Wake)]


@pytest.mark.integration
@given(merges, later)
def test_peer_signs_only_results_it_computed(situation: tuple[View, LocalState, Config], passed: float) -> None:
    view, store, config = situation
    actions = decide(view, store, config, T0 + passed)
    current = store.round
    assert current is not None
    mine = current.signed.get(store.me, {})
    for body in (action.body for action in of(Sign, actions)):
        if isinstance(body, Claim):
            assert current.computed[body.excluded, body.slice] == body.digest
            assert ("claim", body.excluded, body.slice) not in mine
        if isinstance(body, Attestation):
            check_attestation(view, current, config, body, store.me)


def check_attestation(view: View, current: RoundMergeState, config: Config, body: Attestation, me: bytes) -> None:
    included = view.submitted & ~body.excluded
    own = [
        m.body for m in current.signed.get(me, {}).values()
        if isinstance(m.body, Attestation) and m.body.excluded == body.excluded
    ]  # fmt: skip
    assert all((known.merged, known.slices) == (body.merged, body.slices) for known in own)
    before = own[0].mask if own else 0
    if body.merged == NO_DIGEST:
        is_refused_by_contract = included.bit_count() < min_updates_in_merge(view.roster.bit_count())
        assert is_refused_by_contract or included.bit_count() < min(config.q, config.min_updates)
        return
    assert body.mask & ~before, "it says something new"
    assert current.roots[body.excluded, body.slices] == body.merged
    for slice_, digest in enumerate(body.slices):
        recomputed = current.computed.get((body.excluded, slice_)) == digest
        held = (body.excluded, slice_, digest) in current.slices_held
        claimants = current.claims(body.excluded, slice_).get(digest, set())
        if body.mask >> slice_ & 1:
            assert (recomputed and held) or before >> slice_ & 1
        else:
            assert len(claimants) >= config.q


@pytest.mark.integration
@given(merges, later)
def test_finalize_satisfies_the_contracts_rules(situation: tuple[View, LocalState, Config], passed: float) -> None:
    view, store, config = situation
    decide(view, store, config, T0)
    for send in of(SendFinalize, decide(view, store, config, T0 + passed)):
        signers = [signed.signer for signed in send.signatures]
        assert len(set(signers)) == len(signers)
        masks = []
        for signed in send.signatures:
            assert isinstance(signed.body, Attestation)
            content = (signed.body.excluded, signed.body.merged, signed.body.slices)
            assert content == (send.excluded, send.merged, send.slices)
            masks.append(signed.body.mask)
        assert not send.excluded & ~view.submitted
        if send.merged == NO_DIGEST:
            assert len(signers) >= config.q
        else:
            assert covers_all_slices(masks, view.k, config.q)
            assert (view.submitted & ~send.excluded).bit_count() >= min_updates_in_merge(view.roster.bit_count())


@pytest.mark.integration
@given(merges, later)
def test_exclusions_only_grow(situation: tuple[View, LocalState, Config], passed: float) -> None:
    view, store, config = situation
    before = {merge.excluded for merge in of(Merge, decide(view, store, config, T0 + passed))}
    current = store.round
    assert current is not None
    for index in iter_bits(view.roster):
        for by in range(config.q + 1):
            current.add(objection(by, index, UpdateObjectionReason.UNAVAILABLE))
            after = {merge.excluded for merge in of(Merge, decide(view, store, config, T0 + passed))}
            assert all(one & ~other == 0 for one in before for other in after)
            before = after or before


def test_action_count_stays_small_with_64_members() -> None:
    view = merging(64, 16)
    store = a_store()
    current = in_round(view, store)
    for by in range(64):
        for slice_ in range(16):
            current.add(claim(by, slice_))
        current.add(attestation(by, 1 << by % 16, 16))
    actions = decide(view, store, replace(CONFIG, f=3), T0 + 10)
    assert len(of(SendFinalize, actions)) <= 1
    assert len(actions) < 100
