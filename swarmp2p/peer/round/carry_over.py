"""What a member carries across a restart or a handover, so that the next models are those of a run without it."""

import logging
from functools import partial
from pathlib import Path

import trio

from swarmp2p.common.damaged_files import spare_copy_of, verify_or_restore
from swarmp2p.common.files import link_or_copy
from swarmp2p.core.errors import QuotaExceeded
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.apply_rules import blend_model_files
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.mean_rules import FedAvgM
from swarmp2p.peer.context import Context
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.state.model_files import (
    ScratchFiles,
    load_into_learner,
    require_matching_learner,
    save_learner_weights,
)
from swarmp2p.peer.training.turn import MemberTurn

_log = logging.getLogger(__name__)


def _is_intact(path: Path) -> bool:
    try:
        return f"-{hash_file(path).digest.hex()}." in path.name
    except OSError:
        return False


class CarryOver:
    """The weights of a member's last updates, and the momentum of `fedavgm`. Both are safe to lose.

    The weights are hard links named `trained-from-BASE-DIGEST`, so keeping them writes no data. They are not flushed, and
    are therefore verified after a restart. A stored home may instead have `trained-MODEL`, the weights that led to a model.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._kept = {*ctx.site.home.path.glob("trained-*.safetensors")}
        self._unverified = {path for path in self._kept if path.name.startswith("trained-from-")}
        self._has_added_momentum = False

    def _find(self, *prefixes: str) -> set[Path]:
        return {path for path in {*self._kept} if path.name.startswith(prefixes)}

    async def needs_trained_weights(self) -> bool:
        """Return whether a round starts from a mix of the merged model and the weights that this member trained for it."""
        ctx = self._ctx
        if not ctx.site.roster.current.entries or ctx.rule.wire.masked:  # Unmasked weights are never stored.
            return False
        return MemberTurn(ctx.rule, await ctx.apply_rule()).needs_trained_weights

    def keep_trained_weights(self, base: Digest, weights: Path, digest: Digest) -> None:
        """Keep the `weights` of the update from the model `base`, which have the given digest. This call blocks."""
        self.forget_trained_weights(base)
        path = self._ctx.site.home.path / f"trained-from-{base.hex()}-{digest.hex()}.safetensors"
        try:
            link_or_copy(weights, path)
            self._kept.add(path)
        except (QuotaExceeded, OSError) as error:
            _log.info("Could not keep this member's last weights for a restart: %s", error)

    def forget_trained_weights(self, base: Digest) -> None:
        self._remove(self._find(f"trained-from-{base.hex()}-"))

    async def find_trained_weights(self, model: Digest) -> Path | None:
        """Return the weights that this member trained for `model`, and delete those that no later load can need."""
        if not self._kept:
            return None
        head = self._ctx.view.head
        parent = await self._find_parent_of_head()
        for_head = self._find(f"trained-from-{parent.hex()}-", f"trained-{head.hex()}.")
        from_head = self._find(f"trained-from-{head.hex()}-")
        self._remove(self._kept - for_head - from_head)  # If `model` is not final yet, the head may be loaded again.
        path = min(for_head if model == head else from_head, default=None)
        if path is not None and path in self._unverified:
            if not await self._ctx.run_in_thread(partial(verify_or_restore, path, _is_intact)):
                _log.warning("%s is damaged, so the next round starts from the merged model alone", path)
                self._remove({path})
                return None
            self._unverified.discard(path)
        return path

    async def _find_parent_of_head(self) -> Digest:
        ctx = self._ctx
        (parent,) = await ctx.models.ancestors(ctx.view.head_round, 1, ctx.experiment.models_before_genesis)
        return b"" if parent == ctx.view.head else parent  # An untrained model counts as its own parent.

    @property
    def files(self) -> list[Path]:
        return [*self._kept]

    def discard(self) -> None:
        self._remove({*self._kept})

    def _remove(self, paths: set[Path]) -> None:
        self._kept -= paths
        for path in paths:
            spare_copy_of(path).unlink(missing_ok=True)
            path.unlink(missing_ok=True)

    async def add_server_momentum(self, base: Digest) -> None:
        """Move the trained weights by the momentum that the first merge after a handover would lack.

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
        with trio.move_on_after(ctx.config.merge_timeout):
            await ctx.stored_models.try_to_complete(earlier[0])
        schema = await ctx.models.weights_schema()
        share = rule.number("momentum") / rule.number("rate")

        def add(learner: Learner) -> None:
            if self._has_added_momentum or not ctx.content.has(earlier[0]):
                return
            with ScratchFiles(ctx.content.scratch) as scratch:
                require_matching_learner(ctx.site.learner, schema)
                save_learner_weights(learner, own := scratch.new_path(), schema)
                models = own, own, ctx.content.path(base), ctx.content.path(earlier[0])
                untrained = non_trainable_tensor_names(schema) if rule.TRAINED_ONLY else ()
                moved = scratch.new_path()
                blend_model_files(moved, lambda _, x, h, g: x + (h - g) * share, *models, unmixed=untrained)
                load_into_learner(ctx.site.learner, learner, moved, schema, scratch)
            self._has_added_momentum = True

        await ctx.site.learner.call(add)
