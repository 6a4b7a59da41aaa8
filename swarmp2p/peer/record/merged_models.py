"""The merged models as an application gets them: in a file, one by one, in the home, or at the end in the learner."""

import logging
import math
import os
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio
from multiformats import CID

from swarmp2p.common.forks import require_same_process
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.errors import ContentUnavailable, SwarmError
from swarmp2p.core.round_rules import best_model, round_of_best_model
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.ml.merge.tensors import ArrayFramework
from swarmp2p.peer.context import Context
from swarmp2p.peer.events import BestModel, MergedModel
from swarmp2p.peer.files.model_comparison import explain_worse_model
from swarmp2p.peer.files.personal_weights import PersonalLayers, find_personal_layers
from swarmp2p.peer.files.saved_models import (
    MODEL_KINDS,
    Merge,
    ModelKind,
    SavedModels,
    parse_model_kind,
    read_model,
    write_exported_model,
)
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.retention import LARGE_MODEL_BYTES
from swarmp2p.peer.state.model_files import ScratchFiles, load_into_learner

_log = logging.getLogger(__name__)

SAVE_RETRY_DELAY = 30.0
"""Seconds before a model that could not be fetched or saved is tried again."""
CHECK_INTERVAL = 3600.0
"""The longest time in seconds between two checks of the saved models, which other programs read."""


class ModelVersion(NamedTuple):
    """A model and the round that merged it, which is 0 for the initial model."""

    digest: Digest
    round: int


