"""Kaplan-Meier curves, log-rank tests and a Cox model for the columns of a data dictionary."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

import numpy as np
from scipy import special

from swarmp2p.common.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.metrics import Z_SCORE_95_PERCENT_CONFIDENCE
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses import count_bounds, design
from swarmp2p.statistics.analyses.analysis import Analysis, AnalysisPlan, SiteData
from swarmp2p.statistics.analyses.outcome import category_names, find_column, outcome_column, positive_categories
from swarmp2p.statistics.analyses.regression_result import Estimate, GroupSize, ModelWarning
from swarmp2p.statistics.analyses.settings import obvious_event
from swarmp2p.statistics.analyses.survival_result import CoxResult
from swarmp2p.statistics.analyses.survival_result import SurvivalResult as SurvivalResult
from swarmp2p.statistics.survival.concordance import CONCORDANCE_SUMS_SHAPE, concordance_index, concordance_sums
from swarmp2p.statistics.survival.cox_model import CoxModel
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT, FloatArray, withheld_sums
from swarmp2p.statistics.survival.follow_up_data import (
    TIME_GRID_TOLERANCE,
    SiteTimeToEventData,
    SurvivalAnalysisSampleSizes,
    sum_over_risk_sets,
)
from swarmp2p.statistics.survival.kaplan_meier import (
    DEFAULT_SUBJECT_GROUP_NAME,
    KAPLAN_MEIER_ANALYSIS_NAME,
    KaplanMeierAnalysis,
    count_by_group_and_time,
)
from swarmp2p.statistics.survival.learner import (
    AnalysisProgress,
    NamedArrays,
    SharedAnalysisSettings,
    TensorShapesAndFormats,
)
from swarmp2p.statistics.survival.log_rank import log_rank_sums, log_rank_test
from swarmp2p.statistics.survival.newton import PooledCoxAnalysis, StratifiedCoxAnalysis
from swarmp2p.statistics.survival.newton_step import SINGULARITY_TOLERANCE

MAX_TIME_POINTS = 10_000
_COX_PREFIX = "cox."
_ValueT = TypeVar("_ValueT")


class SurvivalAnalysis(Analysis[SurvivalResult]):
    """The `[survival]` analysis.

    Statistics whose risk sets span sites use the time grid. Statistics that compare rows within a site use the exact
    times. A Cox model takes one more round after it has converged, for its covariance and its C-index.

    Raises:
        ConfigError: If the settings do not suit the data dictionary.
    """

    def __init__(self, plan: AnalysisPlan) -> None:
        super().__init__(plan)
        if (settings := plan.settings.survival) is None:
            raise ConfigError("analysis.toml has no [survival] table.", "Add one with `time` and `event`.")
        self._settings, self._grid = settings, _make_time_grid(settings.interval, settings.horizon)
        self._time = find_column(plan, settings.time, "survival.time")
        if not self._time.is_numeric or settings.time == settings.event:
            raise ConfigError(
                f"The setting `survival.time` in analysis.toml names the column {settings.time!r}, which holds no times.",
                "Choose a numeric column with each row's follow-up time.",
            )
        self._event = find_column(plan, settings.event, "survival.event")
        self._positive = _find_event_categories(plan, self._event)
        self._groups = (
            design.find_categorical_column(plan, settings.groups, "survival.groups") if settings.groups else None
        )
        names = category_names(self._groups) if self._groups else (DEFAULT_SUBJECT_GROUP_NAME,)
        times = tuple(self._grid.tolist())
        self._curves = KaplanMeierAnalysis(SharedAnalysisSettings(KAPLAN_MEIER_ANALYSIS_NAME, plan.sites, names, times))
        self._design = design.Design(plan, settings.predictors, "survival", [settings.time, settings.event])
        kind, cox_times = (StratifiedCoxAnalysis, ()) if settings.stratified else (PooledCoxAnalysis, times)
        terms = tuple(map(str, self._design.terms))
        self._cox = kind(SharedAnalysisSettings(kind.NAME, plan.sites, terms, cox_times, settings.ties, settings.ridge))

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each array that is summed over the sites.

        `rows` holds the number of all rows, and the number of sites without events.
        """
        groups = len(self._curves.plan.names)
        layout = {**self._curves.layout, "rows": ((2,), design.GROUP_SIZE_FORMAT)}
        if self._groups:
            layout["log_rank"] = ((groups + 1, groups), WIDE_RANGE_FIXED_POINT_FORMAT)
        if self._design.terms:
            layout |= {**_add_prefix(self._cox.layout), **self._design.sum_layout()}
            layout["concordance"] = (CONCORDANCE_SUMS_SHAPE, WIDE_RANGE_FIXED_POINT_FORMAT)
        return layout

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the Cox model's state, of which terms it uses, and of whether it has converged."""
        if not self._design.terms:
            return {}
        cox = {name: initial.shape for name, initial in self._cox.initial_state.items()}
        return {**_add_prefix(cox), "used": (len(self._design.terms),), "converged": ()}

    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if the site's values are invalid, or its complete rows are too few to contribute."""
        self.local_sums(site, self.initial_state())

    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedArrays:
        """Return one site's sums for `state`."""
        complete, on_grid, exact = self._read_follow_up(site, [self._groups] if self._groups else [])
        groups = len(self._curves.plan.names)
        codes = design.read_values(site.table, self._groups)[complete] if self._groups else np.zeros(len(on_grid))
        sums = {
            "counts": on_grid.counts,
            "rows": np.array([len(complete), not on_grid.event.any()], np.float64),
            **count_by_group_and_time(on_grid, codes, groups),
        }
        if self._groups:
            counts = count_by_group_and_time(exact, codes, groups)
            sums["log_rank"] = log_rank_sums(
                sum_over_risk_sets(counts["events"] + counts["censored"]), counts["events"]
            )
        return {**sums, **self._sum_cox(site, state)} if self._design.terms else sums

    def _read_follow_up(
        self, site: SiteData, columns: list[ColumnDefinition]
    ) -> tuple[design.BoolArray, SiteTimeToEventData, SiteTimeToEventData]:
        """Return which rows also have all `columns`, and their follow-up on the grid and with exact times."""
        complete = design.find_complete_rows(site, [self._time, self._event, *columns], "survival")
        time = design.read_values(site.table, self._time)[complete]
        if not (np.isfinite(time) & (time >= 0)).all():
            raise ConfigError(
                f"The column {self._time.name!r} has negative or infinite follow-up times.",
                "Correct them, or mark them as missing in own.toml.",
            )
        event = design.read_events(site.table, self._event, self._positive, complete)
        on_grid = SiteTimeToEventData(time, event, self._grid)
        return complete, on_grid, SiteTimeToEventData(np.minimum(time, self._grid[-1]), on_grid.event, None)

    def _sum_cox(self, site: SiteData, state: NamedArrays) -> NamedArrays:
        complete, on_grid, exact = self._read_follow_up(site, self._design.columns)
        if self.plan.sites < MIN_SITES_FOR_SECURE_AGGREGATION:
            design.require_enough_rows(
                len(exact), len(self._design.terms), "at each site if there are fewer than three sites"
            )
        x, cox_state = self._design.matrix(site.table, complete), _read_cox_state(state)
        cox = {"counts": on_grid.counts, "moments": design.sum_moments(x, [term.column for term in self._design.terms])}
        sums = {**self._design.count_categories(site.table, complete, exact.event.astype(np.float64))}
        x = np.where(state["used"] > 0.5, x, cox_state["centre"])  # A constant column gets no coefficient.
        min_count = site.min_count if self.plan.sites > 1 else 1
        cox |= self._cox.step_sums(exact if self._settings.stratified else on_grid, x, cox_state, min_count)
        if "overflows" in cox:
            sums["concordance"] = withheld_sums(CONCORDANCE_SUMS_SHAPE)
        elif state["converged"] > 0.5:
            log_risk = (x - cox_state["centre"]) / cox_state["scale"] @ cox_state["coefficients"]
            sums["concordance"] = concordance_sums(exact, log_risk.round(10))  # Rounding keeps identical rows tied.
        return {**sums, **_add_prefix(cox)}

    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[SurvivalResult]:
        """Return the result or the next state. A Cox model that cannot be fitted leaves a warning beside the curves."""
        if not self._design.terms:
            return AnalysisProgress(self._read_result(totals, None, []))
        sums, cox_state, sizes = _remove_prefix(totals), _read_cox_state(state), self._design.category_sizes(totals)
        counted = SurvivalAnalysisSampleSizes(self.plan.sites, *map(round, sums["counts"].tolist()))
        try:
            self._require_estimable(counted, sizes)
        except ConfigError as error:
            return self._finish_without_cox(totals, str(error))
        progress = self._cox.advance(cox_state, sums, counted, 0)
        used = self._design.resolve_empty_categories(sizes)[1].astype(np.float64)
        if isinstance(model := progress.outcome, CoxModel):
            if state["converged"] > 0.5:
                return AnalysisProgress(self._read_result(totals, *self._read_cox(model, cox_state["scale"], totals)))
            next_state: NamedArrays = cox_state | {
                "coefficients": np.nan_to_num(model.coefficients) * cox_state["scale"]
            }
        elif progress.state is None:
            advice = (
                "Remove that predictor, combine its rare categories in data.toml, or set `ridge = 1` in [survival]."
            )
            return self._finish_without_cox(totals, f"{model.args[0]} {advice}")
        else:
            next_state = progress.state
        return AnalysisProgress(
            SwarmError("The Cox model has not converged yet.", "Allow more rounds. Most fits need fewer than 10."),
            {**_add_prefix(next_state), "used": used, "converged": np.array(float(progress.state is None))},
        )

    def _require_estimable(self, counted: SurvivalAnalysisSampleSizes, sizes: design.CategorySizes) -> None:
        if not counted.events:
            raise ConfigError(
                f"No complete row has an event in the column {self._event.name!r} up to the horizon.",
                "Check the column's coding and the setting `horizon`.",
            )
        design.require_enough_rows(counted.cases, len(self._design.terms), "at all sites together")
        if not self._settings.ridge:
            design.require_no_separating_category(sizes, "survival", is_binary=False)

    def _finish_without_cox(self, totals: NamedArrays, reason: str) -> AnalysisProgress[SurvivalResult]:
        has_few_events = totals[_COX_PREFIX + "counts"][1] < self.plan.settings.min_count
        # If each predictor has only one category with rows, the reason reveals that the others are empty.
        has_no_terms = not self._design.resolve_empty_categories(self._design.category_sizes(totals))[1].any()
        reveals = bool(has_few_events or has_no_terms)
        warning = ModelWarning(f"There is no Cox model. {reason}", reveals_small_count=reveals)
        return AnalysisProgress(self._read_result(totals, None, [warning]))

    def _read_cox(
        self, model: CoxModel, scale: FloatArray, totals: NamedArrays
    ) -> tuple[CoxResult, list[ModelWarning]]:
        sizes = self._design.category_sizes(totals)
        terms, used, warnings = self._design.resolve_empty_categories(sizes)
        # A ridge penalty gives a constant term the coefficient 0, which would look like evidence of no effect.
        information = (model.standard_errors * scale) ** -2 - model.penalty * model.cases / (model.cases - 1)
        is_constant = (information <= SINGULARITY_TOLERANCE * model.events) & bool(model.penalty)
        values = np.where(used & ~is_constant, model.coefficients, np.nan)
        warnings += [design.warn_of_collinear_term(terms[index]) for index in np.flatnonzero(used & np.isnan(values))]
        warnings += design.warn_of_few_events(
            model.events, int(np.isfinite(values).sum()), self.plan.settings.min_count
        )
        scores = model.penalty * model.cases / (model.cases - 1) * model.coefficients * scale**2
        result = CoxResult(
            size=GroupSize(model.cases, model.events),
            excluded_rows=round(totals["rows"][0]) - model.cases,
            coefficients=tuple(
                design.make_coefficient(term, value, None if model.penalty else error)
                for term, value, error in zip(terms, values.tolist(), model.standard_errors.tolist(), strict=True)
            ),
            category_sizes=sizes,
            stratified=model.stratified,
            ties=model.ties,
            ridge=model.penalty,
            log_likelihood=model.log_likelihood,
            concordance=estimate_concordance(totals["concordance"]),
            two_valued=count_bounds.bound_cox_counts(
                terms, model.cases, totals[_COX_PREFIX + "moments"], information * scale**2, scores
            ),
        )
        return result, warnings

    def _read_result(self, totals: NamedArrays, cox: CoxResult | None, warnings: list[ModelWarning]) -> SurvivalResult:
        counted = SurvivalAnalysisSampleSizes(self.plan.sites, *map(round, totals["counts"].tolist()))
        estimate, groups = self._curves.advance({}, totals, counted, 0).result(), self._settings.groups
        curves = {name: curve for name, curve in estimate.curves.items() if curve.at_risk[0]}
        gaps = [
            (f"No complete row has the category {name!r} of the column {groups!r}, so it has no curve.", groups)
            for name in estimate.curves
            if name not in curves
        ]
        if totals["rows"][1]:
            text = "At least one site has no events up to the horizon. Check that all sites code the event alike."
            gaps.append((text, self._event.name))
        return SurvivalResult(
            kaplan_meier=replace(estimate, curves=curves),
            groups=groups,
            excluded_rows=round(totals["rows"][0]) - counted.cases,
            stratified_log_rank=log_rank_test(totals["log_rank"]) if groups else None,
            cox=cox,
            warnings=(
                *(ModelWarning(text, column=column, reveals_small_count=True) for text, column in gaps),
                *warnings,
            ),
        )


