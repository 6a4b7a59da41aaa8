"""Newton's method for fitting a Cox model, with one step per swarm round.

The first round finds the columns' means and standard deviations. Until the fit ends, the coefficients refer to columns
that are standardized with them.
"""

import logging
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.disclosure.sums import Patients
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.statistics.survival.concentration import (
    WITHHELD_SUMS_HINT,
    cox_singles_out_rows,
    warn_of_withheld_sums,
)
from swarmp2p.statistics.survival.cox_model import CoxModel
from swarmp2p.statistics.survival.fixed_point_sums import (
    COUNT_FIXED_POINT_FORMAT,
    WIDE_RANGE_FIXED_POINT_FORMAT,
    FixedPointFormat,
    FloatArray,
    withheld_sums,
)
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData, Strata, SurvivalAnalysisSampleSizes
from swarmp2p.statistics.survival.learner import (
    AnalysisProgress,
    FederatedStatisticalAnalysis,
    NamedArrays,
    TensorShapesAndFormats,
)
from swarmp2p.statistics.survival.newton_step import (
    CONVERGENCE_TOLERANCE,
    SINGULARITY_TOLERANCE,
    LogLikelihoodWithDerivatives,
    find_column_scales,
    find_independent_columns,
    shorten_step,
)
from swarmp2p.statistics.survival.partial_likelihood import (
    RiskSets,
    cumulative_hazard,
    single_site_cox_likelihood,
    sum_risk_weighted_covariates,
    sum_risk_weighted_outer_products,
    symmetric_from_triangle,
)

MAX_FIT_ROUNDS = 40
"""The number of rounds with all sites after which a fit is abandoned."""
RISK_SET_SUM_FIXED_POINT_FORMAT = FixedPointFormat(7, 7)
"""The fixed-point format of the risk sums per time, which ranges from 1e-21 to 6e20."""
MIN_RISK_SET_HAZARD_SUM = 2.0**-40
"""The smallest usable total risk of a risk set. Below it, the sums have fewer than nine significant digits."""
PERFECT_SEPARATION_HINT = (
    "Check whether the covariate perfectly predicts the event, as a group with no events does. Drop it, combine "
    "rare categories, or log-transform extreme values. To keep all columns, pass penalty=1 at every site."
)

_log = logging.getLogger(__name__)


