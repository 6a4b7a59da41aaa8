"""The owner of a peer's stored models. It verifies them, fetches the missing ones, and lets callers wait for them.

A model counts as stored only if its file is complete and matches its digest. A damaged file loses its bad chunks, and is
then as missing as one that has never arrived. Callers differ only in how long they can wait:

| Method | Returns | Used by |
|---|---|---|
| `has` | At once, without the network | Decisions that depend on what is here |
| `fetch` | After one pass over the members | The round's actions, which the main loop retries |
| `try_to_fetch` | Once some member has answered | Steps that can do without the model |
| `wait_for` | When the model is stored | Applications |

Any number of calls may ask for the same model at once, and each chunk is still downloaded only once.
`swarmp2p.peer.round.retention` decides when a model is deleted.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.common.retries import Backoff
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.errors import ContentUnavailable, NobodyAnswers, SwarmError
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.dataplane.content.exchange import Fetcher
from swarmp2p.dataplane.content.exchange.delta import DeltaEncodingBaseFile
from swarmp2p.dataplane.content.interface import StoreWithOptionalMethods
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.peer.state.peer_state import ObservablePeer

_log = logging.getLogger(__name__)

INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 0.25, 30.0
"""The first and the longest delay in seconds between two attempts. A new connection ends a delay early."""
SOURCE_TIMEOUT = 15.0
"""Seconds from a model's first failed download for which a caller that cannot wait indefinitely expects a source."""
MAX_REMEMBERED_FAILURES = 16


