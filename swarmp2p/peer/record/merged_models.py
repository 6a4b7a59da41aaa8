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

from swarmp2p import timeouts
from swarmp2p.common.forks import require_same_process
from swarmp2p.control.terms.roster_facts import Release
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.errors import ContentUnavailable, SwarmError
from swarmp2p.core.round_rules import best_model, round_of_best_model
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import ArrayFramework
from swarmp2p.peer.context import Context
from swarmp2p.peer.events import BestModel, MergedModel
from swarmp2p.peer.files.model_comparison import explain_worse_model
from swarmp2p.peer.files.personal_weights import PersonalLayers, find_personal_layers
from swarmp2p.peer.files.release_files import NEWEST_RELEASE, release_path, unknown_model_error
from swarmp2p.peer.files.saved_models import (
    MODEL_KINDS,
    HeldModel,
    Merge,
    ModelKind,
    ModelRounds,
    SavedModels,
    names_release,
    parse_model_kind,
    read_model,
    write_exported_model,
)
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.record.withholding import Withholding
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.round.retention import LARGE_MODEL_BYTES
from swarmp2p.peer.state.model_files import ScratchFiles, load_into_learner

_log = logging.getLogger(__name__)

SAVE_RETRY_DELAY = 30.0
"""Seconds before a model that could not be fetched or saved is tried again."""
CHECK_INTERVAL = 3600.0
"""The longest time in seconds between two checks of the saved models, which other programs read."""
UNKNOWN_RELEASE_TIMEOUT = 10.0
"""Seconds for which a call waits for an unknown name, unless the founder says that it has no such release."""


class ModelVersion(NamedTuple):
    """A model and the round that merged it, which is 0 for the initial model."""

    digest: Digest
    round: int
    release: Release | None = None
    """The release as which the model was asked for. It may be from another swarm, and then describes the file."""