class MergedModels:
    """The latest and the best model of a peer's swarm. `is_over` returns whether no further model is expected."""

    def __init__(self, context: Context, is_over: Callable[[], bool]) -> None:
        self.is_over = is_over
        self.use(context)

    def use(self, context: Context) -> None:
        """Continue with the models of another swarm. Iterators continue once they are woken."""
        self._ctx = context
        self._manifest = context.manifest
        self._rule = context.rule
        self._is_saving = False
        self._files: SavedModels | None = None
        self._saved: dict[ModelKind, ModelVersion] = {}
        self._save_lock = trio.Lock()
        self._retry_at = -math.inf
        self._last_warning = ""

    def current(self, kind: ModelKind) -> ModelVersion:
        view = self._ctx.view
        contracts = self._ctx.config.contracts
        if kind == "best":
            return ModelVersion(best_model(view, contracts), round_of_best_model(view, contracts))
        return ModelVersion(view.head, view.head_round)

    def select(self, which: str | None) -> ModelVersion:
        """Return the model that a caller's argument `which` names, where None stands for the swarm's default."""
        return self.current(parse_model_kind(which, self._manifest.default_model))

    def is_trained(self, model: ModelVersion) -> bool:
        """Return whether a model was merged, in this swarm or in the one from which it started."""
        return bool(model.round or self._ctx.experiment.origin.source)

    def has_arrived(self, model: ModelVersion) -> bool:
        """Return False while the round itself is still fetching a model, so that it is not fetched twice."""
        if (
            self._ctx.site.trains and self._ctx.site.learner.weights_form is None
        ):  # `read` needs the learner's array type.
            return False
        return model.digest != self._ctx.view.head or model.digest in self._ctx.store.held

    def _number(self, model: ModelVersion) -> int:
        """Return the `round` that applications get for a model. It counts from the start of the experiment."""
        experiment = self._ctx.experiment
        if not model.round:
            for earlier in (experiment.earlier.best, experiment.earlier.initial):
                if earlier is not None and earlier.digest == model.digest:
                    return earlier.round
        return experiment.origin.earlier_rounds + model.round

    def _training_round(self, model: ModelVersion) -> int | None:
        summary = self._ctx.summarize()
        if not model.round and model.digest == summary.best.digest:  # It may precede the contract's initial model.
            return summary.best.round
        return summary.round_of_model(model.round)

    def next_change_event(self) -> trio.Event:
        return self._ctx.next_change_event()

    def cid(self, model: ModelVersion) -> CID:
        return cid(model.digest, self._manifest.size)

    def preferred_sources(self) -> list[Address]:
        """Return the members to ask first for a model."""
        return []

    async def is_stored(self, model: ModelVersion) -> bool:
        return await self._ctx.stored_models.has(model.digest)

    async def try_to_fetch(self, model: ModelVersion) -> bool:
        """Call `StoredModels.try_to_fetch`."""
        stored = self._ctx.stored_models
        return await stored.try_to_fetch(model.digest, size=self._manifest.size, prefer=self.preferred_sources())

    async def wait_for(self, kind: ModelKind, model: ModelVersion, is_over: Callable[[], bool] = lambda: True) -> bool:
        """Call `StoredModels.wait_for`. Return False if the model of this kind or the swarm changes in the meantime."""
        ctx = self._ctx
        return await ctx.stored_models.wait_for(
            model.digest,
            lambda: self._ctx is ctx and self.current(kind) == model,
            is_over=is_over,
            size=self._manifest.size,
            prefer=self.preferred_sources(),
        )

    async def wait_for_selected(self, which: str | None) -> ModelVersion:
        """Return the result of `select` once that model is stored."""
        while True:
            kind = parse_model_kind(which, self._manifest.default_model)
            model = self.current(kind)
            if await self.wait_for(kind, model):
                return model

    def explain_worse_model(self) -> str:
        """Say that the default model is clearly worse for this member than the other one, or return ""."""
        latest, best = (self.current(kind).digest for kind in MODEL_KINDS)
        return explain_worse_model(self._ctx.site.home.path, latest, best, self.select(None).digest)

    def export(self, destination: Path, model: ModelVersion) -> BestModel:
        """Write a stored model as `write_exported_model` does. This call blocks, and also works after the peer is closed."""
        content = self._ctx.content
        copy_unchanged = partial(content.export, model.digest, destination)
        personal = self._find_personal_layers(model)
        missing = () if personal is None else personal.names
        write_exported_model(content.path(model.digest), destination, self._rule, copy_unchanged, missing)
        if model == self.select(None):
            self.warn_if_default_is_worse()
        return BestModel(self.cid(model), self._number(model), destination, self._training_round(model))

    def warn_if_default_is_worse(self) -> None:
        """Log the result of `explain_worse_model`, unless it has been logged. This call blocks."""
        if (warning := self.explain_worse_model()) and warning != self._last_warning:
            self._last_warning = warning
            _log.warning("%s", warning)

    def _find_personal_layers(self, model: ModelVersion) -> PersonalLayers | None:
        site = self._ctx.site
        is_latest = model.digest == self.current("latest").digest
        return find_personal_layers(
            site.home.path, self._ctx.manifest.contract, model.digest, is_latest=is_latest, roster=site.roster.current
        )

    def read(self, framework: ArrayFramework | None, model: ModelVersion) -> MergedModel:
        """Read a stored model into memory, with this member's personal layers. This call blocks."""
        if framework is None and isinstance(form := self._ctx.site.learner.weights_form, str):
            framework = form
        weights = read_model(
            self._ctx.content.path(model.digest), self._rule, framework, self._find_personal_layers(model)
        )
        return MergedModel(self.cid(model), self._number(model), weights, self._training_round(model))

    # For `load_weights`

    async def keep_saving(self) -> None:
        """Save each new model in the home, until cancelled."""
        self._is_saving = True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_fetching_best)
            nursery.start_soon(self._keep_checking)
            while True:
                changed = self.next_change_event()
                await self.save()
                with trio.move_on_at(self._retry_at if self._retry_at > trio.current_time() else math.inf):
                    await changed.wait()

    async def _keep_fetching_best(self) -> None:
        """Fetch a best model from before this member's time, which no round needs."""
        while True:
            changed = self.next_change_event()
            if (best := self._find_unsaved_best()) is not None:
                try:
                    await self.wait_for("best", best)
                except SwarmError as error:
                    _log.info("Could not fetch the best model: %s", error)
                    await trio.sleep(SAVE_RETRY_DELAY)
                    continue
                await self.save()
            await changed.wait()

    async def _keep_checking(self) -> None:
        """Have a saved model replaced if it has decayed, even though this peer has no use for it."""
        while True:
            await trio.sleep(CHECK_INTERVAL)
            for kind, model in [*self._saved.items()]:
                if self.is_trained(model) and not await self._ctx.stored_models.has(model.digest):
                    self._saved.pop(kind, None)
                    self._ctx.notify_change()

    def _find_unsaved_best(self) -> ModelVersion | None:
        """Return the best model if it has yet to be saved. The latest one, which the round needs, comes first."""
        best = self.current("best")
        is_due = self._is_saving and self.is_trained(best) and self.has_arrived(self.current("latest"))
        return best if is_due and best != self._saved.get("best") else None

    async def save_best(self) -> None:
        """Save the best model, if it is stored or a member provides it."""
        if (best := self._find_unsaved_best()) is not None and await self.try_to_fetch(best):
            await self.save()

    async def save(self) -> None:
        """Bring the models in the home up to date with those that are stored. A failure never stops the peer."""
        if not self._find_unsaved():
            return
        async with self._save_lock:
            try:
                if unsaved := self._find_unsaved():
                    await trio.to_thread.run_sync(self._write, unsaved, self._ctx.view.merged_rounds)
            except (SwarmError, OSError) as error:
                if unsaved.items() <= self._find_unsaved().items():  # Otherwise, a newer model has replaced it.
                    _log.warning("Could not save the merged model for load_weights(): %s (retrying)", error)
                    self._retry_at = trio.current_time() + SAVE_RETRY_DELAY

    def _find_unsaved(self) -> dict[ModelKind, ModelVersion]:
        if not self._is_saving or trio.current_time() < self._retry_at:
            return {}
        models = {kind: self.current(kind) for kind in MODEL_KINDS}
        return {
            kind: model for kind, model in models.items() if model != self._saved.get(kind) and self.has_arrived(model)
        }

    def _write(self, models: dict[ModelKind, ModelVersion], merges: int) -> None:
        content = self._ctx.content
        if self._files is None:
            is_small = self._manifest.size < LARGE_MODEL_BYTES
            files = SavedModels(self._ctx.site.home.path, self._manifest.contract, self._rule, keeps_fallback=is_small)
            files.note_default(self._manifest.default_model)
            self._files = files
        for kind, model in models.items():
            if not self.is_trained(model):  # The members may have rolled back to the initial model.
                self._files.remove(kind)
            elif content.verify(model.digest):
                self._files.save(kind, model.digest, content.path(model.digest))
            else:
                continue
            if kind == "latest":
                self._files.note_merge(Merge(model.round, merges, model.digest))
            else:
                self._ctx.scored_personal_weights.link_best()
            self._saved[kind] = model