class NewtonCoxAnalysis(FederatedStatisticalAnalysis[CoxModel]):
    """The Newton iteration that the pooled and the stratified Cox analysis share."""

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each per-site statistic that both the pooled and the stratified
        Cox regression use.

        `moments` holds the sums of the covariates and of their squares. `overflows` counts the sites whose other sums
        were too large to encode, or would have singled out rows.
        """
        return {
            "moments": ((2, len(self.plan.names)), WIDE_RANGE_FIXED_POINT_FORMAT),
            "overflows": ((), COUNT_FIXED_POINT_FORMAT),
        }

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the arrays that the Cox regression's Newton iteration carries between rounds.

        `best` holds the coefficients from which the last step was taken, and `log` holds their log-likelihood.
        """
        vectors = dict.fromkeys(("centre", "scale", "coefficients", "best"), (len(self.plan.names),))
        return {"cohort": (), "log": (), **vectors}

    def step_sums(
        self,
        cases: SiteTimeToEventData,
        x: FloatArray,
        state: NamedArrays,
        min_count: int = MIN_CLASS_SIZE_TO_DISCLOSE,
        patients: Patients = None,
        strata: Strata = (),
    ) -> NamedArrays:
        """Compute one site's sums for the Newton step at `state`, from its design matrix `x`.

        The sums do not include `counts` and `moments`, which are all that the first round needs. They are withheld if
        they would concentrate on fewer than `min_count` rows, and the fit then shortens its step.
        """
        if state["step"] == 1:
            return {}
        with np.errstate(all="ignore"):
            z, coefficients = (x - state["centre"]) / state["scale"], state["coefficients"]
            parts = [
                self._sum_derivatives(own, z[rows], coefficients) for rows, own in strata or [(slice(None), cases)]
            ]
            sums = {name: np.asarray(sum(part[name] for part in parts)) for name in parts[0]}
            if cox_singles_out_rows(
                cases, z @ coefficients, min_count, pooled=bool(self.plan.times), patients=patients, strata=strata
            ):
                warn_of_withheld_sums(min_count)
            elif all(self.layout[name][1].can_represent(values) for name, values in sums.items()):
                return sums
        return {name: withheld_sums(values.shape) for name, values in sums.items()} | {"overflows": np.ones(())}

    @abstractmethod
    def _sum_derivatives(self, cases: SiteTimeToEventData, z: FloatArray, coefficients: FloatArray) -> NamedArrays:
        """Compute one site's share of the likelihood and its derivatives, from the standardized covariates `z`."""

    @abstractmethod
    def _likelihood(self, state: NamedArrays, sums: NamedArrays) -> LogLikelihoodWithDerivatives | None:
        """Compute the Cox partial likelihood from all sites' summed statistics, or return `None` if the relative risks
        span too wide a range to encode.
        """

    @abstractmethod
    def _baseline_hazard(self, sums: NamedArrays) -> FloatArray:
        """Return the Cox model's cumulative baseline hazard at the time points on which the sites agreed."""

    def advance(
        self, state: NamedArrays, sums: NamedArrays, counted: SurvivalAnalysisSampleSizes, cohort: int
    ) -> AnalysisProgress[CoxModel]:
        """Take one Newton step, shorten the last step if it overshot, or return the converged model."""
        if not counted.events:
            return AnalysisProgress(
                ConfigError(
                    "Cannot fit the Cox model, because no subject had an event.",
                    "Check the `event` values, and that `times` covers the follow-up period.",
                )
            )
        if state["step"] == 1 or state["cohort"] != cohort:  # Likelihoods of different cohorts cannot be compared.
            return self._request_next_round(self._standardized_state(sums["moments"] / counted.cases, cohort), None)
        is_first, current, best = state["step"] == 2, state["coefficients"], state["best"]
        likelihood = None if sums["overflows"] else self._likelihood(state, sums)
        # As in R, the penalty applies to columns that are scaled by their sample deviation.
        ridge = self.plan.penalty * counted.cases / max(1, counted.cases - 1)
        if likelihood is not None and ridge:
            likelihood = likelihood.with_ridge_penalty(current, ridge)
        if likelihood is None or (not is_first and likelihood.is_worse_than(float(state["log"]))):
            reduced_step = shorten_step(current - best, overflowed=likelihood is None)
            return self._request_next_round({**state, "coefficients": best + reduced_step}, reduced_step)
        # An aliased column's coefficient never leaves 0. A column that becomes dependent later has a diverging one.
        kept = find_independent_columns(likelihood.information, counted.events) | (current != 0)
        if not kept.any():
            return AnalysisProgress(_collinearity_error([*self.plan.names]))
        block, names = np.ix_(kept, kept), np.array(self.plan.names)
        if undetermined := names[kept][_unidentifiable_columns(likelihood.information[block], counted.events)].tolist():
            if is_first:
                return AnalysisProgress(_collinearity_error(undetermined))
            if (
                likelihood.gradient @ (current - best) < -CONVERGENCE_TOLERANCE
            ):  # Far past the maximum, the log-likelihood falls linearly.
                return self._request_next_round({**state, "coefficients": (current + best) / 2}, current - best)
            return AnalysisProgress(
                ConfigError(
                    f"The Cox model's coefficient for {', '.join(undetermined)} diverges to infinity.",
                    PERFECT_SEPARATION_HINT,
                )
            )
        step = np.zeros(len(current))
        step[kept] = np.linalg.solve(likelihood.information[block], likelihood.gradient[kept])
        if np.abs(step).max() > CONVERGENCE_TOLERANCE:
            return self._request_next_round(
                {**state, "coefficients": current + step, "best": current, "log": np.array(likelihood.log)}, step
            )
        scale, plan = state["scale"], self.plan
        covariance = np.full_like(likelihood.information, np.nan)
        covariance[block] = np.linalg.inv(likelihood.information[block])
        if not kept.all():
            _log.warning(
                "Dropped columns from the Cox model that are constant or collinear with earlier columns: %s.",
                ", ".join(names[~kept]),
            )
        model = CoxModel(
            **asdict(counted),
            columns=plan.names,
            coefficients=np.where(kept, (current + step) / scale, np.nan),
            covariance=covariance / np.outer(scale, scale),
            log_likelihood=likelihood.log + ridge * float(current @ current) / 2,
            ties=plan.ties,
            stratified=not plan.times,
            means=state["centre"],
            times=np.array(plan.times),
            baseline_hazard=self._baseline_hazard(sums),
            penalty=plan.penalty,
        )
        return AnalysisProgress(model)

    def _standardized_state(self, moments: FloatArray, cohort: int) -> NamedArrays:
        """Return the Newton iteration's state after the first round, with the means and scales that standardize the
        covariates.

        Any scale close to the standard deviation is good enough.
        """
        mean, square = moments
        return {
            **self.initial_state,
            "cohort": np.array(cohort),
            "centre": mean,
            "scale": find_column_scales(mean, square),
        }

    def _request_next_round(self, state: NamedArrays, step: FloatArray | None) -> AnalysisProgress[CoxModel]:
        rounds = round(float(state["step"]))
        problem = f"The Cox model has not converged after {rounds} round{'s' * (rounds != 1)} with all sites"
        if step is not None:
            problem += f" (the coefficient for {self.plan.names[np.abs(step).argmax()]} changes the most)"
        if rounds >= MAX_FIT_ROUNDS:
            return AnalysisProgress(ConfigError(f"{problem}. {WITHHELD_SUMS_HINT}", PERFECT_SEPARATION_HINT))
        hint = f"Increase `max_rounds`. Most fits need fewer than 10 rounds, and the limit is {MAX_FIT_ROUNDS}."
        next_round: NDArray[Any] = np.array(rounds + 1)
        return AnalysisProgress(SwarmError(f"{problem}.", hint), {**state, "step": next_round})