class MergedModels:
    """The latest, the best and the released models of a peer. `is_over` returns whether no further model is expected."""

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
        self._withholding = Withholding(context)
        self._is_withheld: bool | None = None
        """What the home says, or None before the first model has been saved."""
        self._handed_out: dict[str, ModelVersion] = {}

    def current(self, kind: ModelKind) -> ModelVersion:
        view = self._ctx.view
        contracts = self._ctx.config.contracts
        if kind == "best":
            return ModelVersion(best_model(view, contracts), round_of_best_model(view, contracts))
        return ModelVersion(view.head, view.head_round)

    def select(self, which: str | None) -> ModelVersion:
        """Return the model that a caller's argument `which` names, where None stands for the swarm's default."""
        if (model := self.find(which)) is not None:
            return model
        releases = self._ctx.site.roster.current.releases
        if which != NEWEST_RELEASE and which not in releases:
            raise unknown_model_error(which, releases)
        raise ContentUnavailable(
            "This member has no such release.", "Let the founder call release(), and follow it to its experiment."
        )

    def find(self, which: str | None) -> ModelVersion | None:
        """Return the result of `select`, or None if there is no such release yet."""
        if not names_release(which):
            return self.current(parse_model_kind(which, self._manifest.default_model))
        releases = self._ctx.experiment.list_releases()
        release = next((each for each in releases if which in (NEWEST_RELEASE, each.name)), None)
        return None if release is None else ModelVersion(bytes.fromhex(release.digest), release.contract_round, release)

    def require_valid_choice(self, which: str | None) -> None:
        """Validate `which`, as far as that needs no waiting. A swarm without orders never gets a release."""
        if names_release(which) and not self._ctx.experiment.follows_orders:
            raise unknown_model_error(which)

    async def wait_for_name(self, which: str | None) -> None:
        """Find out whether an unknown name is that of a release which has yet to reach this member."""
        self.require_valid_choice(which)
        if which is None or self.find(which) is not None:
            return
        with trio.move_on_after(timeouts.adapt(UNKNOWN_RELEASE_TIMEOUT)):
            if (look_up := self._ctx.experiment.look_up_release) is not None and await look_up(which):
                return
            while self.find(which) is None:
                await self.next_change_event().wait()

    async def is_withheld(self) -> bool:
        """Return whether the models of a grown experiment are not yet fit to replace the one that a service has."""
        return await self._withholding.check()

    def record_handing_out(self, which: str, model: ModelVersion) -> None:
        """Let a founder release a model that its application is testing, although the rounds go on."""
        ctx = self._ctx
        if model.release is None and ctx.experiment.follows_orders and ctx.store.me in ctx.manifest.founders:
            self._handed_out[which] = model
            ctx.files.handed_out[which] = model.digest

    async def find_held(self, which: str | CID | None) -> HeldModel | None:
        """Return the stored model that `which` names, or None if it is not among this swarm's recent ones."""
        ctx = self._ctx
        if which is None or which in (*MODEL_KINDS, "head"):
            model = await self.wait_for_selected(None if which is None else str(which))
        else:
            recent = (*map(self.current, MODEL_KINDS), *self._handed_out.values())
            named = (each for each in recent if str(self.cid(each)) == str(which))
            if (found := next(named, None)) is None or not await self.is_stored(found):
                return None
            model = found
        if not self.is_trained(model) or self._ctx is not ctx:
            return None
        path = await trio.to_thread.run_sync(ctx.content.path, model.digest)
        return HeldModel(path, model.digest, self._describe_rounds(model))

    def is_trained(self, model: ModelVersion) -> bool:
        """Return whether a model was merged, in this swarm or in the one from which it started."""
        return bool(model.round or model.release or self._ctx.experiment.origin.source)

    def has_arrived(self, model: ModelVersion) -> bool:
        """Return False while the round itself is still fetching a model, so that it is not fetched twice."""
        if (
            self._ctx.site.trains and self._ctx.site.learner.weights_form is None
        ):  # `read` needs the learner's array type.
            return False
        if model.release is not None:  # After this, the home has it for a restart too.
            return release_path(self._ctx.site.home.path, model.release.digest).exists()
        return model.digest != self._ctx.view.head or model.digest in self._ctx.store.held

    def _number(self, model: ModelVersion) -> int:
        """Return the `round` that applications get for a model. It counts from the start of the experiment."""
        experiment = self._ctx.experiment
        if model.release is not None:
            return model.release.round
        if not model.round:
            for earlier in (experiment.earlier.best, experiment.earlier.initial):
                if earlier is not None and earlier.digest == model.digest:
                    return earlier.round
        return experiment.origin.earlier_rounds + model.round

    def _training_round(self, model: ModelVersion) -> int | None:
        if model.release is not None:
            return model.release.training_round or None
        summary = self._ctx.summarize()
        if not model.round and model.digest == summary.best.digest:  # It may precede the contract's initial model.
            return summary.best.round
        return summary.round_of_model(model.round)

    def _describe_rounds(self, model: ModelVersion) -> ModelRounds:
        return ModelRounds(model.round, self._number(model), self._training_round(model) or 0)

    def _size_of(self, model: ModelVersion) -> int:
        return self._manifest.size if model.release is None else model.release.size

    def _rule_of(self, model: ModelVersion) -> Rule:
        return self._rule if model.release is None else rule_from_id(model.release.rule)

    def next_change_event(self) -> trio.Event:
        return self._ctx.next_change_event()

    def cid(self, model: ModelVersion) -> CID:
        return cid(model.digest, self._size_of(model))

    def preferred_sources(self) -> list[Address]:
        """Return the members to ask first for a model."""
        return []

    async def is_stored(self, model: ModelVersion) -> bool:
        return await self._ctx.stored_models.has(model.digest)

    async def try_to_fetch(self, model: ModelVersion) -> bool:
        """Call `StoredModels.try_to_fetch`."""
        stored = self._ctx.stored_models
        return await stored.try_to_fetch(model.digest, size=self._manifest.size, prefer=self.preferred_sources())

    async def wait_for(
        self, which: str | None, model: ModelVersion, is_over: Callable[[], bool] = lambda: True
    ) -> bool:
        """Call `StoredModels.wait_for`. Return False if `which` names another model, or the swarm changes, before that."""
        ctx = self._ctx
        return await ctx.stored_models.wait_for(
            model.digest,
            lambda: self._ctx is ctx and self.find(which) == model,
            is_over=is_over,
            size=self._size_of(model),
            prefer=self.preferred_sources(),
        )

    async def wait_for_selected(self, which: str | None) -> ModelVersion:
        """Return the result of `select` once that model is stored."""
        await self.wait_for_name(which)
        while True:
            model = self.select(which)
            if await self.wait_for(which, model):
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
        write_exported_model(content.path(model.digest), destination, self._rule_of(model), copy_unchanged, missing)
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
        contract = self._ctx.manifest.contract if model.release is None else model.release.contract
        is_latest = is_latest and model.release is None
        return find_personal_layers(
            site.home.path, contract, model.digest, is_latest=is_latest, roster=site.roster.current
        )

    def read(self, framework: ArrayFramework | None, model: ModelVersion) -> MergedModel:
        """Read a stored model into memory, with this member's personal layers. This call blocks."""
        if framework is None and isinstance(form := self._ctx.site.learner.weights_form, str):
            framework = form
        weights = read_model(
            self._ctx.content.path(model.digest), self._rule_of(model), framework, self._find_personal_layers(model)
        )
        name = None if model.release is None else model.release.name
        return MergedModel(self.cid(model), self._number(model), weights, self._training_round(model), name)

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
        is_withheld = await self.is_withheld()
        is_outdated = self._is_withheld not in (None, is_withheld)
        if not (self._find_unsaved() or is_outdated):
            return
        async with self._save_lock:
            try:
                if (unsaved := self._find_unsaved()) or is_outdated:
                    merges = self._ctx.view.merged_rounds
                    await trio.to_thread.run_sync(partial(self._write, unsaved, merges, is_withheld=is_withheld))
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

    def _write(self, models: dict[ModelKind, ModelVersion], merges: int, *, is_withheld: bool) -> None:
        content = self._ctx.content
        if self._files is None:
            is_small = self._manifest.size < LARGE_MODEL_BYTES
            files = SavedModels(self._ctx.site.home.path, self._manifest.contract, self._rule, keeps_fallback=is_small)
            files.note_default(self._manifest.default_model)
            self._files = files
        if is_withheld and not self._is_withheld:
            self._files.note_withheld(is_withheld=True)
        for kind, model in models.items():
            if not self.is_trained(model):  # The members may have rolled back to the initial model.
                self._files.remove(kind)
            elif content.verify(model.digest):
                self._files.save(kind, model.digest, content.path(model.digest), self._describe_rounds(model))
            else:
                continue
            if kind == "latest":
                self._files.note_merge(Merge(model.round, merges, model.digest))
            else:
                self._ctx.scored_personal_weights.link_best()
            self._saved[kind] = model
        if not is_withheld and self._is_withheld is not False:
            self._files.note_withheld(is_withheld=False)
        self._is_withheld = is_withheld


