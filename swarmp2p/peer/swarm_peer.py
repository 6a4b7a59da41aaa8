"""`SwarmPeer`, the class that an application embeds to take part in a swarm."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Literal, cast

import trio
from multiformats import CID

from swarmp2p.common.files import require_safe_output_path
from swarmp2p.common.identity import parse_address
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.ballot import (
    Ballot,
    create_vote_proposal,
    rounded_vote_deadline,
    select_ballots_to_sign_for_proposal,
)
from swarmp2p.control.terms.invitation import Invitation, new_invitation
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY
from swarmp2p.core.config import Knobs
from swarmp2p.core.errors import BallotRefused, ConfigError, ContentUnavailable, SwarmError
from swarmp2p.core.round_rules import best_model, round_of_best_model
from swarmp2p.core.types import NO_ADDRESS, Address, Digest, Phase, VoteKind
from swarmp2p.dataplane.content.interface import ContentStore, OpenStore
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.dataplane.network.interface import OpenHost
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import read_schema, validate_model_output_path
from swarmp2p.ml.tied_tensors import copy_with_aliases, omitted_aliases
from swarmp2p.peer.asyncio_bridge import (
    AsyncioBridge,
    BridgedIterator,
    bridge_for_caller,
    bridge_for_running_loop,
    runs_in_peer_thread,
)
from swarmp2p.peer.chain_watcher import publish_own_multiaddr_changes
from swarmp2p.peer.connectivity import IsolationMonitor
from swarmp2p.peer.context import Context
from swarmp2p.peer.evaluation.service import EvaluationService
from swarmp2p.peer.events import BestModel, Event, Result, Round, Status, StepHook
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.main_loop import PeerMainLoop
from swarmp2p.peer.metric_reports import ValidationMetricCollector
from swarmp2p.peer.options import DEFAULT_LISTEN_ADDRESSES, DEFAULT_PEER_DATA_DIR, PeerOptions
from swarmp2p.peer.proposals import MAX_PROPOSAL_LIFETIME_SECONDS
from swarmp2p.peer.startup import open_peer_context
from swarmp2p.peer.status import best_global_model_cid, build_status, latest_global_model_cid, maintain_status_file
from swarmp2p.peer.status_text import describe_awaited_members, log_long_waits


class _RoundLinkedListNode:
    """A node in a linked list of rounds. Nodes that all iterators have passed are garbage collected."""

    def __init__(self) -> None:
        self.filled = trio.Event()
        self.round: Round | None = None
        self.next: _RoundLinkedListNode | None = None


class CompletedRoundStream:
    """A stream of the rounds whose merged model this peer has loaded, which any number of iterators can read.

    Each iterator gets all rounds from its creation on, and also those that no iterator has read yet. No round is
    therefore lost before the first iterator or between two iterators.
    """

    def __init__(self) -> None:
        self._tail = self.first_unread = _RoundLinkedListNode()

    def add(self, round_: Round) -> None:
        """Append a round. After `end`, this starts a new list, because the earlier iterators have finished."""
        if self._tail.filled.is_set():
            self._tail = self.first_unread = _RoundLinkedListNode()
        node, self._tail = self._tail, _RoundLinkedListNode()
        node.round, node.next = round_, self._tail
        node.filled.set()

    def end(self) -> None:
        """End all current iterators, because no more rounds are expected."""
        self._tail.filled.set()


class CompletedRoundIterator(AsyncIterator[Round]):
    """An async iterator over the rounds whose merged model this peer has loaded. It can be abandoned at any time.

    `wait_for_event` waits in the caller's event loop. A round is consumed only afterward, so a cancellation loses none.
    """

    def __init__(self, rounds: CompletedRoundStream, wait_for_event: Callable[[trio.Event], Awaitable[None]]) -> None:
        self._rounds, self._wait_for_event = rounds, wait_for_event
        self._node = rounds.first_unread

    async def __anext__(self) -> Round:
        node = self._node
        await self._wait_for_event(node.filled)
        if node.round is None or node.next is None:
            raise StopAsyncIteration
        self._node = node.next
        if self._rounds.first_unread is node:
            self._rounds.first_unread = node.next
        return node.round

    async def aclose(self) -> None:
        """Do nothing. This exists for callers that close their iterators."""


async def fetch_and_export_model(ctx: Context, digest: Digest, destination: Path) -> None:
    """Write a model to a file without the aggregation algorithm's state tensors (such as server momentum), fetching the
    model first if necessary.

    The file is replaced atomically.
    """
    if not await trio.to_thread.run_sync(ctx.content.has, digest):
        await ctx.fetcher.fetch_file(digest, ctx.config.size)
    await trio.to_thread.run_sync(export_stored_model, ctx, digest, destination)


def export_stored_model(ctx: Context, digest: Digest, destination: Path, rule: Rule | None = None) -> None:
    """Write a locally stored model to a file without the aggregation algorithm's state tensors (such as server
    momentum), and with tied tensors under all their names.

    This call blocks, and also works after the peer is closed. Pass the merge rule as `rule` for a model of another
    swarm.
    """
    path = ctx.content.path(digest)
    schema = read_schema(path)
    weights = (rule or ctx.rule).weights_schema(schema)
    if weights.head == schema.head and not omitted_aliases(schema):
        ctx.content.export(digest, destination)
    else:
        copy_with_aliases(path, destination, weights)


class BestModelIterator(AsyncIterator[BestModel]):
    """An async iterator that writes the best merged model, and each later improvement, to a file.

    A slow consumer skips models and gets the newest one next. The iteration ends when the swarm has stopped and this
    peer is done.
    """

    def __init__(self, context: Context, path: Path, ended: Callable[[], bool]) -> None:
        self._ctx = context
        self._path = path
        self._ended = ended
        self._last_yielded: Digest | None = None

    async def __anext__(self) -> BestModel:
        ctx = self._ctx
        while True:
            changed, ended = ctx.next_change_event(), self._ended()
            model = await self._write_if_newer()
            if model is not None:
                return model
            if ended:
                raise StopAsyncIteration
            await changed.wait()

    async def _write_if_newer(self) -> BestModel | None:
        ctx, view = self._ctx, self._ctx.view
        best = best_model(view, ctx.config.contracts)
        round_ = round_of_best_model(view, ctx.config.contracts)
        if best == self._last_yielded or not round_:
            return None
        try:
            await fetch_and_export_model(ctx, best, self._path)
        except ContentUnavailable:
            if best == best_model(ctx.view, ctx.config.contracts):
                raise
            return None  # A better model has appeared in the meantime.
        self._last_yielded = best
        return BestModel(cid(best, ctx.config.size), round_, self._path)

    async def aclose(self) -> None:
        """Do nothing. This exists for callers that close their iterators."""


class SwarmPeer:
    """A running member of a swarm, which trains a learner and merges its weights with the other members'.

    Create one with `open` under asyncio or trio, and call its methods from that event loop. Programs without an event
    loop can use `BlockingSwarmPeer` instead.

    Args:
        context: The peer's opened resources and shared state, which `open` creates.

    Example:
        ```python
        async def main():
            async with SwarmPeer.open("swarm.toml", learner=learner, weight=1000, home="home") as peer:
                async for round_ in peer.rounds():
                    print(round_)
                await peer.export("best.safetensors")

        asyncio.run(main())  # or trio.run(main)
        ```
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._driver = PeerMainLoop(context, self._on_applied)
        self._rounds = CompletedRoundStream()
        self._reports = ValidationMetricCollector(context)
        self._connectivity = IsolationMonitor(context)
        self._evaluation = EvaluationService(context)
        self._applied_at, self._trained_before = trio.current_time(), 0.0
        self._last_round = 0
        self._bridge: AsyncioBridge | None = None
        """The link to the asyncio event loop that opened this peer, or None under trio."""

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        manifest: str | Path,
        *,
        learner: Learner | None,
        weight: int | Callable[[], int] | None = None,
        home: str | Path = DEFAULT_PEER_DATA_DIR,
        listen: Sequence[str] = DEFAULT_LISTEN_ADDRESSES,
        invitation: str | Path | None = None,
        sync_interval: int | Callable[[int], int] | Literal["adaptive"] | None = None,
        knobs: Knobs | None = None,
        on_step: StepHook | None = None,
        content: ContentStore | OpenStore | None = None,
        network: OpenHost | None = None,
        visitors: int = 0,
        announce: Sequence[str] = (),
        tell: Literal["votes", "numbers", "table"] | None = None,
        lend: bool = False,
        own_model: str | Path | None = None,
        ipfs: str | None = None,
    ) -> AsyncIterator["SwarmPeer"]:
        """Take part in a swarm for the duration of an `async with` block.

        Leaving the block, whether normally, by an error or by cancellation, stops the peer but never leaves the swarm.
        The next `open` with the same `home` directory resumes, and loses at most the batches since the last update. If
        the chain does not respond, the peer logs a warning and waits.

        An error that ends the peer cancels the block and is then raised from it. Under asyncio, the peer works in its
        own thread, so it does not block the event loop.

        Args:
            manifest: The path of the swarm's configuration file, `swarm.toml`, after the swarm has been founded on the
                chain. It names the chain, which can be any Ethereum node (docs/guides/advanced/custom-backends.md).
            learner: The model to train (see `Learner`), or None to follow the swarm without training.
            weight: This member's weight in the merge, usually its number of samples, up to the limit in its invitation.
                It is required if there is a learner. It can also be a function without arguments, so that the data may
                grow. The function is called in a worker thread after the training for each update, and its result
                is capped at the limit.
            home: The directory for the key, journal and content. It is created if it is missing, unless an invitation
                is given, because an invitation is for an existing key.
            listen: The addresses to listen on, such as "0.0.0.0:4001" or "/ip4/0.0.0.0/tcp/4001".
            invitation: The file of a signed invitation, used if this key is not a member yet.
            sync_interval: The number of local batches between two merges. Defaults to the manifest's value. It can also
                be a function of the round number, called in a worker thread, or "adaptive" to follow the metric of
                the merged models (docs/guides/training/embedding.md).
            knobs: This peer's local settings. Defaults to the `[local]` section of the manifest.
            on_step: A callback that is called just before each protocol step of a round (not each training batch), for
                fault injection and displays. It runs in the caller's event loop, and the peer waits for it.
            content: A content store that the caller opens and closes, or a function that opens one in a directory of
                the home, such as `partial(KuboStore, api="/ip4/127.0.0.1/tcp/5001")`. Defaults to the embedded store.
            network: A function that opens a custom host instead of libp2p. `listen` and `announce` are then ignored.
            visitors: The number of non-member IPFS nodes that may be connected at once to fetch merged models by CID
                (docs/guides/results/export-and-publish.md). With 0, only members can connect.
            announce: The addresses at which others reach this peer, if they differ from `listen`, for example behind a
                router or by a DNS name ("a.example:4001").
            tell: The evaluation results that are disclosed to the other members
                (docs/guides/results/site-evaluation.md). With "votes", they get only this member's votes on whether a
                model improved, which the swarm's agreed settings must allow. With "numbers", they also get all metrics
                that `evaluate` returns, and with "table" also the sample counts by class and the confidence intervals.
                With None, they learn only what is reported on the chain.
            lend: Whether to share this member's local model at the end, so that the members that disclose results can
                evaluate it. This requires `tell="numbers"` or `tell="table"`.
            own_model: The file of the local model that is evaluated at the end. Defaults to the last update.
            ipfs: The API address of a Kubo node to which a public swarm's merged models are published, such as
                "http://127.0.0.1:5001" or "/ip4/127.0.0.1/tcp/5001". Training continues while that node is down.

        Yields:
            The running peer.

        Raises:
            ConfigError: If an argument or the manifest is invalid, or neither asyncio nor trio is running.
            HomeLocked: If another process is using the home or its key.
            PortInUse: If a listening port is already in use.
            WrongChain: If the chain does not match the manifest.
            NotAMember: If the key is not a member and has no invitation, or its membership ends.
            InvitationRefused: If the invitation is not valid.
            SchemaMismatch: If the learner's tensors do not match the swarm's model.
        """
        bridge = bridge_for_running_loop("SwarmPeer")
        options = PeerOptions(
            learner=learner, weight=weight, home=home, listen=listen, invitation=invitation, sync_interval=sync_interval,
            knobs=knobs, on_step=on_step, content=content, network=network, visitors=visitors, announce=announce,
            tell=tell, lend=lend, own_model=own_model, ipfs=ipfs,
        )  # fmt: skip
        if bridge is not None:
            options = replace(options, on_step=bridge.wrap_step_hook(on_step))
        opening = cls._open_in_trio(manifest, options)
        with simplify_user_facing_errors():
            async with opening if bridge is None else bridge.run(opening) as peer:
                yield peer

    @classmethod
    @asynccontextmanager
    async def _open_in_trio(cls, manifest: str | Path, options: PeerOptions) -> AsyncIterator["SwarmPeer"]:
        async with open_peer_context(manifest, options) as context, cls.running(context) as peer:
            yield peer

    @classmethod
    @asynccontextmanager
    async def running(cls, context: Context) -> AsyncIterator["SwarmPeer"]:
        """Run a peer on an already opened chain connection, network and content store for the duration of an `async
        with` block. This requires trio, in which those layers run.

        Args:
            context: The peer's shared state. `open` creates it from a manifest, and `open_on` from a custom chain and
                network.

        Yields:
            The running peer.
        """
        peer = cls(context)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer._drive)
            nursery.start_soon(log_long_waits, peer._describe_wait, peer._connectivity.check)
            nursery.start_soon(publish_own_multiaddr_changes, context.contract, context.host, peer._members)
            nursery.start_soon(maintain_status_file, context, peer.status)
            try:
                yield peer
                await peer._complete_record()
            finally:
                nursery.cancel_scope.cancel()
                context.broadcast.close()

    async def _complete_record(self) -> None:
        """Record the end of a stopped swarm, for a caller that closes the peer without waiting for the last round.

        This returns at once if the swarm has not stopped.
        """
        await self._driver.recorder.complete()

    async def _drive(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._driver.run)
            nursery.start_soon(self._reports.run)
            nursery.start_soon(self._evaluation.run)
            while True:
                await self._driver.finished.wait()
                await self._reports.read_final_reports()
                await self._evaluation.finish()
                await self._driver.recorder.complete()
                if not self._driver.finished.is_set():  # The swarm was reopened in the meantime.
                    continue
                self._rounds.end()
                self._ctx.notify_change()
                while self._driver.finished.is_set():
                    await self._ctx.wait_for_change()

    def _is_over(self) -> bool:
        """Return whether the swarm has stopped and no member needs this peer any more."""
        return self._driver.finished.is_set() and not self._evaluation.is_busy()

    def _members(self) -> list[Address]:
        return [member.address for member in self._ctx.view.members]

    def _describe_wait(self) -> tuple[int, str]:
        ctx = self._ctx
        return ctx.view.round, describe_awaited_members(ctx.view, ctx.config, ctx.store.me, ctx.host.connected())

    def _on_applied(self, number: int, merged: Digest, metric: float | None) -> None:
        self._evaluation.on_head_applied(number, merged)
        if number <= self._last_round:
            return
        if self._driver.finished.is_set():  # The members have reopened the swarm.
            self._driver.finished = trio.Event()
        ctx, now = self._ctx, trio.current_time()
        seconds, training = now - self._applied_at, ctx.learner.training_seconds - self._trained_before
        self._last_round, self._applied_at, self._trained_before = number, now, ctx.learner.training_seconds
        self._rounds.add(
            Round(
                number=number,
                phase=ctx.view.phase,
                leaders=tuple(f"0x{a.hex()}" for a in ctx.leaders_by_round.get(number, ())),
                merged=cid(merged, ctx.config.size),
                included=ctx.view.included.bit_count(),
                metric=metric,
                metrics=ctx.learner.metrics,
                reports=self._reports.for_model(merged),
                seconds=seconds,
                training=training,
                merged_rounds=ctx.view.merged_rounds,
                max_rounds=ctx.view.max_rounds,
            )
        )
        ctx.notify_change()

    def rounds(self) -> AsyncIterator[Round]:
        """Iterate over the completed rounds as this peer loads their merged models.

        The iteration ends when the swarm has stopped and no member needs this peer any more
        (docs/reference/protocol.md, section 9). A peer that stays open takes part again if the members reopen the
        swarm. Call this method again in that case.

        Any number of loops can run at once. Each gets all rounds from its start on, and also any earlier rounds that no
        loop has received. No round is lost before the first loop or between two loops.

        Returns:
            An async iterator that yields each round once.
        """
        return CompletedRoundIterator(self._rounds, self._wait_for_event)

    async def _wait_for_event(self, event: trio.Event) -> None:
        if (bridge := bridge_for_caller(self)) is None:
            await event.wait()
        elif not (bridge.is_closed and event.is_set()):  # The rounds of a closed peer can still be read.
            await bridge.call(event.wait)

    @runs_in_peer_thread
    async def wait_for_round(self, after: int) -> None:
        """Wait until this peer has loaded the merged model of a later round, or the swarm has stopped.

        Args:
            after: The round number that the loaded model's round must exceed.
        """
        while self._last_round <= after and not self._is_over():
            await self._ctx.wait_for_change()

    def events(self) -> trio.MemoryReceiveChannel[Event]:
        """Subscribe to the peer's events, for example to feed a dashboard.

        Returns:
            A channel that receives all events from now on. A reader that falls behind loses the oldest ones. Under
            asyncio, it is an object with the same methods, whose coroutines wait in asyncio.
        """
        if bridge := bridge_for_caller(self):
            return cast("trio.MemoryReceiveChannel[Event]", bridge.events.subscribe())
        return self._ctx.broadcast.subscribe()

    @property
    def context(self) -> Context:
        """The peer's shared state, for library components that run alongside a peer in its trio event loop."""
        return self._ctx

    @property
    def head(self) -> CID:
        """The CID of the latest merged model, or of the initial model if there is none."""
        return latest_global_model_cid(self._ctx)

    @property
    def best(self) -> CID:
        """The CID of the best merged model according to the members' validation reports, or of the latest one if there
        were no reports.
        """
        return best_global_model_cid(self._ctx)

    @property
    def address(self) -> str:
        """The Ethereum address of the key with which this peer runs (its node key).

        This is also the address of the member's owner, unless a separate owner account has registered the node key.
        """
        return f"0x{self._ctx.store.me.hex()}"

    @property
    def multiaddrs(self) -> tuple[str, ...]:
        """The multiaddresses at which other nodes can reach this peer, each ending in `/p2p/<PeerID>`."""
        if bridge := bridge_for_caller(self):
            return bridge.snapshot.multiaddrs
        return tuple(self._ctx.host.multiaddrs())

    @property
    def result(self) -> Result:
        """The final result of the swarm.

        Raises:
            SwarmError: If the swarm has not stopped yet.
        """
        view = self._ctx.view
        if view.phase is not Phase.STOPPED:
            raise SwarmError(
                "The swarm has not stopped yet.", "Read `result` only after the loop over rounds() has finished."
            )
        return Result(view.stop_reason.name.lower(), self.head, self.best, view.merged_rounds)

    def status(self) -> Status:
        """Report what this peer is doing and which members the round is waiting for.

        Returns:
            A snapshot of the peer's current state.
        """
        if bridge := bridge_for_caller(self):
            return bridge.snapshot.status
        return build_status(self._ctx, self._driver.reconciler, self._connectivity.reasons)

    def papers(self) -> dict[str, Ballot | Invitation]:
        """List the pending proposals: ballots (proposed governance decisions) and invitations that await signatures or
        execution.

        Returns:
            The proposals by ID.
        """
        if bridge := bridge_for_caller(self):
            return dict(bridge.snapshot.papers)
        return self._driver.proposals.pending

    @runs_in_peer_thread
    async def propose(
        self, kind: VoteKind, *, target: Address | str = NO_ADDRESS, arg: int = 0, days: float = 7.0
    ) -> Ballot:
        """Sign a ballot (a proposed governance decision, such as expelling a member) and send it to the other members.
        It is executed as soon as enough of them have signed it.

        If the same decision is already pending, that ballot is signed instead of creating a competing one.

        Args:
            kind: The kind of vote.
            target: The address of the member to expel.
            arg: For `ROLLBACK`, the round whose model becomes the global model again, or 0 for the initial model. For
                `REOPEN`, the new maximum number of rounds.
            days: The maximum number of days that the ballot stays open, capped at 60. The deadline is rounded down.

        Returns:
            The signed ballot.

        Raises:
            BallotRefused: If the swarm could not execute the decision, or this peer lacks a model that a rollback
                needs.
            ConfigError: If `kind` or `target` is invalid, or this peer's key belongs to a separate owner account, which
                must vote instead.
        """
        ctx = self._ctx
        if not isinstance(kind, VoteKind):
            raise ConfigError(
                f"Invalid value for `kind`: {kind!r:.60}.", "Pass a member of the enum swarmp2p.core.types.VoteKind."
            )
        target_address = target if target == NO_ADDRESS else parse_address(target)
        self._require_owner("propose")
        now, seconds = (
            ctx.clock(),
            min(days * SECONDS_PER_DAY, MAX_PROPOSAL_LIFETIME_SECONDS),
        )  # The other members reject later deadlines.
        vote = create_vote_proposal(
            ctx.view, kind, rounded_vote_deadline(now, seconds), target_address, arg, ctx.config.contracts
        )
        if kind is VoteKind.ROLLBACK and (missing := await ctx.models.describe_missing_model(arg)):
            raise BallotRefused(
                f"Cannot propose the rollback: this peer does not have {missing}, and other members may not have it either.",
                "Ask a member that still stores the model to propose the rollback, or choose a later round. The "
                "`keep_rounds` setting controls how long models are stored.",
            )
        new_ballot = Ballot(ctx.manifest.chain_id, ctx.manifest.contract, vote)
        signed = [
            candidate.signed(ctx.key, ctx.domain)
            for candidate in select_ballots_to_sign_for_proposal(new_ballot, self.papers().values(), now, seconds)
        ]
        for ballot in signed:
            await self._driver.proposals.add(ballot)
        return signed[0]

    @runs_in_peer_thread
    async def invite(self, invitee: Address | str, *, max_weight: int, days: float = 365.0) -> Invitation:
        """Sign an invitation and send it to the other members for their signatures.

        Once `papers()` shows enough signatures, write the invitation to a file with `Invitation.save` and send it to
        the invitee.

        Args:
            invitee: The invitee's address, as printed by `swarmp2p key show`.
            max_weight: The largest aggregation weight that the invitee may declare.
            days: The number of days from now for which the membership is authorized.

        Returns:
            The invitation with this member's signature.

        Raises:
            ConfigError: If `invitee` is not an address, or this peer's key belongs to a separate owner account, which
                must invite instead.
        """
        ctx, address = self._ctx, parse_address(invitee)
        self._require_owner("invite")
        member = await ctx.contract.member(address)
        invitation = new_invitation(ctx.manifest, member, max_weight=max_weight, days=days, now=ctx.clock())
        invitation = invitation.signed(ctx.key, ctx.domain)
        await self._driver.proposals.add(invitation)
        return invitation

    @runs_in_peer_thread
    async def sign(self, id_: str) -> Ballot | Invitation:
        """Add this member's signature to a pending proposal: an invitation or a ballot (a proposed governance
        decision).

        Args:
            id_: The ID of the proposal, as listed by `papers()`.

        Returns:
            The ballot or invitation with all known signatures.

        Raises:
            ConfigError: If no proposal has this ID, or this peer's key belongs to a separate owner account, which must
                sign instead.
        """
        proposal = self.papers().get(id_)
        if proposal is None:
            raise ConfigError(
                f"No pending proposal has the ID {id_}.",
                "Pass one of the IDs returned by papers(), which lists the pending proposals.",
            )
        self._require_owner("sign")
        return await self._driver.proposals.add(proposal.signed(self._ctx.key, self._ctx.domain))

    @runs_in_peer_thread
    async def leave(self) -> None:
        """End this peer's membership in the swarm.

        An update that was already submitted stays in its round. A loop over `rounds()` then ends with `NotAMember`.

        Raises:
            ConfigError: If this peer's key belongs to a separate owner account, which must leave instead.
        """
        self._require_owner("leave")
        await self._ctx.contract.leave()
        self._ctx.contract.look()

    def _require_owner(self, operation: str) -> None:
        me = self._ctx.view.member(self._ctx.store.me)
        if me is not None and me.owner != me.address:
            command = {"propose": "vote", "sign": "vote sign"}.get(operation, operation)
            raise ConfigError(
                f"Only the owner account 0x{me.owner.hex()} can {operation}, but this peer runs with a separate "
                f"node key (a key for training only).",
                f"Run `swarmp2p {command}` with the owner's key.",
            )

    @runs_in_peer_thread
    async def fetch(self, wanted: str | CID, multiaddr: str, path: str | Path) -> Path:
        """Download a file from an IPFS node over Bitswap.

        Args:
            wanted: The file's CID, which must use the swarm's CID profile (docs/guides/results/export-and-publish.md).
            multiaddr: The node's address as printed by `ipfs id`, including `/p2p/<PeerID>`.
            path: The destination file, which is replaced atomically.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If the CID or the address is invalid, this peer's network connects to members only, or `path`
                is not writable or holds a key or a manifest.
            PeerUnreachable: If the node cannot be reached.
            ContentUnavailable: If the node does not have the file.
            ContentCorrupt: If the CID uses a different profile.
            QuotaExceeded: If there is not enough disk space.
        """
        fetch, content = self._ctx.fetch_from_ipfs, self._ctx.content
        if fetch is None:
            raise ConfigError(
                "This peer cannot fetch files from IPFS nodes, because its network layer connects only to swarm members.",
                "Open the peer with the default libp2p network layer.",
            )
        destination = require_safe_output_path(Path(path))
        digest = await fetch(wanted, multiaddr)
        await trio.to_thread.run_sync(content.export, digest, destination)
        return destination

    async def export(self, path: str | Path, which: str = "best") -> Path:
        """Write a merged model to a safetensors file, fetching it first if necessary.

        The file has the model's CID, unless the swarm's merge rule stores its own state, such as server momentum, as
        tensors in models. Those tensors are left out. The CID also differs if the model has tied tensors, which the
        swarm stores once and the file has under all their names.

        Args:
            path: The destination file, which is replaced atomically.
            which: The model to write, `"best"` or `"head"` (the latest).

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid, or `path` is not writable or holds a key or a manifest.
            ContentUnavailable: If the model is not stored locally and cannot be fetched.
        """
        if self._bridge is not None and self._bridge.is_closed:
            return await asyncio.to_thread(self.export_held, path, which)
        return await self._fetch_and_export(path, which)

    @runs_in_peer_thread
    async def _fetch_and_export(self, path: str | Path, which: str) -> Path:
        digest, destination = self._resolve_export(path, which)
        await fetch_and_export_model(self._ctx, digest, destination)
        return destination

    def export_held(self, path: str | Path, which: str = "best") -> Path:
        """Write a locally stored model to a safetensors file. This call blocks, and works after the peer is closed.

        Args:
            path: The destination file, which is replaced atomically.
            which: The model to write, `"best"` or `"head"` (the latest merged model).

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid, or `path` is not writable or holds a key or a manifest.
            ContentUnavailable: If the model is not stored locally.
        """
        digest, destination = self._resolve_export(path, which)
        export_stored_model(self._ctx, digest, destination)
        return destination

    def _resolve_export(self, path: str | Path, which: str) -> tuple[Digest, Path]:
        if which not in ("best", "head"):
            raise ConfigError(
                f'Invalid value for `which`: "{which}".',
                'Pass "best" for the best model or "head" for the latest global model.',
            )
        view = self._ctx.view
        digest = best_model(view, self._ctx.config.contracts) if which == "best" else view.head
        return digest, validate_model_output_path(path)

    def watch_best(self, path: str | Path) -> AsyncIterator[BestModel]:
        """Iterate over the current best merged model and each later improvement.

        This suits programs that serve predictions while the swarm keeps training. The iteration ends when that of
        `rounds` does.

        Args:
            path: The safetensors file to which each model is written, as by `export`, before it is yielded.

        Returns:
            An async iterator that yields a description of each model that was written.

        Raises:
            ConfigError: If `path` is not writable, or it holds a key or a manifest.
            ContentUnavailable: During iteration, if the best model cannot be fetched.
        """
        return self._adapt_iterator(BestModelIterator(self._ctx, validate_model_output_path(path), self._is_over))

    def _adapt_iterator(self, models: AsyncIterator[BestModel]) -> AsyncIterator[BestModel]:
        """Make an iterator that waits in trio usable from the caller's event loop."""
        bridge = bridge_for_caller(self)
        return models if bridge is None else BridgedIterator(bridge, models)
