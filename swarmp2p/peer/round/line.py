"""The state that a member derives from the current line of models, and the one place where that state ends.

A *line* is a sequence of models of which each was trained from the one before. It ends when the head moves back, or when
an experiment starts from any other model than its latest. The home records how far this member has followed the line,
so it also notices an end that happened in its absence.

A restart or a handover does not end a line. `CarryOver` keeps what makes the next models those of a run without one.
"""

import logging
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Self

import trio

from swarmp2p.common.damaged_files import keep_spare_copy, spare_copy_of, verify_or_restore
from swarmp2p.common.files import link_or_copy
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import QuotaExceeded, SwarmError
from swarmp2p.core.local_state_updates import has_head_moved_back
from swarmp2p.core.round_rules import best_model
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.apply_rules import blend_model_files
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.mean_rules import FedAvgM
from swarmp2p.ml.update_guard import UpdateGuard
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.personal_weights import PersonalWeightsFile
from swarmp2p.peer.files.release_files import NEWEST_RELEASE
from swarmp2p.peer.files.saved_models import find_served_models
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.round.best_score import BestScore
from swarmp2p.peer.round.residual import CompressionResidualStore
from swarmp2p.peer.state.model_files import (
    ScratchFiles,
    load_into_learner,
    require_matching_learner,
    save_learner_weights,
)
from swarmp2p.peer.status.score_warnings import ScoreMonitor
from swarmp2p.peer.training.turn import MemberTurn

_log = logging.getLogger(__name__)

LINE_FILE = "line.json"
MAX_TRACED_MERGES = 100
"""The number of missed merges that are searched for a rollback. Older state is not worth the requests, and is dropped."""


@dataclass(frozen=True, slots=True)
class LinePosition:
    """The fields of the view at which a member last loaded a model. The digests are hexadecimal."""

    salt: str = ""
    head: str = ""
    head_round: int = 0
    merged_rounds: int = 0
    ballot: int = 0

    @classmethod
    def of(cls, view: View) -> Self:
        return cls(view.salt.hex(), view.head.hex(), view.head_round, view.merged_rounds, view.ballot)

    @classmethod
    def load(cls, home: Path) -> Self | None:
        """Return the home's position, if it has one. A damaged file gives a position on no line."""
        try:
            fields = read_saved_command_state(home / LINE_FILE)
            return cls(**fields) if fields else None
        except (SwarmError, OSError, TypeError):
            return cls()

    def has_moved_back(self, view: View) -> bool:
        return self.salt == view.salt.hex() and has_head_moved_back(view, self.head_round, self.merged_rounds)


def _rebuild_position(ctx: Context) -> LinePosition:
    """Replace a damaged position by what the saved models show. Without any, the result is on no line."""
    _log.warning("%s is damaged, and is written again", ctx.site.home.path / LINE_FILE)
    with suppress(SwarmError, OSError):
        if (saved := find_served_models(ctx.site.home.path, "latest")) is not None:
            if saved.swarm.contract == ctx.manifest.contract:
                return LinePosition(ctx.view.salt.hex())  # The swarm's whole line is then searched for a rollback.
            return LinePosition(head=saved.paths[0].name.rpartition("-")[2])
    return LinePosition()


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


class LineState:
    """The peer's own state of one line. The learner holds the rest."""

    def __init__(self, ctx: Context) -> None:
        self.residual = CompressionResidualStore(ctx.site.home.path)
        self.carried = CarryOver(ctx)
        self.best_score = BestScore(ctx.manifest.metric)
        self.monitor = ScoreMonitor(ctx.manifest.metric)
        self.monitor.peak = ctx.experiment.good_model
        self.monitor.has_collapsed = ctx.experiment.good_model is not None
        self.guard = UpdateGuard()

    def keep_spare_copies(self) -> None:
        """Copy the files that only this member has, because they may rest for months before more rounds. This blocks."""
        for path in (self.residual.path, *self.carried.files):
            keep_spare_copy(path)


