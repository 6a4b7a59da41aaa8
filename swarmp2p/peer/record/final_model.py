"""The last step of a stopped swarm, which leaves its default model in the learner."""

import logging

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.types import Phase
from swarmp2p.peer.context import Context
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.record.merged_models import MergedModels, ModelVersion
from swarmp2p.peer.round.line import ModelLine
from swarmp2p.peer.state.model_files import ScratchFiles, load_into_learner

_log = logging.getLogger(__name__)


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
