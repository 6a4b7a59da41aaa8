"""A swarm of Python members and the peer under test, which a scenario moves forward one step at a time.

The Python members hold back their updates until the peer has submitted its own. Unless a scenario shortens their
`leader_timeout`, they never take over a slice, so no round ends without the peer's share of the work.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import trio

from interop.peer_suite.peer_process import PeerProcess
from interop.peer_suite.sections import Section, Violation
from interop.peer_suite.staged_member import StagedMember
from interop.peer_suite.task import Share, TaskLearner, expected_model, expected_update
from swarmp2p import PeerSettings, SwarmPeer
from swarmp2p.common.identity import Key
from swarmp2p.control.audit.chain_data import read_chain_data
from swarmp2p.control.audit.history_checks import audit_on_chain_history
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.invitation import new_invitation
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.messages import Attestation, Claim, RoundMessage, Signed
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.types import CHUNK_SIZE, Address, Bitmap, Digest, Phase
from swarmp2p.dataplane.content.unixfs import chunk_count, cid_text, hash_bytes, leaf_hashes, slice_digest

MERGER_COUNT = 3
PEER_SHARE = Share(target=10, weight=7)
PYTHON_SHARES = (Share(target=-3, weight=5), Share(target=4, weight=11), Share(target=1, weight=6))
LISTEN = ("127.0.0.1:0",)
PATIENT_SETTINGS = PeerSettings(leader_timeout=3600, fetch_timeout=3600, stagger=0.25)
CHECK_INTERVAL = 0.25
"""Seconds between checks of a condition, in case it changes without an event, as connections do."""


@dataclass(frozen=True)
class PeerUnderTest:
    """What the tester has said about the peer."""

    command: str
    merges: bool
    timeout: float


@dataclass(frozen=True)
class ExpectedMerge:
    """The one correct result of a round. `section` is the part of the specification that the round tests."""

    round: int
    excluded: Bitmap
    model: bytes
    section: Section

    def slice_digests(self, count: int) -> tuple[Digest, ...]:
        ranges = (chunk_range_of_slice(slice_, count, chunk_count(len(self.model))) for slice_ in range(count))
        pieces = (self.model[chunks.start * CHUNK_SIZE : chunks.stop * CHUNK_SIZE] for chunks in ranges)
        return tuple(slice_digest(leaf_hashes(piece)) for piece in pieces)

    def find_problem(self, message: RoundMessage, slice_count: int) -> str | None:
        """Say what is wrong with a message that the peer has signed in this round, or return None."""
        if not isinstance(message, Claim | Attestation):
            return None
        if message.excluded != self.excluded:
            return f"The peer signed a merge with excluded = {message.excluded:#b} instead of {self.excluded:#b}."
        slices = self.slice_digests(slice_count)
        if isinstance(message, Claim):
            is_correct = slices[message.slice : message.slice + 1] == (message.digest,)
            return (
                None if is_correct else f"The peer claimed slice {message.slice} with another digest than the mean's."
            )
        is_correct = (message.merged, message.slices) == (hash_bytes(self.model).digest, slices)
        return None if is_correct else "The peer attested another model than the weighted mean."


class StagedSwarm:
    """The swarm of one scenario. Each `expect_` method raises `Violation` if the peer misbehaves or runs out of time."""

    def __init__(self, subject: PeerUnderTest, folder: Path, nursery: trio.Nursery) -> None:
        self.subject = subject
        self.folder = folder
        self.nursery = nursery
        self.members: list[StagedMember] = []
        """The Python members, starting with the founder."""
        self.process = PeerProcess(subject.command, folder, PEER_SHARE)
        self.head = b""
        """The model from which the members train in the current round."""
        self.signed: set[RoundMessage] = set()
        """The validly signed messages of the current round that have arrived from the peer."""
        self._expected: ExpectedMerge | None = None
        self._violation: Violation | None = None
        self._deadline: float | None = None
        self._changed = trio.Event()

    @property
    def founder(self) -> StagedMember:
        return self.members[0]

    @property
    def view(self) -> View:
        return self.founder.context.view

    @property
    def ticket(self) -> str:
        return self.founder.peer.ticket("peer")

    @property
    def peer(self) -> Member:
        """The contract's record of the peer under test, once it has enrolled."""
        return self._find_peers()[0]

    @property
    def connected_members(self) -> list[StagedMember]:
        """The Python members to which the peer is connected."""
        return [member for member in self.members if self.peer.address in member.context.host.connected()]

    def _find_peers(self) -> list[Member]:
        own = {member.address for member in self.members}
        return [member for member in self.view.members if member.max_weight and member.address not in own]

    # Starting

    async def start_python_members(
        self,
        settings: PeerSettings,
        prepare: Callable[[StagedMember], None],
        terms: dict[str, Any],
        *,
        skipped_indexes: int,
        founder_only: bool,
    ) -> None:
        """Found the swarm, with as many Python members as make three mergers. The last one is always patient."""
        count = MERGER_COUNT - 1 if self.subject.merges else MERGER_COUNT
        for number, share in enumerate(PYTHON_SHARES[: 1 if founder_only else count]):
            options: dict[str, Any] = {
                "home": self.folder / f"python-{number}",
                "learner": TaskLearner(share),
                "listen": LISTEN,
                "settings": settings if number < count - 1 else replace(PATIENT_SETTINGS, gossip=settings.gossip),
            }
            if number == 0:
                opening = SwarmPeer.create(
                    members=count + 1, min_updates=count + 1, sync_interval=1, metric="accuracy", **terms, **options
                )
            else:
                opening = SwarmPeer.join(self.founder.peer.ticket(f"python-{number}"), **options)
            await self.nursery.start(self._run_member, opening, share, prepare)
            if number == 0:
                observers = [await self._enroll_observer() for _ in range(skipped_indexes)]
        for observer in observers:
            await observer.leave()
        self.head = self.founder.context.content.read(self.view.head)

    async def _enroll_observer(self) -> SwarmContract:
        founder = self.founder.context
        assert isinstance(founder.contract, SwarmContract)
        key = Key.generate()
        contract = SwarmContract(founder.contract.rpc, founder.manifest.contract, key.secret)
        invitee = await contract.member(key.address)
        invitation = new_invitation(founder.manifest, invitee, max_weight=0, days=1, now=self.view.block_timestamp)
        await contract.rpc.call("swarm_faucet", f"0x{key.address.hex()}")
        await contract.enrol(invitation.invite, invitation.signed(founder.site.key, founder.domain).signatures, ())
        return contract

    async def _run_member(
        self,
        opening: AbstractAsyncContextManager[SwarmPeer],
        share: Share,
        prepare: Callable[[StagedMember], None],
        *,
        task_status: trio.TaskStatus[None],
    ) -> None:
        with trio.CancelScope() as scope:
            async with opening as peer:
                member = StagedMember(peer, share, scope, self._on_message)
                prepare(member)
                self.members.append(member)
                task_status.started()
                while True:
                    await peer.context.wait_for_change()
                    self._wake()
        member.closed.set()

    async def start_peer(self, ticket: str | None = None) -> None:
        """Start the peer. Its time limit runs from its first start."""
        self._deadline = self._deadline or trio.current_time() + self.subject.timeout
        await self.process.start(ticket or self.ticket)
        self.nursery.start_soon(self._wake_at_exit)

    # Observing

    async def _wake_at_exit(self) -> None:
        await self.process.wait()
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def report(self, violation: Violation) -> None:
        """Make the current or next wait fail."""
        self._violation = self._violation or violation
        self._wake()

    def _on_message(self, message: Signed) -> None:
        expected = self._expected
        if expected is None or message.signer != self.peer.address or message.body.round != expected.round:
            return
        self.signed.add(message.body)
        config = self.founder.context.config
        if problem := expected.find_problem(message.body, min(config.k_max, len(self.members) + 1, config.chunks)):
            self.report(Violation(problem, expected.section))
        self._wake()

    async def expect(
        self,
        condition: Callable[[], object],
        goal: str | Callable[[], str],
        section: Section,
        *,
        may_exit: bool = False,
    ) -> None:
        """Wait until `condition` holds. `goal` completes the sentence "The peer did not …"."""
        assert self._deadline is not None
        while True:
            if self._violation is not None:
                raise self._violation
            if condition():
                return
            exit_code = self.process.exit_code
            if trio.current_time() >= self._deadline or (exit_code is not None and not may_exit):
                cause = f"had {self.subject.timeout:g} s" if exit_code is None else f"exited with code {exit_code}"
                raise Violation(f"The peer {cause}, and did not {goal if isinstance(goal, str) else goal()}.", section)
            with trio.move_on_after(CHECK_INTERVAL):
                await self._changed.wait()

    async def expect_completion(self, work: Callable[[], Any], goal: str, section: Section) -> None:
        """Call an async function that depends on the peer, until it returns without a `SwarmError`."""
        done = trio.Event()

        async def repeat() -> None:
            while not done.is_set():
                with suppress(SwarmError):
                    await work()
                    done.set()
                    self._wake()
                await trio.sleep(CHECK_INTERVAL)

        self.nursery.start_soon(repeat)
        await self.expect(done.is_set, goal, section)

    # The steps of a round

    async def admit_peer(self, ticket: str | None = None) -> None:
        """Start the peer, and wait until it has enrolled and connected to every member."""
        await self.start_peer(ticket)
        await self.expect(self._find_peers, "use its ticket and enroll", Section.ENROLLMENT)
        await self.expect_connections(Section.CONNECTIONS)

    async def expect_connections(self, section: Section) -> None:
        await self.expect(lambda: self.connected_members == self.members, "connect to every member", section)

    async def expect_update(self, section: Section | None = None, *, fetch: bool = True) -> None:
        """Wait for the peer's update in the current round, check it, and with `fetch`, download it at the founder."""
        round_ = self.view.round
        await self.expect(
            lambda: self.peer.last_round == round_, f"submit an update in round {round_}", section or Section.UPDATES
        )
        size = len(self.head)
        digest = hash_bytes(expected_update(self.head, PEER_SHARE)).digest
        if (self.peer.digest, self.peer.weight) != (digest, PEER_SHARE.weight):
            raise Violation(
                f"The peer submitted {cid_text(self.peer.digest, size)} with the weight {self.peer.weight} in round "
                f"{round_}, but training the head gives {cid_text(digest, size)} with the weight {PEER_SHARE.weight}. "
                "Each value x of the verified head must become (x + INTEROP_TARGET) / 2, once per round, and the header "
                "must stay as it is.",
                section or Section.TASK,
            )
        if fetch:
            fetcher = self.founder.context.fetcher
            await self.expect_completion(
                lambda: fetcher.fetch_file(digest, size),
                "serve its update's leaf list, bitmap and chunks",
                section or Section.CONTENT,
            )

    async def expect_role(self, section: Section = Section.TRAIN_ONLY) -> None:
        """Check that the peer announces that it only trains if, and only if, the tester has said so."""

        def only_trains(member: StagedMember) -> bool:
            announcement = member.context.store.capacities.get(self.peer.address)
            capacity = None if announcement is None else announcement.capacity_in(self.view.round)
            return capacity is not None and not capacity.merges

        if not self.subject.merges:
            await self.expect(
                lambda: all(map(only_trains, self.members)), "tell everybody that it only trains", section
            )
        elif any(map(only_trains, self.members)):
            raise Violation("The peer announces that it only trains. Pass --peer-role=train.", Section.TRAIN_ONLY)

    def release_updates(self, section: Section, *, excluded: StagedMember | None = None) -> ExpectedMerge:
        """Let the Python members submit their updates, which seals the round, and return its correct result."""
        shares: dict[Address, Share] = {
            member.address: member.share for member in self.members if member is not excluded
        }
        shares[self.peer.address] = PEER_SHARE
        bitmap = sum(
            1 << member.index for member in self.view.members if excluded and member.address == excluded.address
        )
        model = expected_model(self.head, [shares[address] for address in sorted(shares)])
        self._expected = ExpectedMerge(self.view.round, bitmap, model, section)
        self.signed = set()
        for member in self.members:
            member.release(self.view.round)
        return self._expected

    async def expect_seal(self, member: StagedMember) -> None:
        """Wait until a member has seen the current round sealed."""
        context, round_ = member.context, self.view.round

        def is_sealed() -> bool:
            return context.store.round is not None and context.store.round.round == round_

        await self.expect(is_sealed, "stay until the round was sealed", Section.UPDATES)

    async def expect_claim(self, section: Section) -> None:
        """Wait for the peer's first claim in the released round, unless it only trains."""
        if self.subject.merges:
            await self.expect(lambda: any(isinstance(item, Claim) for item in self.signed), "claim a slice", section)

    async def expect_merge(self, section: Section | None = None) -> None:
        """Wait for the end of the released round, and check its result with the audit."""
        expected = self._expected
        assert expected is not None
        await self.expect(
            lambda: self.view.round > expected.round or self.view.phase is Phase.STOPPED,
            self._describe_unfinished_merge,
            section or (Section.ATTESTING if self.subject.merges else Section.CONTENT),
            may_exit=expected.round == self.view.max_rounds,
        )
        if self.view.head != hash_bytes(expected.model).digest:
            raise Violation(f"Round {expected.round} did not end with the weighted mean.", expected.section)
        manifest = self.founder.context.manifest
        report = audit_on_chain_history(await read_chain_data(manifest), manifest)
        if not report.passed:
            raise Violation(f"The audit failed: {report.finding}.", Section.VERIFICATION)
        if self.subject.merges and self.peer.address not in report.rounds[-1].signers:
            raise Violation(f"Round {expected.round} was merged without the peer's attestation.", Section.ATTESTING)
        self.head = expected.model

    def _describe_unfinished_merge(self) -> str:
        claims = sorted({message.slice for message in self.signed if isinstance(message, Claim)})
        masks = sorted({f"{message.mask:#b}" for message in self.signed if isinstance(message, Attestation)})
        return (
            f"do its part in merging round {self.view.round}, which has {self.view.k} slices. The members have its "
            f"claims of the slices {claims}, and its attestations with the masks [{', '.join(masks)}]"
        )

    async def play_round(self) -> None:
        """Play a round in which nothing goes wrong."""
        await self.expect_update()
        await self.expect_role()
        self.release_updates(Section.MERGE_RULES)
        await self.expect_merge()


@asynccontextmanager
async def open_staged_swarm(
    subject: PeerUnderTest,
    folder: Path,
    *,
    settings: PeerSettings = PATIENT_SETTINGS,
    prepare: Callable[[StagedMember], None] = lambda member: None,
    skipped_indexes: int = 0,
    founder_only: bool = False,
    **terms: Any,
) -> AsyncIterator[StagedSwarm]:
    """Run the Python members of a swarm with the arguments `terms` of `SwarmPeer.create`.

    Observers hold the `skipped_indexes` after the founder's until the other Python members have enrolled, and then leave.

    A `Violation` in the block is raised again after all processes have ended, with the peer's output as a note.
    """
    failure = None
    async with trio.open_nursery() as nursery:
        swarm = StagedSwarm(subject, folder, nursery)
        try:
            await swarm.start_python_members(
                settings, prepare, terms, skipped_indexes=skipped_indexes, founder_only=founder_only
            )
            yield swarm
        except Violation as violation:
            failure = violation
        finally:
            await swarm.process.kill()
            nursery.cancel_scope.cancel()
    if failure is not None:
        failure.add_note(swarm.process.describe_output())
        raise failure
