"""What a member carries across a restart or a handover, so that the next models are those of a run without it."""

import logging
import time
from pathlib import Path

from swarmp2p.common.files import fsync_file, link_or_copy
from swarmp2p.core.errors import QuotaExceeded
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
    """The weights of a member's last updates, and the momentum of `fedavgm`. Both are safe to lose.

    The weights are hard links, so keeping them writes no data. `trained-from-BASE` was trained from the model BASE, and
    may not be on the disk yet. `trained-MODEL` has led to the last model of a swarm that has stopped, and is flushed.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._kept = {*ctx.site.home.path.glob("trained-*.safetensors")}
        self._has_added_momentum = False

    def _path_from(self, base: Digest) -> Path:
        return self._ctx.site.home.path / f"trained-from-{base.hex()}.safetensors"

    def _path_to(self, model: Digest) -> Path:
        return self._ctx.site.home.path / f"trained-{model.hex()}.safetensors"

    async def needs_trained_weights(self) -> bool:
        """Return whether a round starts from a mix of the merged model and the weights that this member trained for it."""
        ctx = self._ctx
        if not ctx.site.roster.current.entries or ctx.rule.wire.masked:  # Unmasked weights are never stored.
            return False
        rule = await ctx.apply_rule()
        return corrects_drift(rule, ctx.rule) or mixes_local_weights_into_merged(rule)

    def keep_trained_weights(self, base: Digest, weights: Path | None) -> None:
        """Keep the `weights` of the update from `base`, or with None, forget any earlier ones. This call blocks."""
        path = self._path_from(base)
        self._remove({path})
        if weights is None:
            return
        try:
            link_or_copy(weights, path)
            self._kept.add(path)
        except (QuotaExceeded, OSError) as error:
            _log.info("Could not keep this member's last weights for a restart: %s", error)

    async def find_trained_weights(self, model: Digest) -> Path | None:
        """Return the weights that this member trained for `model`, and delete those that no later load can need."""
        if not self._kept:
            return None
        head = self._ctx.view.head
        parent = await self._find_parent_of_head()
        candidates = [self._path_to(head), self._path_from(parent)] if model == head else [self._path_from(head)]
        # If `model` is not final yet, the head may be loaded again.
        self._remove(self._kept - {self._path_to(head), self._path_from(parent), self._path_from(head)})
        return next((path for path in candidates if path in self._kept and self._is_intact(path)), None)

    def _is_intact(self, path: Path) -> bool:
        """Return False for a file that was not flushed before the machine's last start, which may follow a power cut."""
        try:
            is_from_this_boot = 0 <= time.time() - path.stat().st_mtime <= time.monotonic()
        except OSError:
            return False
        return is_from_this_boot or not path.name.startswith("trained-from-")

    async def flush(self) -> None:
        """Write the weights that have led to a stopped swarm's last model to the disk, because it may continue much later."""
        head = self._ctx.view.head
        path = await self.find_trained_weights(head)
        if path is None or path == self._path_to(head):
            return
        try:
            await self._ctx.run_in_thread(lambda: fsync_file(path))
            link_or_copy(path, self._path_to(head), flush=True)
            self._kept.add(self._path_to(head))
        except (QuotaExceeded, OSError) as error:
            _log.info("Could not keep this member's last weights for further rounds: %s", error)

    async def _find_parent_of_head(self) -> Digest:
        ctx = self._ctx
        (parent,) = await ctx.models.ancestors(ctx.view.head_round, 1, ctx.experiment.models_before_genesis)
        return b"" if parent == ctx.view.head else parent  # An untrained model counts as its own parent.

    def discard(self) -> None:
        self._remove({*self._kept})

    def _remove(self, paths: set[Path]) -> None:
        self._kept -= paths
        for path in paths:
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
