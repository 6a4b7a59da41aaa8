"""A synchronous wrapper around `SwarmPeer` for programs without an event loop.

The trio event loop runs in its own thread, so training never stalls the network.
"""

import atexit
import contextlib
import logging
import math
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, ClassVar, NotRequired, Self, TypedDict, Unpack

from multiformats import CID

from swarmp2p.common.files import anchor_path, expand_user
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.ballot import Ballot
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.pending_decisions import Decision
from swarmp2p.core.errors import NotAMember, SwarmError, SwarmWaiting
from swarmp2p.core.types import Address, VoteKind
from swarmp2p.ml.merge.tensors import ArrayFramework
from swarmp2p.peer.events import BestModel, Event, MergedModel, Result, Round, Status
from swarmp2p.peer.hosting.keywords import CreateKeywords, JoinKeywords, TicketKeywords
from swarmp2p.peer.hosting.membership_report import MemberInfo, Order, ReleaseInfo
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.options import DEFAULT_PEER_DATA_DIR, LearnerAndOpenKeywords, OpenKeywords
from swarmp2p.peer.runtime.executor_cancellation import raise_if_awaiting_task_cancelled
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments, anchor_ticket
from swarmp2p.peer.runtime.peer_thread import CallAbandonedError, PeerThread, future_result
from swarmp2p.peer.swarm_peer import SwarmPeer

_log = logging.getLogger(__name__)
_SWARM_STOPPED_WARNING = (
    "The swarm has already stopped after %s completed rounds. Loading its weights into the local model without training"
)

OS_SIGNAL_POLL_INTERVAL = 0.2
"""Seconds between the wakeups that let a waiting thread handle signals."""

_started_peers: dict[tuple[str, Path], "BlockingSwarmPeer"] = {}
"""The open peers from `start`, by the method that made them and their home."""
os.register_at_fork(after_in_child=_started_peers.clear)


@atexit.register
def _close_started_peers() -> None:
    for peer in [*_started_peers.values()]:
        with contextlib.suppress(SwarmError):
            peer.close()


class _ProposeKeywords(TypedDict, total=False):
    target: Address | str
    arg: int
    days: float


class _InviteKeywords(TypedDict):
    max_weight: int
    days: NotRequired[float]


