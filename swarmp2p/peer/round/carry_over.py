"""What a member carries across the stop of a swarm, so that further rounds give the same models as a run without it."""

import logging
from pathlib import Path

from swarmp2p.core.errors import QuotaExceeded
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import Digest
from swarmp2p.ml.auto_method.drift import corrects_drift
from swarmp2p.ml.merge.apply_rules import blend_model_files, mixes_local_weights_into_merged
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.mean_rules import FedAvgM
from swarmp2p.ml.merge.tensors import load_model_as_arrays_or_file
from swarmp2p.peer.context import Context
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.state.model_files import ScratchFiles, require_matching_learner, save_learner_weights

_log = logging.getLogger(__name__)


class CarryOver:
    """The weights that a member trained for the final model, and the momentum of `fedavgm`. Both are safe to lose."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._kept = {*ctx.site.home.path.glob("trained-*.safetensors")}
        self._has_added_momentum = False

    def _path(self, model: Digest) -> Path:
        return self._ctx.site.home.path / f"trained-{model.hex()}.safetensors"

    async def needs_trained_weights(self, model: Digest) -> bool:
        """Return whether a round after `model` would start from a mix of it and the learner's present weights."""
        ctx = self._ctx
        state = ctx.site.learner.state
        if not state.has_trained_weights or not ctx.site.roster.current.entries or ctx.rule.wire.masked:
            return False  # Unmasked weights are never stored.
        rule = await ctx.apply_rule()
        if corrects_drift(rule, ctx.rule):
            return model == ctx.view.head and [state.update_base] == await ctx.models.ancestors(ctx.view.head_round, 1)
        return mixes_local_weights_into_merged(rule)

    def keep_trained_weights(self, learner: Learner, model: Digest, schema: ModelFileSchema) -> None:
        """Store the learner's weights before `model` replaces them. Call this in the learner's thread."""
        self.discard()
        try:
            save_learner_weights(learner, self._path(model), schema, flush=True)
            self._kept = {self._path(model)}
        except (QuotaExceeded, OSError) as error:
            _log.info("Could not keep this member's last weights for further rounds: %s", error)

    def find_trained_weights(self, model: Digest) -> Path | None:
        """Return the weights that were kept for `model`, and delete any for an earlier one."""
        if self._path(model) in self._kept:
            return self._path(model)
        self.discard()
        return None

    def discard(self) -> None:
        while self._kept:
            self._kept.pop().unlink(missing_ok=True)

    async def add_server_momentum(self, base: Digest) -> None:
        """Move the trained weights by the momentum that the first merge of an experiment's next part would lack.

        The rule takes the initial model h for its own predecessor. Adding momentum (h - g) / rate to every update gives
        the result that it would have with the real predecessor g.
        """
        ctx = self._ctx
        rule = ctx.rule
        if (
            not isinstance(rule, FedAvgM)
            or base != ctx.config.genesis
            or not (earlier := ctx.experiment.models_before_genesis)
        ):
            return
        schema = await ctx.models.weights_schema()
        share = rule.number("momentum") / rule.number("rate")

        def add(learner: Learner) -> None:
            if self._has_added_momentum or not ctx.content.has(earlier[0]):
                return
            with ScratchFiles(ctx.content.scratch) as scratch:
                form = require_matching_learner(ctx.site.learner, schema)
                save_learner_weights(learner, own := scratch.new_path(), schema)
                models = own, own, ctx.content.path(base), ctx.content.path(earlier[0])
                untrained = non_trainable_tensor_names(schema) if rule.TRAINED_ONLY else ()
                moved = scratch.new_path()
                blend_model_files(moved, lambda _, x, h, g: x + (h - g) * share, *models, unmixed=untrained)
                learner.set_weights(load_model_as_arrays_or_file(form, moved, schema, scratch.new_path))
            self._has_added_momentum = True

        await ctx.site.learner.call(add)
