"""The base learner for analyses that need only sums from the sites, in one round or several.

The merged model holds the complete state: the agreed plan, the state for which the sums were computed, and the sums. As
a result, a restarted member can resume, a result depends on one round's sums alone, and anyone with the last model can
read it.
"""

import json
import logging
import zlib
from abc import ABC, abstractmethod
from collections.abc import Mapping
from copy import copy
from dataclasses import asdict, dataclass, replace
from math import prod
from numbers import Integral
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from swarmp2p.adapters.tensor_selection import require_matching_shapes
from swarmp2p.core.errors import ConfigError, SchemaMismatch, SwarmError
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.ml.merge.mean_kernels import MAX_MERGE_INPUTS
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, read_weights
from swarmp2p.statistics.survival.fixed_point_sums import (
    CHECKSUM_FIXED_POINT_FORMAT,
    COUNT_FIXED_POINT_FORMAT,
    WIDE_RANGE_FIXED_POINT_FORMAT,
    FixedPointFormat,
    FloatArray,
    IntArray,
    UnrecoverableSumsError,
    compute_fixed_point_tensors_checksum,
    empty_site_counting_sketch,
    make_site_counting_sketch,
    require_all_sites_participated,
    require_valid_sum_checksum,
    site_counting_sketch_nonzero_mask,
)
from swarmp2p.statistics.survival.follow_up_data import SurvivalAnalysisSampleSizes
from swarmp2p.statistics.survival.state_record import ForgedStateError, StateRecord, open_project_record

NamedArrays: TypeAlias = Mapping[str, FloatArray]
TensorShapesAndFormats: TypeAlias = Mapping[str, tuple[tuple[int, ...], FixedPointFormat]]
"""The shape and the fixed-point format of each tensor, by name."""
WeightsOrPath: TypeAlias = Mapping[str, Any] | str | Path

TENSOR_FORMAT_VERSION, PENALIZED_COX_FORMAT_VERSION = 1, 2
"""The versions of the tensor format.

Only a plan with a penalty uses version 2, which adds that key.
"""
ANALYSIS_STATE_TENSOR_PREFIX = "state."
"""The name prefix of the state tensors, which all sites fill with the same values."""
MAX_MODEL_UPDATE_BYTES = 2**30
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class SharedAnalysisSettings:
    """The settings of a survival analysis on which all sites must agree."""

    analysis: str
    sites: int
    names: tuple[str, ...]
    """The names of the groups (Kaplan-Meier) or of the columns (Cox)."""
    times: tuple[float, ...] = ()
    ties: str = ""
    penalty: float = 0.0

    def __post_init__(self) -> None:
        if not (isinstance(self.sites, Integral) and 1 <= self.sites <= MAX_MERGE_INPUTS):
            raise ConfigError(
                f"Invalid value for `sites`: {self.sites!r:.60}.",
                f"Pass the number of sites that contribute data, from 1 to {MAX_MERGE_INPUTS}.",
            )
        object.__setattr__(self, "sites", int(self.sites))

    def to_tensors(self) -> dict[str, Any]:
        """Encode these survival analysis settings as integer tensors, which averaging across sites leaves unchanged.

        The settings' JSON text is padded, so that a member with different settings still has the same tensor shapes and
        can be told what differs.
        """
        fields = asdict(replace(self, times=())) | {
            "version": PENALIZED_COX_FORMAT_VERSION if self.penalty else TENSOR_FORMAT_VERSION
        }
        if not self.penalty:
            del fields["penalty"]
        text = json.dumps(fields).encode()
        tensors = {"plan": np.frombuffer(text + b" " * (-len(text) % 1024), np.uint8)}
        return tensors | ({"times": np.array(self.times, np.float64).view(np.int64)} if self.times else {})

    @classmethod
    def from_weights(cls, weights: Mapping[str, Any]) -> "SharedAnalysisSettings":
        """Decode the survival analysis settings stored in a model's tensors, or raise `SchemaMismatch` if it has none
        that this release can read.
        """
        try:
            fields = parse_untrusted_json(np.asarray(weights["plan"]).tobytes())
            version = fields.pop("version")
        except (KeyError, ValueError):
            raise SchemaMismatch(
                "This model does not contain a survival analysis.",
                "Pass a model produced by KaplanMeierLearner, CoxLearner or StratifiedCoxLearner.",
            ) from None
        if version not in (TENSOR_FORMAT_VERSION, PENALIZED_COX_FORMAT_VERSION):
            raise SchemaMismatch(
                f"This survival analysis model has the unsupported format version {version}.",
                "Install the version of swarmp2p that the swarm's members use.",
            )
        times = np.array(weights.get("times", ()), np.int64).view(np.float64)
        return cls(**fields | {"names": (*fields["names"],), "times": (*times.tolist(),)})

    def require_same(self, swarm_plan: "SharedAnalysisSettings") -> None:
        """Raise a `SchemaMismatch` that names the first survival analysis setting in which the swarm's settings
        (`swarm_plan`) differ from these.
        """
        for key, swarm_value in asdict(swarm_plan).items():
            if (local_value := getattr(self, key)) != swarm_value:
                if key == "times":
                    pairs = zip(local_value, swarm_value, strict=False)
                    local_value, swarm_value = next(
                        (pair for pair in pairs if pair[0] != pair[1]), (local_value, swarm_value)
                    )
                raise SchemaMismatch(
                    f"The survival analysis setting `{key}` is {swarm_value!r:.300} in the swarm, but "
                    f"{local_value!r:.300} at this site.",
                    "Create the learner with the same settings at every site.",
                )