class BlockingSwarmPeer:
    """A `SwarmPeer` with blocking methods, used as a context manager from any thread.

    The learner's methods are called in a worker thread, one at a time. Leaving the `with` block, including by Ctrl-C,
    stops the peer but does not leave the swarm. The next run with the same home resumes.

    Entering the block raises the same errors as `SwarmPeer.open`. If an error stops the peer later, the blocking
    methods raise it.

    An open peer belongs to the process that started it. In a forked process, its methods raise `SwarmError`, and
    closing it does nothing.

    In a function that `asyncio.to_thread` runs, the calls that wait for the swarm raise `asyncio.CancelledError` once
    the awaiting task is cancelled. These calls are entering the block, `run`, `wait_for_round` and the iterators.

    Args:
        manifest: The path of the swarm's `swarm.toml`.
        timeout: Seconds to wait for the peer to open when the block is entered. None waits indefinitely.
        **options: Keyword arguments for `SwarmPeer.open`.

    Example:
        ```python
        with BlockingSwarmPeer.join(ticket, home="state", learner=learner) as peer:
            peer.run()
            peer.export("best.safetensors")
        ```
    """

    _PEER_CLASS: ClassVar[type[SwarmPeer]] = SwarmPeer

    def __init__(
        self, manifest: str | Path, *, timeout: float | None = None, **options: Unpack[LearnerAndOpenKeywords]
    ) -> None:
        manifest, options = anchor_path(manifest), anchor_path_arguments(options)
        self._configure("open", lambda: self._PEER_CLASS.open(manifest, **options), timeout, options)

    def _configure(
        self,
        call: str,
        opening: Callable[[], AbstractAsyncContextManager[SwarmPeer]],
        timeout: float | None,
        options: Mapping[str, Any],
    ) -> Self:
        self._call = call
        self._timeout = timeout
        self._options = options
        self._thread = PeerThread(opening)
        self._left_swarm = False
        self._is_closed = False
        return self

    @classmethod
    def create(
        cls, *, learner: Learner | None, timeout: float | None = None, **options: Unpack[CreateKeywords]
    ) -> Self:
        """Return a founder's peer, which creates or resumes its swarm when it starts. See `SwarmPeer.create`.

        Args:
            learner: The model to train, whose current weights become the initial model, or None.
            timeout: Seconds after which starting raises `SwarmWaiting`. None waits indefinitely.
            **options: The keyword arguments of `SwarmPeer.create`, which describes each one. A new swarm requires
                `members`.

        Returns:
            A peer that starts in a `with` block, or with `start`.
        """
        options = anchor_path_arguments(options)
        opening = cls._PEER_CLASS.create(learner=learner, **options)
        return cls.__new__(cls)._configure("create", lambda: opening, timeout, {**options, "learner": learner})

    @classmethod
    def join(
        cls,
        ticket: str | Path | None = None,
        *,
        learner: Learner | None,
        timeout: float | None = None,
        **options: Unpack[JoinKeywords],
    ) -> Self:
        """Return a peer that joins a swarm, or resumes in it, when it starts. See `SwarmPeer.join`.

        Args:
            ticket: The ticket's text, or the path of its file. A home that has joined needs none.
            learner: The model to train, or None to follow the swarm without training.
            timeout: Seconds after which starting raises `SwarmWaiting`. None waits indefinitely.
            **options: The keyword arguments of `SwarmPeer.join`, which describes each one.

        Returns:
            A peer that starts in a `with` block, or with `start`.
        """
        options = anchor_path_arguments(options)
        opening = cls._PEER_CLASS.join(anchor_ticket(ticket), learner=learner, **options)
        return cls.__new__(cls)._configure("join", lambda: opening, timeout, {**options, "learner": learner})

    @classmethod
    def open(
        cls,
        manifest: str | Path,
        *,
        learner: Learner | None,
        timeout: float | None = None,
        **options: Unpack[OpenKeywords],
    ) -> Self:
        """Create a peer that starts when its `with` block is entered.

        Entering the block waits for a chain that is down, and raises `SwarmWaiting` if that takes more than `timeout`
        seconds.

        Args:
            manifest: The path of the swarm's `swarm.toml`.
            learner: The model to train, or None to follow the swarm without training.
            timeout: Seconds to wait for the peer to open. None waits indefinitely.
            **options: Keyword arguments for `SwarmPeer.open`.

        Returns:
            A peer that has not been started yet.
        """
        return cls(manifest, learner=learner, timeout=timeout, **options)

    def start(self) -> Self:
        """Start the peer without a `with` block, as in a notebook. It trains in the background until `close`.

        A notebook cell can be run again: an earlier peer that was made by the same method and started with the same
        home is closed first. Peers that are still open when the program exits are closed too.

        Returns:
            The running peer.
        """
        key = self._call, expand_user(str(self._options.get("home", DEFAULT_PEER_DATA_DIR))).resolve()
        if (earlier := _started_peers.get(key)) is not None and not self._thread.has_started:
            _log.warning("Closing the peer that was started earlier with the home directory %s", key[1])
            earlier._close()
        _started_peers[key] = self.__enter__()
        return self

    def close(self) -> None:
        """Stop the peer, as leaving its `with` block does. Calling this again does nothing.

        Raises:
            SwarmError: The error that had ended the peer, if any.
        """
        if self._thread.has_started and not self._is_closed:
            self.__exit__(None)

    def ticket(self, name: str, **options: Unpack[TicketKeywords]) -> str:
        """Return the ticket with which one member can `join`. See `SwarmPeer.ticket`.

        Args:
            name: A name for the member.
            **options: `seat`, `max_weight`, `days`, `ticket_days` and `renew`.

        Returns:
            One line of text, which is a secret until it has been used.
        """
        return self._query_peer(lambda peer: peer.ticket(name, **options))

    def replace(self, name: str, **options: Unpack[TicketKeywords]) -> str:
        """Revoke a member whose key is lost, and return a new ticket with its name. See `SwarmPeer.replace`.

        Args:
            name: The name on the member's ticket.
            **options: The limits of `ticket`. They default to those of the old one.

        Returns:
            The ticket, which must be used with a new home directory.
        """
        return self._query_peer(lambda peer: peer.replace(name, **options))

    def device_ticket(self, name: str, *, max_weight: int | None = None, days: float | None = None) -> str:
        """Return the ticket with which one light device can `check_in` and train. See `SwarmPeer.device_ticket`.

        Args:
            name: A name for the device.
            max_weight: The most rows that the device counts for.
            days: The number of days for which it may take part.

        Returns:
            One line of text, which is a secret until it has been used.
        """
        return self._query_peer(lambda peer: peer.device_ticket(name, max_weight=max_weight, days=days))

    def reader_ticket(self, name: str, *, days: float | None = None) -> str:
        """Return the ticket with which one reader can download models. See `SwarmPeer.reader_ticket`.

        Args:
            name: A name for the reader.
            days: The number of days for which it has access.

        Returns:
            One line of text, which is a secret until it has been used.
        """
        return self._query_peer(lambda peer: peer.reader_ticket(name, days=days))

    def members(self) -> list[MemberInfo]:
        """List the members with their names, states, expiry and last round. See `SwarmPeer.members`.

        Returns:
            The founder, and then the others by name.
        """
        return self._query_peer(SwarmPeer.members)

    def orders(self) -> list[Order]:
        """List the founder's orders, each with its state and what it still waits for. See `SwarmPeer.orders`.

        Returns:
            The revocations, the renewals, and then the other orders, oldest first.
        """
        return self._query_peer(SwarmPeer.orders)

    def revoke(self, name: str) -> Order:
        """Make the members refuse a ticket and its holder for good, and vote to expel it. See `SwarmPeer.revoke`.

        Args:
            name: The name on the member's ticket.

        Returns:
            The order's present state.
        """
        return self._query_peer(lambda peer: peer.revoke(name))

    def extend_memberships(self, days: float) -> Order:
        """Renew the present members' memberships. See `SwarmPeer.extend_memberships`.

        Args:
            days: The number of days from now for which every membership should last at least.

        Returns:
            The order's present state.
        """
        return self._query_peer(lambda peer: peer.extend_memberships(days))

    def stop_swarm(self) -> Order:
        """Make the members vote to end the training. See `SwarmPeer.stop_swarm`.

        Returns:
            The order's present state.
        """
        return self._query_peer(SwarmPeer.stop_swarm)

    def roll_back(self, to: str | None = None) -> Order:
        """Make the members continue from an earlier model. See `SwarmPeer.roll_back`.

        Args:
            to: The name of a release, "best", or "good" for the last good model.

        Returns:
            The order's present state.
        """
        return self._query_peer(lambda peer: peer.roll_back(to))

    def release(self, name: str, which: str | CID | None = None) -> ReleaseInfo:
        """Give a merged model a name, under which all members keep it. See `SwarmPeer.release`.

        Args:
            name: The name, which never changes its model.
            which: "best", "latest", an earlier release, or the CID of the model that `models` has yielded last.

        Returns:
            The release.
        """
        return self._run_in_trio(lambda: self._peer.release(name, which))

    def releases(self) -> list[ReleaseInfo]:
        """List the releases that this member knows. See `SwarmPeer.releases`.

        Returns:
            The releases, with the newest one last.
        """
        return self._query_peer(SwarmPeer.releases)

    def delete_experiment(self, name: str) -> Order:
        """Make all members delete an earlier experiment. See `SwarmPeer.delete_experiment`.

        Args:
            name: The experiment's name.

        Returns:
            The order's present state.
        """
        return self._query_peer(lambda peer: peer.delete_experiment(name))

    def limit_weight(self, name: str, max_weight: int | None) -> Order:
        """Raise or lower the limit on a member's weight. See `SwarmPeer.limit_weight`.

        Args:
            name: The name on the member's ticket.
            max_weight: The new limit, or None for none.

        Returns:
            The order's present state.
        """
        return self._query_peer(lambda peer: peer.limit_weight(name, max_weight))

    def continue_swarm(self, rounds: int | None = None) -> Order:
        """Make the members continue a stopped swarm. See `SwarmPeer.continue_swarm`.

        Args:
            rounds: The number of further merges. By default, the swarm runs until its present limit.

        Returns:
            The order's present state.
        """
        return self._query_peer(lambda peer: peer.continue_swarm(rounds))

    @simplify_user_facing_errors()
    def __enter__(self) -> Self:
        if self._thread.has_started:
            raise SwarmError(
                "This peer object has already been opened and cannot be reused.",
                "Create a new peer with the same home directory to resume from the saved state.",
            )
        self._thread.start()
        try:
            _wait_for_future(self._thread.opened, self._timeout, cancellable=True)
            is_final = not self._peer._participation.expects_reopening()
            if self._options.get("learner") is not None and self.status().phase == "stopped" and is_final:
                # Without a warning, a cross-validation loop would test a model that has seen its test data.
                _log.warning(_SWARM_STOPPED_WARNING, self._peer.context.summarize().rounds)
        except BaseException:
            self._close()
            raise
        return self

    @property
    def _peer(self) -> SwarmPeer:
        self._thread.require_not_forked()
        if not self._thread.opened.done():
            raise SwarmError("This peer is not open yet.", "Open it in a `with` block, or call its start() method.")
        return future_result(self._thread.opened)

    def __exit__(self, exc_type: type[BaseException] | None, *_: object) -> None:
        if self._thread.is_forked:
            return
        ended = self._thread.ended
        try:
            if exc_type is None and not ended.done():
                with contextlib.suppress(Exception):  # An error that ended the peer is raised below.
                    self._run_in_trio(self._peer._prepare_to_close)
        finally:
            self._close()
        if exc_type is None and not (self._left_swarm and isinstance(ended.exception(), NotAMember)):
            future_result(ended)

    def _close(self) -> None:
        self._thread.request_close()
        self._thread.join()
        self._is_closed = True
        for key, peer in [*_started_peers.items()]:
            if peer is self:
                _started_peers.pop(key, None)

    def _run_in_trio[ResultT](
        self, function: Callable[[], Awaitable[ResultT]], *, cancellable: bool = False
    ) -> ResultT:
        """Run an async function in the trio thread, and block until it returns. See `_wait_for_future`."""
        _ = self._peer  # This raises an error if the peer is not open yet.
        future, cancel = self._thread.submit(function)
        try:
            return _wait_for_future(future, cancellable=cancellable)
        except CallAbandonedError:
            pass
        finally:
            if not future.done():  # The wait was interrupted.
                cancel()
        self._thread.join()
        raise self._thread.closed_error()

    def rounds(self) -> Iterator[Round]:
        """Iterate over the merged rounds until the swarm stops. See `SwarmPeer.rounds`.

        Returns:
            A blocking iterator that yields each round once its merged model has been applied.
        """
        return self._iterate_blocking(self._peer.rounds())

    def models(self, which: str | None = None, *, framework: ArrayFramework | None = None) -> Iterator[MergedModel]:
        """Iterate over the current merged model and each later one, until the swarm stops. See `SwarmPeer.models`.

        Args:
            which: "latest", "best", "release" for each newest release, or a release's name.
            framework: "numpy" or "torch". The default is the learner's kind of array.

        Returns:
            A blocking iterator of models with their weights. A slow reader gets the newest model next.
        """
        return self._iterate_blocking(self._peer.models(which, framework=framework))

    def watch_best(self, path: str | Path) -> Iterator[BestModel]:
        """Iterate over the current best merged model and each later improvement. See `SwarmPeer.watch_best`.

        Args:
            path: The file to which each model is written.

        Returns:
            A blocking iterator that yields a description of each model that was written.
        """
        return self._iterate_blocking(self._peer.watch_best(anchor_path(path)))

    def _iterate_blocking[ResultT](self, iterator: AsyncIterator[ResultT]) -> Iterator[ResultT]:
        while True:
            try:
                yield self._run_in_trio(iterator.__anext__, cancellable=True)
            except StopAsyncIteration:
                return

    @simplify_user_facing_errors()
    def run(self, on_round: Callable[[Round], object] | None = None) -> Result:
        """Take part in the swarm until it stops.

        Args:
            on_round: A callback for each merged round once it is applied. It runs in the peer's own thread and must
                return quickly.

        Returns:
            The final result of the swarm.

        Raises:
            NotAMember: If this peer's membership ends.
            LearnerFailed: If the learner raises an exception.
            SchemaMismatch: If the learner's tensors do not match the swarm's model.
        """
        return self._run_in_trio(lambda: self._peer.run(on_round), cancellable=True)

    def wait_for_round(self, after: int) -> None:
        """Block until this peer has loaded the merged model of a training round later than `after`, or the swarm has
        stopped.

        Args:
            after: The round number that the loaded model's round must exceed.
        """
        self._run_in_trio(lambda: self._peer.wait_for_round(after), cancellable=True)

    @property
    def head(self) -> CID:
        """The CID of the latest merged model."""
        return self._peer.head

    @property
    def best(self) -> CID:
        """The CID (IPFS content identifier) of the best merged model according to the members' validation results, or
        of the latest one if no member reported any.
        """
        return self._peer.best

    @property
    def result(self) -> Result:
        """The outcome of the swarm's training: why it stopped, its final and best models, and its number of rounds.

        Raises:
            SwarmError: If the swarm has not stopped yet.
        """
        return self._peer.result

    @property
    def address(self) -> str:
        """Ethereum address of this member's node key; see `SwarmPeer.address`."""
        return self._peer.address

    @property
    def multiaddrs(self) -> tuple[str, ...]:
        """The multiaddresses at which other nodes can reach this peer, each ending in `/p2p/<PeerID>`."""
        return self._query_peer(lambda peer: peer.multiaddrs)

    def status(self) -> Status:
        """Report what the peer is doing and which members it is waiting for.

        Returns:
            A snapshot of the peer's current state.
        """
        return self._query_peer(SwarmPeer.status)

    def events(self) -> Iterator[Event]:
        """Subscribe to the peer's events, for example to feed a dashboard.

        Returns:
            A blocking iterator over all events from now on.
        """
        return self._iterate_blocking(self._query_peer(SwarmPeer.events))

    def proposals(self) -> dict[str, Ballot | Invitation | Decision]:
        """List the pending proposals that await members' signatures or execution on chain: ballots (proposed decisions,
        such as stopping the swarm) and invitations of new members. A founder also gets the pending `Decision`s.

        Returns:
            The proposals by ID.
        """
        return self._query_peer(SwarmPeer.proposals)

    def propose(self, kind: VoteKind, **options: Unpack[_ProposeKeywords]) -> Ballot:
        """Start a vote, for example to expel a member or stop the swarm, by signing a ballot (the proposed decision)
        and sending it to the other members. See `SwarmPeer.propose`.

        Args:
            kind: The kind of vote.
            **options: Keyword arguments for `SwarmPeer.propose`.

        Returns:
            The signed ballot.

        Raises:
            BallotRefused: If the swarm could not execute the decision.
            ConfigError: If an argument is invalid, or the membership is owned by an account other than this peer's key.
                That account must vote instead.
        """
        return self._run_in_trio(lambda: self._peer.propose(kind, **options))

    def invite(self, invitee: Address | str, **options: Unpack[_InviteKeywords]) -> Invitation:
        """Sign an invitation and send it to the other members for their signatures. See `SwarmPeer.invite`.

        Args:
            invitee: The address of the account to invite.
            **options: Keyword arguments for `SwarmPeer.invite`. `max_weight` is required.

        Returns:
            The signed invitation.

        Raises:
            ConfigError: If `invitee` is not an address, or this node key has a separate owner, who must invite instead.
        """
        return self._run_in_trio(lambda: self._peer.invite(invitee, **options))

    def sign(self, id_: str) -> Ballot | Invitation | Decision:
        """Add this member's signature to a pending proposal. See `SwarmPeer.sign`.

        Args:
            id_: The ID of the proposal, as listed by `proposals()`.

        Returns:
            The signed proposal.

        Raises:
            ConfigError: If no proposal has this ID, or this node key has a separate owner, who must sign instead.
        """
        return self._run_in_trio(lambda: self._peer.sign(id_))

    def leave(self) -> None:
        """End this peer's membership in the swarm. See `SwarmPeer.leave`.

        Threads that are waiting for rounds get `NotAMember`. The `with` block itself exits without that error.

        Raises:
            ConfigError: If this node key has a separate owner, who must leave instead.
        """
        self._run_in_trio(self._peer.leave)
        self._left_swarm = True

    def fetch(self, wanted: str | CID, multiaddr: str, path: str | Path) -> Path:
        """Download a file from an IPFS node. See `SwarmPeer.fetch`.

        Args:
            wanted: The CID of the file.
            multiaddr: The multiaddress of the IPFS node.
            path: The destination file.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If the CID or the address is invalid, or this peer's network connects to members only.
            PeerUnreachable: If the node cannot be reached.
            ContentUnavailable: If the node does not have the file.
            ContentCorrupt: If the CID does not use the swarm's CID profile.
            QuotaExceeded: If there is not enough disk space.
        """
        return self._run_in_trio(lambda: self._peer.fetch(wanted, multiaddr, path))

    def _query_peer[ResultT](self, query: Callable[[SwarmPeer], ResultT]) -> ResultT:
        """Call `query` on the peer in the trio thread, which owns the peer's state, and return the result."""
        peer = self._peer

        async def run_query() -> ResultT:
            return query(peer)

        return self._run_in_trio(run_query)

    def export(self, path: str | Path, which: str | None = None) -> Path:
        """Write a merged model to a safetensors file. See `SwarmPeer.export`.

        This also works after the `with` block has ended, if the model is in the peer's store.

        Args:
            path: The destination file.
            which: "best", "latest", "release" for the newest release, or a release's name. By default, the same model
                as in `load_weights`.

        Returns:
            The path of the written file.

        Raises:
            ConfigError: If `which` is invalid.
            ContentUnavailable: If the model is not stored locally and cannot be fetched.
        """
        peer = self._peer
        if self._thread.ended.done():
            return peer.export_held(path, which)
        return self._run_in_trio(lambda: peer.export(path, which))


def _wait_for_future[ResultT](future: Future[ResultT], timeout: float | None = None, *, cancellable: bool) -> ResultT:
    """Block until `future` completes, and return its result.

    A signal that arrives just as a thread starts waiting is noticed only when the thread wakes up. The thread therefore
    wakes up periodically, so that a Ctrl-C cannot be lost. A `cancellable` wait also ends when the asyncio task that
    awaits this thread is cancelled.
    """
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    while True:
        if cancellable:
            raise_if_awaiting_task_cancelled()
        if wait([future], max(0.0, min(OS_SIGNAL_POLL_INTERVAL, deadline - time.monotonic()))).done:
            return future_result(future)
        if time.monotonic() >= deadline:
            raise SwarmWaiting(
                f"The peer did not start within the timeout of {timeout} s.",
                "See the earlier warnings in the log for the cause of the delay. Usually, the blockchain or the founder "
                "is unreachable. load_weights() reads the last model without them.",
            )