class ModelLine:
    """The holder of the current line's `state`, which it replaces when the line ends."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._position = LinePosition.load(ctx.site.home.path)
        if self._position == LinePosition():
            self._position = _rebuild_position(ctx)
        self.state = LineState(ctx)
        self.personal_weights = PersonalWeightsFile(ctx.site.home.path, ctx.manifest.contract, ctx.site.roster.current)
        """The personal layers. When a line ends, they return to those of the new head, if this member still has them."""
        self.has_own_personal_weights = not ctx.site.trains
        """Whether the learner holds the layers from which training continues, and not a new model's or the best one's."""
        if (
            use_finder := ctx.site.learner.capabilities.use_personal_weights_finder
        ) and not ctx.extensions.owns_weights:
            use_finder(self._find_personal_weights)

    def _find_personal_weights(self, which: str) -> Path | None:
        view = self._ctx.view
        model = best_model(view, self._ctx.config.contracts) if which == "best" else view.head
        for release in self._ctx.experiment.list_releases():
            if which in (NEWEST_RELEASE, release.name):
                model = bytes.fromhex(release.digest)
                break
        return self._ctx.scored_personal_weights.find_or_warn(model, view.head)

    async def restore_personal_weights(self) -> None:
        """Give the learner the personal layers from which training continues. Call this before loading a model."""
        learner = self._ctx.site.learner
        if not self.has_own_personal_weights and learner.capabilities.load_personal_weights is not None:
            await learner.call(lambda _: self.personal_weights.restore_latest(learner.capabilities))
        self.has_own_personal_weights = True

    async def follow(self) -> None:
        """Advance to the head, and end the line unless the head continues it. Call this before loading a model."""
        ctx = self._ctx
        view = ctx.view
        position = LinePosition.of(view)
        if position == self._position or not ctx.site.trains:  # Without its learner, a member cannot reset everything.
            return
        has_ended = not await self._is_continued_by(view)
        if has_ended:
            peer_action_outcomes.record_model_loading_started(ctx.store)
            await self.end()
        try:
            await ctx.run_in_thread(
                partial(save_command_state, ctx.site.home.path / LINE_FILE, asdict(position), flush=has_ended)
            )
        except (SwarmError, OSError) as error:  # An older position causes at most a needless reset.
            _log.info("Could not record the latest model in %s: %s", LINE_FILE, error)
        self._position = position

    async def _is_continued_by(self, view: View) -> bool:
        ctx = self._ctx
        last = self._position
        if last is None:
            return not ctx.site.learner.has_earlier_training
        if last.salt != view.salt.hex():
            # A member may follow a handover before it has loaded the last model.
            if last.head not in (model.hex() for model in (ctx.config.genesis, *ctx.experiment.models_before_genesis)):
                return False
            last = LinePosition(view.salt.hex(), last.head)
        if last.has_moved_back(view):
            return False
        if last.ballot == view.ballot:  # Only a vote discards models.
            return True
        merges = view.merged_rounds - last.merged_rounds
        if merges > MAX_TRACED_MERGES:
            return False
        # The count includes discarded merges, so the line is unbroken only if all of them are ancestors of the head.
        round_ = view.head_round
        for _ in range(merges):
            if round_ <= last.head_round:
                return False
            round_ = (await ctx.contract.result(round_)).parent_round
        return round_ == last.head_round

    async def end(self) -> None:
        """Discard everything that the peer and its learner have derived from the models so far."""
        ctx = self._ctx
        _log.info("Training continues from another model than before, so this member resets its training state")

        def discard(_: object) -> None:
            self.state.residual.discard()
            self.state.carried.discard()
            self.state = LineState(ctx)
            if ctx.store.update is None:
                ctx.site.home.journal.forget_update()
            ctx.site.learner.reset_training_state()
            if (scored := ctx.scored_personal_weights.find(ctx.view.head)) is not None:
                self.personal_weights.return_to(scored, ctx.site.learner.capabilities)

        async with ctx.files.own_update_lock:  # An update that is being published is about to replace the residual.
            pass
        await ctx.site.learner.call(discard)  # It waits for training whose caller was cancelled.