class StoredModels:
    """The models in a peer's content store, by digest. Its methods belong to the trio thread.

    Where a method takes `size` and `prefer`, they are the file's size if it differs from that of the swarm's models, and
    the members to ask first.
    """

    def __init__(self, peer: ObservablePeer, rule: Rule, content: StoreWithOptionalMethods, fetcher: Fetcher) -> None:
        self._peer = peer
        self._rule = rule
        self._content = content
        self._fetcher = fetcher
        self._missing_since: dict[Digest, float] = {}
        """The time of each model's first failed download. Callers share it, so that their timeouts do not add up."""
        self._arriving = Counter[Digest]()
        self._has_arrived = trio.Event()
        self.first_model_file: Path | None = None
        """A copy of the founder's first model outside the content store, from which the genesis can be restored."""

    async def has(self, model: Digest) -> bool:
        """Return whether a model is stored and intact."""
        restores = model == self._peer.config.genesis and self.first_model_file is not None
        if not restores and not self._content.has(model):
            return False
        if await trio.to_thread.run_sync(self._content.verify, model):
            return True
        if restores and await trio.to_thread.run_sync(self._restore_genesis):
            return True
        self.notice_losses()
        return False

    def _restore_genesis(self) -> bool:
        assert self.first_model_file is not None
        with suppress(SwarmError, OSError), initial_model_file(self._rule, self.first_model_file) as genesis:
            self._content.put(genesis)  # A file that was altered gets another digest, and is collected later.
        return self._content.has(self._peer.config.genesis)

    def notice_losses(self) -> None:
        """Make the round fetch the models that the store has found damaged, whoever was reading them."""
        view, store = self._peer.view, self._peer.store
        for model in {view.head, view.best} & store.held:
            if not self._content.has(model):
                peer_action_outcomes.record_model_lost(store, model)
                self._peer.notify_change()

    async def fetch(
        self,
        model: Digest,
        *,
        size: int | None = None,
        prefer: Sequence[Address] = (),
        delta_base: DeltaEncodingBaseFile | None = None,
    ) -> None:
        """Ask the members once for a model, unless it is stored. See `Fetcher.fetch_file` for `delta_base` and errors."""
        with self.receiving(model):
            if not await self.has(model):
                try:
                    await self._fetcher.fetch_file(
                        model, size or self._peer.config.size, prefer=prefer, delta_base=delta_base
                    )
                except ContentUnavailable:
                    self._record_failure(model)
                    raise
        self._missing_since.pop(model, None)

    @contextmanager
    def receiving(self, model: Digest) -> Iterator[None]:
        """Mark a block that may write a model's files, so that a deletion waits for it."""
        self._arriving[model] += 1
        try:
            yield
        finally:
            self._arriving -= Counter([model])
            self._has_arrived.set()
            self._has_arrived = trio.Event()

    async def wait_until_received(self, models: Collection[Digest]) -> None:
        """Wait until no block that is `receiving` one of these models runs."""
        while not self._arriving.keys().isdisjoint(models):
            await self._has_arrived.wait()

    async def try_to_fetch(self, model: Digest, *, size: int | None = None, prefer: Sequence[Address] = ()) -> bool:
        """Return whether a model is stored, after asking the members. A peer that has just started waits for one."""
        backoff = Backoff(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY)
        while True:
            asked = self._peer.reachable_members()
            try:
                await self.fetch(model, size=size, prefer=prefer)
                return True
            except SwarmError as error:
                if not isinstance(error, NobodyAnswers) or not self._seconds_left(model):
                    _log.info("Could not fetch the model %s: %s", model.hex(), error)
                    return False
            await self._pause(min(backoff.next_delay(), self._seconds_left(model)), asked)

    async def try_to_complete(self, model: Digest) -> bool:
        """Call `try_to_fetch` only for a model of which this peer has a part, as it does of a damaged one."""
        if await self.has(model):
            return True
        return self._content.leaf_list(model) is not None and await self.try_to_fetch(model)

    async def wait_for(
        self,
        model: Digest,
        is_wanted: Callable[[], bool] = lambda: True,
        *,
        is_over: Callable[[], bool] = lambda: True,
        size: int | None = None,
        prefer: Sequence[Address] = (),
    ) -> bool:
        """Fetch a model until it is stored. Return False if `is_wanted` becomes false first.

        Raises:
            ContentUnavailable: If the swarm has stopped, so that its members may be gone, the caller's work `is_over`
                too, and no member has provided the model within `SOURCE_TIMEOUT`.
            QuotaExceeded: If the disk is full.
        """

        def is_hopeless() -> bool:
            return self._peer.view.phase is Phase.STOPPED and is_over() and not self._seconds_left(model)

        def has_news() -> bool:
            return not is_wanted() or self._content.has(model) or is_hopeless()

        backoff = Backoff(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY)
        while is_wanted():
            asked = self._peer.reachable_members()
            try:
                await self.fetch(model, size=size, prefer=prefer)
                return True
            except ContentUnavailable as error:
                if is_hopeless() and is_wanted():
                    raise ContentUnavailable(
                        f"The swarm has stopped, and no member has provided a model that this one lacks. {error.args[0]}",
                        "Start a member that has the model, and try again.",
                    ) from error
                _log.info("Waiting for the model %s: %s", model.hex(), error)
            delay = backoff.next_delay()
            await self._pause(min(delay, self._seconds_left(model) or delay), asked, has_news)
        return False

    def _record_failure(self, model: Digest) -> None:
        self._missing_since.setdefault(model, trio.current_time())
        if len(self._missing_since) > MAX_REMEMBERED_FAILURES:
            del self._missing_since[next(iter(self._missing_since))]

    def _seconds_left(self, model: Digest) -> float:
        now = trio.current_time()
        return max(0.0, self._missing_since.get(model, now) + timeouts.adapt(SOURCE_TIMEOUT) - now)

    async def _pause(
        self, seconds: float, asked: frozenset[Address], has_news: Callable[[], bool] = lambda: False
    ) -> None:
        """Sleep for `seconds`, or until a member that was not `asked` is reachable or the caller `has_news`."""
        with trio.move_on_after(seconds):
            while self._peer.reachable_members() <= asked and not has_news():
                await self._peer.wait_for_change()