class ModelIterator[ItemT](AsyncIterator[ItemT]):
    """An async iterator over the current merged model of one kind and its successors, as the blocking `load` returns them.

    Nothing is queued, so a slow consumer gets the newest model next, and no round waits for it.
    """

    def __init__(self, models: MergedModels, kind: ModelKind, load: Callable[[ModelVersion], ItemT]) -> None:
        self._models = models
        self._kind: ModelKind = kind
        self._load = load
        self._last_yielded: Digest | None = None
        self._owner = os.getpid()

    async def __anext__(self) -> ItemT:
        require_same_process(self._owner)
        models = self._models
        while True:
            changed = models.next_change_event()
            model = models.current(self._kind)
            # After a rollback to the initial model, that one replaces the model which the members have withdrawn.
            is_new = bool(models.is_trained(model) or self._last_yielded) and model.digest != self._last_yielded
            if is_new and models.has_arrived(model):
                if not await models.wait_for(self._kind, model, models.is_over):
                    continue
                try:
                    await models.save()
                    item = await trio.to_thread.run_sync(self._load, model)
                except (ContentUnavailable, OSError, RuntimeError):
                    if model == models.current(self._kind) and await models.is_stored(model):
                        raise
                    continue  # It has been replaced by a newer model, or was found damaged, in the meantime.
                self._last_yielded = model.digest
                return item
            if models.is_over() and not is_new:
                raise StopAsyncIteration
            await changed.wait()

    async def aclose(self) -> None:
        """Do nothing. This exists for callers that close their iterators."""


async def fetch_final_model(ctx: Context, models: MergedModels) -> ModelVersion | None:
    """Return the default model if the learner needs it in place of the latest one, which it holds."""
    learner = ctx.site.learner.capabilities
    model = models.select(None)
    loads_by_itself = learner.use_personal_weights_finder is not None  # Callbacks and scripts do.
    if not ctx.site.trains or loads_by_itself or learner.manages_rounds or not models.is_trained(model):
        return None
    if model.digest == models.current("latest").digest:
        return None
    is_stored = False
    with trio.move_on_after(ctx.config.merge_timeout):
        is_stored = await models.try_to_fetch(model)
    if not is_stored:
        _log.warning("No member has provided the best model, so the learner keeps the latest one.")
        return None
    await trio.to_thread.run_sync(models.warn_if_default_is_worse)
    return model


async def load_final_model(ctx: Context, models: MergedModels, line: ModelLine) -> None:
    """Give the learner the default model, with the personal layers that go with it.

    If the members reopen the swarm, the latest model and its personal layers are loaded again before any training.
    """
    model = await fetch_final_model(ctx, models)
    if model is None or ctx.view.phase is not Phase.STOPPED:
        return
    schema = await ctx.models.weights_schema()
    thread = ctx.site.learner

    def load(learner: Learner) -> None:
        if ctx.view.phase is not Phase.STOPPED:
            return
        thread.state.final_model = model.digest
        with ScratchFiles(ctx.content.scratch) as scratch:
            load_into_learner(thread, learner, ctx.content.path(model.digest), schema, scratch)
        personal = ctx.scored_personal_weights.find_or_warn(model.digest, ctx.view.head)
        if personal is not None and thread.capabilities.load_personal_weights is not None:
            thread.capabilities.load_personal_weights(personal)

    peer_action_outcomes.record_final_model_loading_started(ctx.store)
    line.has_own_personal_weights = False
    await thread.call(load)
