"""The interface through which an application extends a peer (docs/guides/advanced/extensions.md).

An `Extension` has one method, which gets a `Swarm`. Through that object, it reads the terms and the members, shares signed
documents, serves named streams, checks the steps of a round, and receives events.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, closing
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import trio

from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.pacing import ready_members
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.network.interface import PREFIX, ProtocolRefusedError, Stream, StreamHandler
from swarmp2p.dataplane.network.streams import receive_until_eof, send_with_eof
from swarmp2p.peer.devices.activity import ignore_record_errors, open_activity
from swarmp2p.peer.devices.servers import describe_servers
from swarmp2p.peer.documents import DocumentStore, DocumentType, content_id, require_protocol_name
from swarmp2p.peer.events import Event
from swarmp2p.peer.learner import Learner, parse_metrics
from swarmp2p.peer.method_choice import take_swarm_method
from swarmp2p.peer.metric_choice import require_named_result
from swarmp2p.peer.state.hooks import Work
from swarmp2p.peer.state.model_files import ScratchFiles, load_into_learner, require_matching_learner
from swarmp2p.peer.training.scoring import may_have_changed_weights

if TYPE_CHECKING:
    from swarmp2p.dataplane.relay.server import ConnectionAndRpcRelay
    from swarmp2p.peer.context import Context
    from swarmp2p.peer.devices.passes import DeviceHandler

__all__ = ["DocumentStore", "DocumentType", "Extension", "Models", "Swarm", "Work", "content_id"]

_log = logging.getLogger(__name__)

DEFAULT_MAX_MESSAGE_BYTES = 1 << 16


class Extension(Protocol):
    """An application's addition to a peer. Pass it in `extensions` to `create`, `join` or `open`.

    Example:
        ```python
        class Echo:
            def start(self, swarm):
                swarm.serve("echo", self.answer)

            async def answer(self, request, member):
                return request
        ```
    """

    def start(self, swarm: "Swarm") -> None:
        """Register documents, streams, checks and tasks, before the peer takes its first step.

        The peer calls this again, with a new `swarm`, whenever it moves to its founder's next contract. The earlier
        registrations have ended by then. The extension runs in the peer's trio event loop, which is in another thread
        under asyncio and in `BlockingSwarmPeer`, so it must not block.

        Args:
            swarm: The peer's access to its present swarm.
        """


class Swarm:
    """An extension's access to the swarm in one contract. Only its properties may be read from other threads.

    The peer creates this object, and passes it to `Extension.start`.
    """

    def __init__(self, peer: "Context", nursery: trio.Nursery | None = None) -> None:
        self._peer = peer
        self._nursery = nursery
        self._models = Models(peer)

    # The terms and the members

    @property
    def terms(self) -> Manifest:
        """The swarm's signed settings, and the address of its contract."""
        return self._peer.manifest

    def attachment(self, name: str) -> str | None:
        """Return a text that the founders have signed with the terms.

        Args:
            name: The part of an entry of `attachments` before its `=`.

        Returns:
            The part after the `=`, or None if the terms have no such entry.
        """
        entries = (entry.partition("=") for entry in self.terms.attachments or ())
        return next((text for key, _, text in entries if key == name), None)

    @property
    def config(self) -> Config:
        """The terms as the contract has them."""
        return self._peer.config

    @property
    def settings(self) -> PeerSettings:
        """This peer's local settings."""
        return self._peer.settings

    @property
    def view(self) -> View:
        """The contract's latest state. `view.members` lists the members, and `view.member(address)` finds one."""
        return self._peer.view

    @property
    def address(self) -> Address:
        """The 20 bytes of this member's address."""
        return self._peer.store.me

    @property
    def home(self) -> Path:
        """This member's home directory, in which an extension may keep a directory of its own."""
        return self._peer.site.home.path

    @property
    def now(self) -> float:
        """The Unix time, corrected by that of the blockchain."""
        return self._peer.clock.read_in_any_thread()

    def online(self) -> frozenset[Address]:
        """Return the other members that this peer can reach now.

        Returns:
            Their addresses.
        """
        return self._peer.reachable_members()

    def name_of(self, member: Address) -> str:
        """Return a member's display name.

        Args:
            member: The member's address.

        Returns:
            The name, or the address in hexadecimal if this site knows no name.
        """
        return self._peer.name_of(member)

    # Signatures and documents

    @property
    def documents(self) -> DocumentStore:
        """The store that exchanges documents with the other members. Add a `DocumentType` with its `register`."""
        return self._peer.documents

    def sign(self, purpose: str, content: bytes) -> bytes:
        """Sign data with this member's key. The signature is valid only for one purpose, and only in this contract.

        Args:
            purpose: Any text that tells your kinds of data apart, such as the name of a `DocumentType`.
            content: The data.

        Returns:
            A signature of 65 bytes.
        """
        return self.key.sign(self._signing_digest(purpose, content))

    def find_signer(self, purpose: str, content: bytes, signature: bytes) -> Address | None:
        """Verify the result of a member's `sign`.

        Args:
            purpose: The purpose that the member has passed.
            content: The data.
            signature: The signature.

        Returns:
            The member's address, or None unless one of `view.members` has signed exactly this data.
        """
        signer = recover_address(self._signing_digest(purpose, content), signature)
        return signer if signer is not None and self.view.member(signer) is not None else None

    def _signing_digest(self, purpose: str, content: bytes) -> bytes:
        return keccak256(b"swarmp2p extension" + self.domain + keccak256(purpose.encode()) + content)

    # Streams

    def serve(
        self,
        name: str,
        answer: Callable[[bytes, Address], Awaitable[bytes]],
        *,
        max_bytes: int = DEFAULT_MAX_MESSAGE_BYTES,
    ) -> None:
        """Answer the other members' calls of `request`.

        Args:
            name: The protocol's name, in up to 64 lowercase letters, digits, dots and dashes.
            answer: An async function that takes a request and its sender's address, and returns bytes. An exception ends
                only that request, and the first one of each type is logged as a warning.
            max_bytes: The size limit of a request.
        """
        logged_errors: set[type[Exception]] = set()

        async def handle(stream: Stream, member: Address) -> None:
            request = await receive_until_eof(stream, max_bytes)
            try:
                response = bytes(memoryview(await answer(request, member)))
            except Exception as error:
                if type(error) not in logged_errors:  # Another member must not be able to flood the log.
                    logged_errors.add(type(error))
                    _log.warning(
                        "Could not answer the request `%s`: %.200r. Its function must be async, and return bytes",
                        name,
                        error,
                    )
                raise
            await send_with_eof(stream, response)

        self.handle_streams(name, handle)

    async def request(
        self, member: Address, name: str, data: bytes, *, max_bytes: int = DEFAULT_MAX_MESSAGE_BYTES
    ) -> bytes:
        """Send a request to a member's `serve`.

        Args:
            member: The member's address.
            name: The protocol's name.
            data: The request.
            max_bytes: The size limit of the answer.

        Returns:
            The answer. It is empty if the member's function has failed.

        Raises:
            PeerUnreachable: If the member is off, lacks the protocol, stops responding, or exceeds the limit.
        """
        async with aclosing(await self.open_stream(member, name)) as stream:
            try:
                await send_with_eof(stream, data)
                return await receive_until_eof(stream, max_bytes)
            except (ValueError, trio.TooSlowError, trio.BrokenResourceError) as error:
                raise PeerUnreachable(
                    f"{self.name_of(member)} did not answer the request `{name}`: {error!r}."
                ) from None

    def handle_streams(self, name: str, handler: StreamHandler) -> None:
        """Accept the streams that other members open with `open_stream`.

        Args:
            name: The protocol's name, in up to 64 lowercase letters, digits, dots and dashes.
            handler: An async function that takes the stream and the member's address. The stream closes when it ends.
        """
        self._peer.host.handle(_stream_protocol(name), handler)

    async def open_stream(self, member: Address, name: str) -> Stream:
        """Open an encrypted stream to a member.

        Args:
            member: The member's address.
            name: The protocol's name.

        Returns:
            The stream, which you must close.

        Raises:
            PeerUnreachable: If the member is off or lacks the protocol.
        """
        if not isinstance(member, bytes):
            raise ConfigError(
                f"Invalid value for `member`: {member!r:.60}.", "Pass the 20 bytes of an address, as from `online()`."
            )
        await self._peer.request_session(member)
        try:
            return await self._peer.host.open_stream(member, _stream_protocol(name))
        except ProtocolRefusedError:
            raise PeerUnreachable(
                f"{self.name_of(member)} does not serve the protocol `{name}`.",
                "Check its name, and that the member runs the extension.",
            ) from None

    # Light devices

    def serve_devices(self, route: str, answer: "DeviceHandler") -> None:
        """Answer the requests of light devices and readers whose pass is valid.

        Args:
            route: The part of the request's target after `/device/`.
            answer: An async function that takes the pass and the request, and returns the answer or raises `DeviceRefusal`.
        """
        self._peer.extensions.device_routes[route] = answer

    async def refer_devices_to(self, members: Collection[Address]) -> None:
        """Tell devices which other members they can turn to, in place of those from the last call.

        Args:
            members: Their addresses.
        """
        addresses = {member: texts for member, texts in (await self.contract.addresses()).items() if member in members}
        self._peer.extensions.device_servers = describe_servers(addresses)

    def record_device_step(self, combined: Collection[str], clipped: Collection[str]) -> None:
        """Record for `Status.devices` whose differences a gateway has just used. This blocks, so call it in the learner.

        Args:
            combined: The digests of those devices' tickets, as in their passes.
            clipped: Those of them whose differences were clipped.
        """
        with ignore_record_errors(), closing(open_activity(self.home)) as activity:
            activity.add_step(combined, clipped, self.now)

    @property
    def revoked_tickets(self) -> frozenset[str]:
        """The digests of the tickets that the founder has revoked, as in a device's pass."""
        return self._peer.site.roster.current.revoked_tickets

    # Rounds

    @property
    def has_round_begun(self) -> bool:
        """Whether any member has an update for the current round. It may be holding that back until others have theirs."""
        return bool(ready_members(self.view, self._peer.store))

    def check_steps(self, check: Callable[[str], object]) -> None:
        """Call a function just before each step of a round takes effect, so that it can refuse the step.

        Args:
            check: Takes the step's name, as a `StepHook` does. "publish" comes before each update is written, and "mask"
                before it is masked for secure aggregation. To end the peer instead, raise `LearnerFailed`. After any other
                `SwarmError`, the peer tries the step again later.
        """
        self._peer.extensions.checks.append(check)

    def guard_work(self, guard: Callable[[Work], AbstractAsyncContextManager[object]]) -> None:
        """Run the peer's longer tasks inside a context manager, which can delay them or prepare for them.

        Args:
            guard: Returns the context manager for a task. The peer cancels a task that is no longer due, even if it waits.
        """
        self._peer.extensions.guards.append(guard)

    @property
    def models(self) -> "Models":
        """This peer's model files and its learner."""
        return self._models

    # Events and tasks

    def events(self) -> trio.MemoryReceiveChannel[Event]:
        """Subscribe to the peer's events.

        Returns:
            A channel that receives all events from now on, as that of `SwarmPeer.events` does.
        """
        return self._peer.hooks.events.subscribe()

    def emit(self, kind: str, **data: Any) -> None:
        """Send an event to all subscribers of this peer.

        Args:
            kind: The event's name.
            **data: Its details, which must be JSON-serializable.
        """
        self._peer.emit(kind, self.view.round, **data)

    async def wait_for_change(self) -> None:
        """Wait until `view` or the peer's own state has changed."""
        await self._peer.wait_for_change()

    def start_soon[*ArgsT](self, task: Callable[[*ArgsT], Awaitable[object]], *args: *ArgsT) -> None:
        """Run a task until the peer leaves this contract. An exception in it ends the peer.

        Args:
            task: An async function.
            *args: Its arguments.
        """
        assert self._nursery is not None  # Only the library's own services go without one.
        self._nursery.start_soon(task, *args)

    # The layers

    @property
    def key(self) -> Key:
        """This member's private key. Prefer `sign`, whose signatures are valid for nothing else."""
        return self._peer.site.key

    @property
    def domain(self) -> bytes:
        """The contract's EIP-712 domain separator."""
        return self._peer.domain

    @property
    def contract(self) -> Control:
        """The client of the swarm's contract, which sends transactions with this member's key."""
        return self._peer.contract

    @property
    def relay(self) -> "ConnectionAndRpcRelay | None":
        """The server on this peer's port for callers that are not members yet, or None on a custom network."""
        return None if self._peer.tls is None else self._peer.tls.relay