class ModelIterator[ItemT](AsyncIterator[ItemT]):
    """An async iterator over the model that `which` names and its successors, as the blocking `load` returns them.

    Nothing is queued, so a slow consumer gets the newest model next, and no round waits for it. None means the latest
    model, but like "best", it leaves out those that are withheld.
    """

    def __init__(self, models: MergedModels, which: str | None, load: Callable[[ModelVersion], ItemT]) -> None:
        models.require_valid_choice(which)
        self._models = models
        self._which = which or "latest"
        self._skips_withheld = which in (None, "best")
        self._is_one_release = names_release(which) and which != NEWEST_RELEASE
        self._load = load
        self._last_yielded: tuple[Digest, Release | None] | None = None
        self._owner = os.getpid()

    async def __anext__(self) -> ItemT:
        require_same_process(self._owner)
        models = self._models
        if self._is_one_release:
            if self._last_yielded is not None:
                raise StopAsyncIteration
            await models.wait_for_name(self._which)
            models.select(self._which)
        while True:
            changed = models.next_change_event()
            is_withheld = self._skips_withheld and await models.is_withheld()
            if is_withheld or (model := models.find(self._which)) is None:
                if models.is_over():
                    raise StopAsyncIteration
                await changed.wait()
                continue
            identity = model.digest, model.release
            # After a rollback to the initial model, that one replaces the model which the members have withdrawn.
            is_new = bool(models.is_trained(model) or self._last_yielded) and identity != self._last_yielded
            if is_new and models.has_arrived(model):
                if not await models.wait_for(self._which, model, models.is_over):
                    continue
                models.record_handing_out(self._which, model)
                try:
                    await models.save()
                    item = await trio.to_thread.run_sync(self._load, model)
                except (ContentUnavailable, OSError, RuntimeError):
                    if model == models.find(self._which) and await models.is_stored(model):
                        raise
                    continue  # It has been replaced by a newer model, or was found damaged, in the meantime.
                self._last_yielded = identity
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