def _make_time_grid(interval: float, horizon: float) -> FloatArray:
    """Return the multiples of `interval` below `horizon`, followed by `horizon`."""
    if horizon / interval > MAX_TIME_POINTS:
        raise ConfigError(
            f"The settings `interval` and `horizon` in [survival] give more than {MAX_TIME_POINTS:,} time points.",
            "Choose a longer interval, such as a month instead of a day.",
        )
    points = math.ceil(horizon / interval * (1 - TIME_GRID_TOLERANCE))
    return np.append(interval * np.arange(1.0, points), horizon)


def _find_event_categories(plan: AnalysisPlan, column: ColumnDefinition) -> tuple[str, ...]:
    """Return the categories that mean an event, which are none for a numeric column of zeros and ones."""
    categories = category_names(column)
    if column.is_numeric and not categories:
        return ()
    positive = positive_categories(plan) if column == outcome_column(plan) else ()
    if positive and plan.settings.positive:
        return positive
    # The default of `positive` is the second category, which may well be "alive" or "no".
    if event := obvious_event(categories):
        return (event,)
    raise ConfigError(
        f"It is unclear which values of the column {column.name!r} mean that the event occurred.",
        "Define the column as a Boolean in data.toml, or make it the `outcome` in analysis.toml and set `positive`.",
    )


def estimate_concordance(sums: FloatArray) -> Estimate | None:
    """Return the C-index with a Wald interval on the logit scale, given the total of the sites' `concordance_sums`."""
    if (found := concordance_index(sums)) is None:
        return None
    index, error = found
    if not (error and 0 < index < 1):
        return Estimate(index)
    half_width = Z_SCORE_95_PERCENT_CONFIDENCE * error / (index * (1 - index))
    return Estimate(index, *special.expit(special.logit(index) + np.array([-half_width, half_width])).tolist())


def _add_prefix(arrays: Mapping[str, _ValueT]) -> dict[str, _ValueT]:
    return {_COX_PREFIX + name: value for name, value in arrays.items()}


def _remove_prefix(arrays: NamedArrays) -> dict[str, FloatArray]:
    return {name.removeprefix(_COX_PREFIX): value for name, value in arrays.items() if name.startswith(_COX_PREFIX)}


def _read_cox_state(state: NamedArrays) -> dict[str, FloatArray]:
    """Return the Cox model's state, whose rounds are counted from 1."""
    cox = _remove_prefix(state)
    return cox | {"step": np.maximum(1.0, cox["step"].round())}