class Models:
    """An extension's access to a peer's model files, which are named by their 32-byte digests, and to its learner.

    Get it from `Swarm.models`.
    """

    def __init__(self, peer: "Context") -> None:
        self._peer = peer

    # Files

    def has(self, model: Digest) -> bool:
        """Look for a model, without reading it.

        Args:
            model: The model's digest.

        Returns:
            Whether it is stored.
        """
        return self._peer.content.has(model)

    def path(self, model: Digest) -> Path:
        """Find a stored model.

        Args:
            model: The model's digest.

        Returns:
            Its file, which you must not change.
        """
        return self._peer.content.path(model)

    def add(self, file: str | Path) -> None:
        """Store a copy of a file, which the other members can then fetch. This call blocks, so use a worker thread.

        Args:
            file: The model's file.
        """
        self._peer.content.put(Path(file))

    async def is_intact(self, model: Digest) -> bool:
        """Check a model against its digest.

        Args:
            model: The model's digest.

        Returns:
            Whether it is stored and undamaged.
        """
        return await self._peer.stored_models.has(model)

    async def fetch(self, model: Digest, *, size: int | None = None, prefer: Sequence[Address] = ()) -> None:
        """Ask the members once for a model, unless it is stored.

        Args:
            model: The model's digest.
            size: Its size in bytes, if that differs from the size of the swarm's models.
            prefer: The members to ask first.

        Raises:
            ContentUnavailable: If no member provides it.
            QuotaExceeded: If the disk is full.
        """
        await self._peer.stored_models.fetch(model, size=size, prefer=prefer)

    def pin(self, models: Iterable[Digest]) -> None:
        """Keep the peer from deleting some models, in place of those from the last call.

        Args:
            models: Their digests.
        """
        self._peer.files.extension_pins[self] = frozenset(models)

    def restore_initial_from(self, file: str | Path) -> None:
        """Name a copy of the initial model, from which the peer restores a lost one.

        Args:
            file: The copy, which need not exist.
        """
        self._peer.stored_models.first_model_file = Path(file)

    def require_record(self) -> None:
        """Let the peer use a merged model only once that is in the home's record of the swarm's history."""
        self._peer.record.require()

    async def weights_schema(self) -> ModelFileSchema:
        """Describe the tensors that the learner exchanges.

        Returns:
            Their names, types and shapes.
        """
        return await self._peer.models.weights_schema()

    # The learner

    @property
    def trains(self) -> bool:
        """Whether this peer has a learner."""
        return self._peer.site.trains

    @property
    def interval(self) -> int:
        """The number of batches in the current or most recent round."""
        return self._peer.interval

    @property
    def loaded(self) -> tuple[Digest, int] | None:
        """The merged model that the learner last received and its number of merges, or None before the first."""
        return self._peer.site.learner.state.loaded_model

    @property
    def holds_head(self) -> bool:
        """Whether the latest merged model has arrived."""
        return self._peer.view.head in self._peer.store.held

    @property
    def has_loaded_head(self) -> bool:
        """Whether the peer has finished loading and validating the latest merged model."""
        return self._peer.store.applied == self._peer.store.loaded == self._peer.view.head

    async def has_trained_from(self, model: Digest) -> bool:
        """Find out whether the learner holds training that no update has yet.

        Args:
            model: The digest of the model from which that training started.

        Returns:
            Whether the learner has trained any batch from it.
        """
        return bool(await self._peer.site.learner.batches_trained_from(model))

    def privacy_spent(self) -> Mapping[str, Any] | None:
        """Ask the learner for its privacy spending. This call blocks.

        Returns:
            The learner's report, or None if it has no budget.
        """
        return self._peer.site.learner.privacy_spent()

    def take_over(self, *, as_files: bool = False) -> None:
        """Declare, in `Extension.start`, that the extension decides which weights the learner trains from and ends with.

        The peer then carries nothing over from one round's model to the next: no momentum, residual, personal layers or
        training during a merge. It neither compares models nor loads the best one at the end.

        Args:
            as_files: Whether the learner takes its weights as files, although it has none before it first trains.
        """
        peer = self._peer
        peer.extensions.owns_weights = True
        peer.settings = replace(peer.settings, overlap=False, speculative=False)
        if as_files:
            peer.site.learner.weights_form = Path()

    async def load(self, file: str | Path, schema: ModelFileSchema, *, validate: bool) -> dict[str, float]:
        """Load any model into the learner, after `take_over`. Hold back the peer's training with `Swarm.guard_work`.

        Args:
            file: The model's file.
            schema: The tensors to take from it.
            validate: Whether to call the learner's `evaluate` too.

        Returns:
            The metrics by name, which are empty without `validate`.
        """
        peer = self._peer
        thread = peer.site.learner
        await take_swarm_method(thread, schema)
        with ScratchFiles(peer.content.scratch) as scratch:

            def load(learner: Learner) -> dict[str, float]:
                thread.state.on_load_started()
                thread.state.on_batches_consumed()
                require_matching_learner(thread, schema)
                try:
                    load_into_learner(thread, learner, Path(file), schema, scratch)
                    returned = learner.evaluate() if validate else None
                    if may_have_changed_weights(learner, returned):
                        load_into_learner(thread, learner, Path(file), schema, scratch)
                    require_named_result(returned, peer.manifest.metric)
                    return parse_metrics(returned, peer.manifest.metric.name, thread.warn)
                finally:
                    scratch.remove_if_closed()

            return await thread.call(load)


def _stream_protocol(name: str) -> str:
    return f"{PREFIX}/streams/{require_protocol_name(name)}"
