"""The rules of one member's turn in a round, which a peer and a simulation both follow.

A turn has five steps:

1. **Load** the merged model into the learner.
2. **Score** it on the member's validation data.
3. **Mix** it with other weights, which gives the *start* of the next training (`MemberTurn.plan_mixing`).
4. **Train** from the start, unless the member has too few rows (`RowCheck`).
5. **Encode** the trained weights as an update (`MemberTurn.encode`).

The caller owns the learner, the files and the waiting. It states which weights it has, and this module decides what the
swarm's terms do with them. All functions block, and none knows the chain or the network.

Invariants:

* A score is that of the merged model itself, so mixing comes after scoring.
* Training begins from exactly the start. If scoring may have changed the learner, even an unmixed model is loaded again.
* A step whose input is missing is left out. A member that has just joined therefore trains from the merged model.
* A mixing step reads and writes files in batches of elements, so that it holds no copy of the model in memory.
* Weights that contain a share of the residual are encoded with `has_stepped_ahead`. Otherwise, it would count twice.

For example, a swarm with the method `auto` has merged the model z = 1.2 from its predecessor g = 1.0. This member's update
was x = 1.24, and it has trained on to y = 1.29 during the merge. It scores z, and then mixes:

| Step | Adds | Result |
|---|---|---|
| momentum | 0.25 (z - g), if the rule chooses 0.25 | 1.25 |
| drift | (z - x) / 2 | 1.23 |
| overlap | y - x | 1.28 |

The learner trains from 1.28, and its next update is encoded against z.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.auto_method.drift import correct_drift, corrects_drift
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.apply_rules import (
    LocalTrainingDeltaRebaser,
    MergedModelAdoptionRule,
    mixes_local_weights_into_merged,
)
from swarmp2p.ml.merge.chunk_layout import TensorElementReader
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.step_ahead import STEP_AHEAD_ENCODER, add_residual_share, is_usable_residual, uses_step_ahead
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

MAX_TRAINING_PROGRESS_DURING_MERGE = 0.5
"""The fraction of an interval that may be trained before the merged model is known.

With more, members that see different data drift apart.
"""


def count_overlap_batches(interval: int) -> int:
    """Return how many of the next round's batches a member may train while the current round is merged."""
    return int(interval * MAX_TRAINING_PROGRESS_DURING_MERGE)


class Overlap(NamedTuple):
    """The weights before and after the batches that a member has trained since its last update."""

    before: Path
    after: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class MixingInputs:
    """The weights that a member could mix into a merged model. It may lack any of them."""

    ancestors: Sequence[Path] = ()
    """The model's predecessors, newest first."""
    rows: int = 0
    """The sum of the members' aggregation weights, or 0 if that is unknown."""
    contributed: Path | None = None
    """The weights of this member's update from which the model was merged."""
    trained: Path | None = None
    """The weights that the learner has trained since it last loaded a model."""
    overlap: Overlap | None = None
    residual: Path | None = None
    """The part of the earlier updates that compression has dropped. The file need not exist."""


class MixingStep(NamedTuple):
    """One change on the way from a merged model to the start of the next training."""

    name: str
    source: Path
    """The weights that the step mixes in. The file must exist by the time that the step runs."""
    write: Callable[[Path, Path, Path], None]
    """A function of the merged model, the result of the earlier steps, and the file to write."""


@dataclass(frozen=True, slots=True)
class Mixing:
    """The steps that turn a merged model into the start of the next training, in order."""

    steps: Sequence[MixingStep]

    @property
    def has_stepped_ahead(self) -> bool:
        """Whether the start contains a share of the residual."""
        return any(step.name == "residual" for step in self.steps)

    def reads(self, weights: Path) -> bool:
        """Return whether a step mixes in the file `weights`."""
        return any(step.source == weights for step in self.steps)

    def load_start(
        self,
        merged: Path,
        load: Callable[[Path], None],
        new_path: Callable[[], Path],
        *,
        holds_merged: bool,
        with_momentum: Path | None = None,
    ) -> Path:
        """Run the steps, leave the learner with their result, and return its file.

        Args:
            merged: The merged model.
            load: A function that loads a file into the learner.
            new_path: A function that names each step's output. Steps write atomically, so it may repeat a name.
            holds_merged: Whether the learner has exactly the weights of `merged`, which then need no second load.
            with_momentum: The result of the step "momentum", if it was computed once for all members.
        """
        start = with_momentum or merged
        for step in self.steps:
            mixed = new_path()
            step.write(merged, start, mixed)
            start = mixed
        if start != merged or not holds_merged:
            load(start)
        return start