@dataclass(frozen=True, slots=True)
class AnalysisProgress[ResultT]:
    """The progress of a multi-round survival analysis as decoded from a merged model: its result, or the state from
    which the next round continues.
    """

    outcome: ResultT | SwarmError
    """The result, or the error that explains why there is none."""
    state: NamedArrays | None = None
    """The state for which the next sums must be computed, or `None` if the analysis has ended."""
    merged_state: NamedArrays | None = None
    """The state in the merged model on which this progress relies, and which a site must therefore check."""

    def result(self) -> ResultT:
        """Return the survival analysis's result, or raise the error that explains why there is none."""
        if isinstance(self.outcome, SwarmError):
            raise copy(self.outcome)
        return self.outcome


class FederatedStatisticalAnalysis[ResultT](ABC):
    """A statistical analysis that is computed from aggregate statistics summed over all sites, without access to any
    subject's record.

    Raises:
        ConfigError: If a site's tensors for one round would exceed `MAX_MODEL_UPDATE_BYTES`.
    """

    def __init__(self, plan: SharedAnalysisSettings) -> None:
        self.plan = plan
        self.layout: TensorShapesAndFormats = {"counts": ((4,), COUNT_FIXED_POINT_FORMAT), **self.sum_layout()}
        self.initial_state: NamedArrays = {"step": np.ones(())} | {
            name: np.zeros(shape) for name, shape in self.state_shapes().items()
        }
        size = sum(4 * len(digits) * prod(shape) for shape, digits in self.layout.values())
        if size > MAX_MODEL_UPDATE_BYTES:
            raise ConfigError(
                f"With {len(plan.times)} time points, each model update would be {size / 2**30:.1f} GiB, which "
                f"exceeds the size limit.",
                "Use fewer time points, such as months instead of days, or fewer columns or groups.",
            )

    @abstractmethod
    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each aggregate statistic that a site discloses, apart from its
        subject and event counts (`counts`).
        """

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the arrays that an iterative analysis carries between rounds. They start as zeros,
        except that `step` starts as 1.
        """
        return {}

    @abstractmethod
    def advance(
        self, state: NamedArrays, sums: NamedArrays, counted: SurvivalAnalysisSampleSizes, cohort: int
    ) -> AnalysisProgress[ResultT]:
        """Compute the analysis's result or its next iteration state from `sums`, the totals of the statistics that all
        sites computed for `state`.

        `cohort` is a fingerprint that stays the same as long as the sites' subjects do.
        """

    def encode_update(self, state: NamedArrays, sums: NamedArrays, markers: IntArray) -> dict[str, Any]:
        """Encode the tensors that a site submits in a round: the iteration `state`, its aggregate statistics (`sums`)
        and the `markers` that show its participation.

        Missing entries are zero.
        """
        tensors = {"marks": markers}
        for name, initial in self.initial_state.items():
            tensors[ANALYSIS_STATE_TENSOR_PREFIX + name] = WIDE_RANGE_FIXED_POINT_FORMAT.encode(
                state.get(name, np.zeros_like(initial))
            )
        for name, (shape, digits) in self.layout.items():
            tensors[name] = digits.encode(sums[name]) if name in sums else np.zeros((len(digits), *shape), np.int32)
        return {
            **self.plan.to_tensors(),
            **tensors,
            "check": CHECKSUM_FIXED_POINT_FORMAT.encode(compute_fixed_point_tensors_checksum(tensors.values())),
        }

    def decode_model(self, weights: Mapping[str, Any]) -> AnalysisProgress[ResultT]:
        """Decode all sites' summed statistics from a merged model, and take the analysis's next step if the sums are
        complete and exact.

        Raises:
            ConfigError: If the swarm's merge rule is not a mean.
        """
        sites, state_tensors = (
            self.plan.sites,
            {name: weights[ANALYSIS_STATE_TENSOR_PREFIX + name] for name in self.initial_state},
        )
        if not (state_tensors["step"].any() or weights["marks"].any()):
            return AnalysisProgress(
                SwarmError(
                    "The survival analysis has no result yet, because no round has been aggregated.",
                    "Read the result after the swarm has stopped.",
                ),
                self.initial_state,
            )
        try:
            require_all_sites_participated(weights["marks"], sites)
            require_valid_sum_checksum(
                [*state_tensors.values(), *(weights[name] for name in ("marks", *self.layout))], weights["check"], sites
            )
        except UnrecoverableSumsError as problem:
            state = {name: WIDE_RANGE_FIXED_POINT_FORMAT.decode_sum(mean, 1) for name, mean in state_tensors.items()}
            return AnalysisProgress(problem, state, state)
        sums = {name: digits.decode_sum(weights[name], sites) for name, (_, digits) in self.layout.items()}
        # The state is averaged, because members' machines may differ in the last bits of their results.
        state = {
            name: WIDE_RANGE_FIXED_POINT_FORMAT.decode_sum(merged, sites) / sites
            for name, merged in state_tensors.items()
        }
        counted = SurvivalAnalysisSampleSizes(sites, *map(int, sums["counts"]))
        cohort = zlib.crc32(site_counting_sketch_nonzero_mask(weights["marks"]).tobytes())
        return replace(self.advance(state, sums, counted, cohort), merged_state=state)