def _unidentifiable_columns(information: FloatArray, events: int) -> NDArray[np.bool_]:
    """Return which coefficients the data do not determine, or determine only in a linear combination."""
    diagonal = np.diag(information)
    undetermined: NDArray[np.bool_] = diagonal <= SINGULARITY_TOLERANCE * events
    if not undetermined.any():
        values, vectors = np.linalg.eigh(information / np.sqrt(np.outer(diagonal, diagonal)))
        undetermined = np.asarray((np.abs(vectors[:, values <= SINGULARITY_TOLERANCE]) > 1e-3).any(axis=1))
    return undetermined


def _collinearity_error(names: list[str]) -> ConfigError:
    if len(names) == 1:
        return ConfigError(
            f"Column {names[0]} is constant within the Cox model's risk sets, so its coefficient cannot be estimated.",
            "Drop the column.",
        )
    return ConfigError(
        f"The columns {', '.join(names)} are constant or collinear within the Cox model's risk sets.",
        "Drop the redundant columns, such as one indicator column of each categorical variable.",
    )


class PooledCoxAnalysis(NewtonCoxAnalysis):
    """A Cox regression in which each risk set (the subjects still under observation at an event's time) spans all sites."""

    NAME = "Cox"

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each statistic that a site discloses, including those per time
        point.

        `events` holds the event counts. `leaving` and, for Efron's method, `tied` hold the sums that `RiskSets` takes,
        followed by the rows of r z z', where r is a subject's relative risk and z its covariate vector.
        """
        columns, times = len(self.plan.names), len(self.plan.times)
        by_time = ("leaving", "tied") if self.plan.ties == "efron" else ("leaving",)
        sums = dict.fromkeys(by_time, (((columns + 1) * (columns + 2) // 2, times), RISK_SET_SUM_FIXED_POINT_FORMAT))
        return {
            **super().sum_layout(),
            "events": ((times,), COUNT_FIXED_POINT_FORMAT),
            "of_events": ((columns,), WIDE_RANGE_FIXED_POINT_FORMAT),
            **sums,
        }

    def _sum_derivatives(self, cases: SiteTimeToEventData, z: FloatArray, coefficients: FloatArray) -> NamedArrays:
        risk = np.exp(z @ coefficients)
        sums = {"events": cases.sum_by_time(cases.event), "of_events": z[cases.event].sum(axis=0)}
        tied = {"tied": risk * cases.event} if self.plan.ties == "efron" else {}
        for name, risk_weights in ({"leaving": risk} | tied).items():
            sums[name] = np.vstack(
                [
                    sum_risk_weighted_covariates(cases, z, risk_weights),
                    sum_risk_weighted_outer_products(cases, z, risk_weights),
                ]
            )
        return sums

    def _likelihood(self, state: NamedArrays, sums: NamedArrays) -> LogLikelihoodWithDerivatives | None:
        return self.weighted_likelihood(state, sums, None)

    def weighted_likelihood(
        self, state: NamedArrays, sums: NamedArrays, time_weights: FloatArray | None
    ) -> LogLikelihoodWithDerivatives | None:
        """Return the likelihood with derivatives that are weighted by time. `of_events` must be weighted alike."""
        columns, leaving, tied = len(self.plan.names), sums["leaving"], sums.get("tied")
        first_order, second_order = slice(columns + 1), slice(columns + 1, None)
        with np.errstate(divide="ignore", invalid="ignore"):
            risk_sets = RiskSets(
                sums["events"], leaving[first_order], None if tied is None else tied[first_order], time_weights
            )
        if risk_sets.risks.min() < MIN_RISK_SET_HAZARD_SUM:
            return None
        squares = leaving[second_order] @ risk_sets.hazard - (
            0 if tied is None else tied[second_order] @ risk_sets.tie_correction
        )
        event_covariates = sums["of_events"]
        return risk_sets.likelihood(
            float(event_covariates @ state["coefficients"]), event_covariates, symmetric_from_triangle(squares, columns)
        )

    def _baseline_hazard(self, sums: NamedArrays) -> FloatArray:
        return cumulative_hazard(sums["events"], sums["leaving"][0])


class StratifiedCoxAnalysis(NewtonCoxAnalysis):
    """A Cox analysis with risk sets within each site, whose likelihood is the product of the sites' likelihoods."""

    NAME = "stratified Cox"

    def sum_layout(self) -> TensorShapesAndFormats:
        columns = len(self.plan.names)
        shapes = {"log": (), "gradient": (columns,), "information": (columns, columns)}
        return {
            **super().sum_layout(),
            **{name: (shape, WIDE_RANGE_FIXED_POINT_FORMAT) for name, shape in shapes.items()},
        }

    def _sum_derivatives(self, cases: SiteTimeToEventData, z: FloatArray, coefficients: FloatArray) -> NamedArrays:
        likelihood = single_site_cox_likelihood(cases, z, coefficients, efron=self.plan.ties == "efron")
        return {"log": np.array(likelihood.log), "gradient": likelihood.gradient, "information": likelihood.information}

    def _likelihood(self, state: NamedArrays, sums: NamedArrays) -> LogLikelihoodWithDerivatives:
        return LogLikelihoodWithDerivatives(float(sums["log"]), sums["gradient"], sums["information"])

    def _baseline_hazard(self, sums: NamedArrays) -> FloatArray:
        return np.zeros(0)