@dataclass(frozen=True, slots=True)
class MemberTurn:
    """The effect of a swarm's merge rule and effective apply rule on each member's turn."""

    rule: Rule
    apply_rule: MergedModelAdoptionRule

    @property
    def needs_trained_weights(self) -> bool:
        """Whether a member's own weights are mixed into the next merged model."""
        return corrects_drift(self.apply_rule, self.rule) or mixes_local_weights_into_merged(self.apply_rule)

    @property
    def needs_residual(self) -> bool:
        """Whether a share of the residual is mixed into the next merged model."""
        return uses_step_ahead(self.rule, self.apply_rule)

    def plan_mixing(
        self, inputs: MixingInputs, learner: object, schema: ModelFileSchema, *, adds_residual_first: bool = False
    ) -> Mixing:
        """Return the steps that the terms ask for, as far as a learner with the weights `schema` has their `inputs`.

        With `adds_residual_first`, the residual precedes the overlap, as in a simulation. Only the rounding differs.
        """
        momentum = self._plan_momentum(inputs)
        drift = self._plan_drift(inputs)
        own_weights = self._plan_overlap(inputs) or self._plan_apply_rule(inputs)
        residual = self._plan_residual(inputs, learner, schema)
        last_steps = [residual, own_weights] if adds_residual_first else [own_weights, residual]
        steps = [momentum, drift, *last_steps]
        return Mixing([step for step in steps if step is not None])

    def _plan_momentum(self, inputs: MixingInputs) -> MixingStep | None:
        if not (self.apply_rule.heads and inputs.ancestors):
            return None
        return MixingStep(
            "momentum",
            inputs.ancestors[0],
            lambda _, start, out: self.apply_rule.extrapolate(inputs.ancestors, start, out, rows=inputs.rows),
        )

    def _plan_drift(self, inputs: MixingInputs) -> MixingStep | None:
        own = inputs.contributed
        if own is None or not corrects_drift(self.apply_rule, self.rule):
            return None
        return MixingStep("drift", own, lambda merged, start, out: correct_drift(merged, own, start, out))

    def _plan_overlap(self, inputs: MixingInputs) -> MixingStep | None:
        if inputs.overlap is None:
            return None
        before, after = inputs.overlap
        return MixingStep(
            "overlap", after, lambda _, start, out: LocalTrainingDeltaRebaser(before).mix(after, start, out)
        )

    def _plan_apply_rule(self, inputs: MixingInputs) -> MixingStep | None:
        own = inputs.trained or inputs.contributed
        if own is None or not mixes_local_weights_into_merged(self.apply_rule):
            return None
        return MixingStep("apply rule", own, lambda _, start, out: self.apply_rule.mix(own, start, out))

    def _plan_residual(self, inputs: MixingInputs, learner: object, schema: ModelFileSchema) -> MixingStep | None:
        residual = inputs.residual
        if residual is None or not (self.needs_residual and is_usable_residual(residual, schema)):
            return None
        if LearnerCapabilities(learner).has_finished():
            return None
        return MixingStep("residual", residual, lambda _, start, out: add_residual_share(residual, start, out))

    def encode(
        self,
        weights: Path | TensorElementReader,
        base: Path,
        residual: Path | None,
        update: Path,
        next_residual: Path,
        *,
        has_trained: bool,
        has_stepped_ahead: bool,
    ) -> None:
        """Write the files `update` and `next_residual` for weights that descend from the merged model `base`.

        Plain and masked updates need no encoding. `has_stepped_ahead` is that of the last `Mixing`.
        """
        encoder = STEP_AHEAD_ENCODER if has_stepped_ahead else self.rule.wire
        will_encode_again = not has_trained or mixes_local_weights_into_merged(self.apply_rule)
        encoder.encode(weights, base, residual, update, next_residual, again=will_encode_again)

    def weigh_limited_update(self, weight: int) -> int:
        """Return the weight of an update that was scaled down. In a masked sum, the full one helps to hide the others."""
        return weight if self.rule.wire.masked else 1


class RowCheck:
    """One member's check that its updates come from enough rows (see `swarmp2p.ml.disclosure.update_rows`).

    In each turn, call `explain_before_training`, train, add batches while `needs_batch`, and call `explain_after_training`.
    An explanation says why the member must sit out, and is "" if it may continue. A weight of 0 means that it is unknown.
    """

    def __init__(self) -> None:
        self.is_weighted_by_rows: bool | None = None
        """Whether the member's weight is a number of rows even when it is 1, or None while nothing has shown that."""

    def note_count(self, report: RowReport, weight: int) -> None:
        """Remember a weight or a number of rows above 1. A weight that varies is a count, also when it is 1."""
        if max(weight, report.rows or 0) > 1:
            self.is_weighted_by_rows = True

    def explain_before_training(self, report: RowReport, weight: int) -> str:
        """Check the site's rows before the training, which could use them up."""
        self.note_count(report, weight)
        return self._explain_small_site(report, weight)

    @staticmethod
    def needs_batch(report: RowReport | None, extra_batches: int) -> bool:
        """Return whether a round that has had `extra_batches` beyond its interval must draw still more rows."""
        return report is not None and report.has_short_round and extra_batches < report.max_extra_batches

    def explain_after_training(self, report: RowReport, weight: int) -> str:
        """Check the site's rows and those that the round has drawn, for an update that would have `weight`."""
        return self._explain_small_site(report, weight) or report.explain_short_round()

    def _explain_small_site(self, report: RowReport, weight: int) -> str:
        return report.explain_small_site(weight, is_weighted_by_rows=self.is_weighted_by_rows is True)