def load_weights(model: WeightsOrPath) -> Mapping[str, Any]:
    """Return `model` if it is a mapping of weights, and otherwise read the weights from that path.

    Raises:
        ConfigError: If the file does not exist.
    """
    if not isinstance(model, str | Path):
        return model
    if not Path(model).is_file():
        raise ConfigError(f"Model file not found: {model}.", "Pass the path of the swarm's final model.")
    return read_weights(Path(model))


class SummaryStatisticsLearner[ResultT](ABC):
    """A base learner that submits this site's aggregate statistics in each round, until the survival analysis has a
    result.

    A round to which some site did not contribute is repeated.

    Args:
        analysis: The analysis to compute from all sites' summed statistics.
        cases: One row of numbers per local subject. Their hash determines the markers that show this site's
            participation in a round.
        **names: The `columns` or `classes` of the model, as in `WeightsWithMetadata`.
    """

    weight = 1
    """The merge weight, which is 1 for every member because the sums already include its number of cases."""
    shares_statistics = True
    """The sums must arrive unchanged, however large they are."""

    def __init__(self, analysis: FederatedStatisticalAnalysis[ResultT], cases: FloatArray, **names: Any) -> None:
        self._cases, self._description = cases, names
        self._reset(analysis)

    def _reset(self, analysis: FederatedStatisticalAnalysis[ResultT]) -> None:
        self._analysis, self._markers = analysis, make_site_counting_sketch(self._cases, analysis.plan.sites)
        initial_weights = analysis.encode_update({}, {}, empty_site_counting_sketch(analysis.plan.sites))
        self._weights: Mapping[str, Any] = initial_weights
        self._progress = analysis.decode_model(initial_weights)
        self._pending_state: NamedArrays | None = None
        """The state for which the sums have yet to be computed."""
        self._last_warning = ""
        self._record: StateRecord | None = None
        self._sees_every_model = False

    @abstractmethod
    def _compute_sums(self, state: NamedArrays) -> NamedArrays:
        """Compute the aggregate statistics of this site's subjects that the analysis needs at its iteration state
        `state`.
        """

    @property
    def finished(self) -> bool:
        """Whether the analysis has ended, either with a result or with a permanent failure."""
        return self._progress.state is None

    def result(self) -> ResultT:
        """Return the survival analysis's result for all sites' subjects, according to the last merged model.

        Raises:
            SwarmError: If there is no result. The message explains why.
        """
        return self._progress.result()

    def alone(self) -> ResultT:
        """Run the survival analysis on this site's subjects only, without sending anything, and return its result.

        Raises:
            SwarmError: If there is no result. The message explains why.
        """
        local_learner = copy(self)
        local_learner._reset(type(self._analysis)(replace(self._analysis.plan, sites=1)))
        local_learner._record = StateRecord()
        while not local_learner.finished:
            local_learner._load_model(local_learner.get_weights())
        return local_learner.result()

    def train(self, interval: int) -> None:  # noqa: B027
        """Do nothing, because `get_weights` computes this site's aggregate statistics on demand."""

    def evaluate(self) -> None:  # noqa: B027
        """Report no metric, so that the swarm's best model is its last one."""

    def get_weights(self) -> dict[str, Any]:
        """Return this site's aggregate statistics, encoded as the tensors that it submits in place of model weights.

        Before the first `set_weights` they are zeros, so that a swarm's initial model reveals nothing about the
        subjects. After the analysis has ended, this returns the merged model.
        """
        if self._pending_state is not None:
            self._weights = self._analysis.encode_update(
                self._pending_state, self._compute_sums(self._pending_state), self._markers
            )
            self._pending_state = None
        return WeightsWithMetadata(self._weights, **self._description)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load a merged model, which holds all sites' averaged statistics, and take the survival analysis's next step.

        Args:
            weights: The merged tensors by name.

        Raises:
            SchemaMismatch: If the model has different analysis settings.
            ConfigError: If the swarm's merge rule is not a mean.
            SwarmError: If the model's state does not follow from the previous totals.
        """
        self._load_model(weights)
        outcome = self._progress.outcome
        must_repeat = isinstance(outcome, UnrecoverableSumsError)
        warning = str(outcome) if must_repeat or (self.finished and isinstance(outcome, SwarmError)) else ""
        if warning and warning != self._last_warning:
            _log.warning(
                "%s: %s",
                "Repeating this round of the survival analysis"
                if must_repeat
                else "The survival analysis ended without a result",
                warning,
            )
        self._last_warning = warning

    def _decode_and_check(self, weights: Mapping[str, Any]) -> AnalysisProgress[ResultT]:
        analysis, plan = self._analysis, self._analysis.plan
        progress = analysis.decode_model(weights)
        if not analysis.state_shapes():
            return progress
        if self._record is None:
            stored = open_project_record(plan.sites)
            self._record, self._sees_every_model = stored or StateRecord(), stored is not None
        record, merged = self._record, progress.merged_state
        if self._sees_every_model and progress.state is not None and record.is_initial_model(weights):
            progress = analysis.decode_model(analysis.encode_update({}, {}, empty_site_counting_sketch(plan.sites)))
        elif merged is not None and progress.state is not None:
            if self._sees_every_model or (not record.is_empty and self._is_included(weights)):
                try:
                    record.require_derived(plan.analysis, merged, analysis.initial_state)
                except ForgedStateError as error:
                    if isinstance(progress.outcome, UnrecoverableSumsError):  # Coarse masks also garble the state.
                        raise ForgedStateError(f"{progress.outcome} {error.args[0]}", error.hint) from None
                    raise
            else:  # This learner may never have seen the totals from which the state follows.
                record.add(plan.analysis, merged)
        if progress.state is not None and progress.state is not merged:
            record.add(plan.analysis, progress.state)
        return progress

    def _is_included(self, weights: Mapping[str, Any]) -> bool:
        own = site_counting_sketch_nonzero_mask(self._markers)
        return bool(site_counting_sketch_nonzero_mask(weights["marks"])[own].all())

    def _load_model(self, weights: Mapping[str, Any]) -> None:
        self._analysis.plan.require_same(SharedAnalysisSettings.from_weights(weights))
        require_matching_shapes(self._weights, weights)
        self._progress = self._decode_and_check(weights)
        self._pending_state = self._progress.state
        if isinstance(self._progress.outcome, UnrecoverableSumsError) and np.array_equal(
            weights["marks"], self._markers
        ):
            # A dry run of a training script has only one member, which needs no warning.
            sites = self._analysis.plan.sites
            hint = (
                f"To analyze only this site's data, call learner.alone(). To test a project's training script "
                f"with all sites, run: swarmp2p simulate --members {sites}"
            )
            self._progress = AnalysisProgress(
                SwarmError(f"The survival analysis needs {sites} sites, but only this site participated.", hint),
                self._pending_state,
            )
        if not self.finished:
            return
        self._weights = {name: np.array(weights[name]) for name in self._weights}
        if not self._is_included(weights):
            problem = "The survival analysis finished without this site's data, or the site's data has changed since."
            self._progress = AnalysisProgress(
                SwarmError(problem, "Create a new swarm to repeat the analysis with the current data.")
            )
