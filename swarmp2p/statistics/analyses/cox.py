"""A Cox model for the columns of a data dictionary."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
from scipy import special

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.disclosure.leverage import find_isolated_sets
from swarmp2p.ml.disclosure.sums import PatientSum, UncheckedArrayError, declare_counts, declare_shared, sum_by_patient
from swarmp2p.ml.metrics import Z_SCORE_95_PERCENT_CONFIDENCE
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.statistics.analyses import count_bounds, design, patient_sets
from swarmp2p.statistics.analyses.analysis import Analysis, AnalysisPlan, NamedSums, Release, SiteData
from swarmp2p.statistics.analyses.follow_up import HORIZON_HINT, FollowUp
from swarmp2p.statistics.analyses.formula import read_formula
from swarmp2p.statistics.analyses.inference import (
    estimate_subgroup_effects,
    make_coefficient,
    run_score_tests,
    run_wald_tests,
)
from swarmp2p.statistics.analyses.patient_counts import PatientCounts
from swarmp2p.statistics.analyses.regression_result import Estimate, GroupSize, ModelWarning
from swarmp2p.statistics.analyses.row_selection import RowSelector, SelectedRows
from swarmp2p.statistics.analyses.survival_result import CoxResult
from swarmp2p.statistics.survival.concentration import weights_single_out_rows
from swarmp2p.statistics.survival.concordance import CONCORDANCE_SUMS_SHAPE, concordance_index, concordance_sums
from swarmp2p.statistics.survival.cox_model import CoxModel
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT, FloatArray, withheld_sums
from swarmp2p.statistics.survival.follow_up_data import SiteTimeToEventData, Strata, SurvivalAnalysisSampleSizes
from swarmp2p.statistics.survival.learner import (
    AnalysisProgress,
    NamedArrays,
    SharedAnalysisSettings,
    TensorShapesAndFormats,
)
from swarmp2p.statistics.survival.newton import PooledCoxAnalysis, StratifiedCoxAnalysis
from swarmp2p.statistics.survival.newton_step import SINGULARITY_TOLERANCE
from swarmp2p.statistics.survival.partial_likelihood import score_residuals, single_site_cox_likelihood

_COX_PREFIX = "cox."


@dataclass(frozen=True, slots=True, eq=False)
class _SiteRows:
    selected: SelectedRows
    strata: Strata
    """The follow-up with exact times, by stratum. Without strata(), the site is the only one."""
    cases: SiteTimeToEventData
    """The follow-up to which the model is fitted."""
    x: FloatArray
    constant_sums: NamedSums


class CoxAnalysis(Analysis[CoxResult]):
    """One Cox model of `[survival]`. It takes one more round after it has converged, for its covariance and tests.

    Raises:
        ConfigError: If the settings do not suit the data dictionary.
    """

    def __init__(self, plan: AnalysisPlan) -> None:
        super().__init__(plan)
        self._follow_up = follow_up = FollowUp(plan)
        self._settings = settings = follow_up.settings
        formula = read_formula(plan, settings, "survival")
        if formula.outcome or formula.offset:
            raise ConfigError(
                "A formula under [survival] can have neither an outcome nor an offset.", "Write only the predictors."
            )
        self._design = design.Design(formula, "survival", [settings.time, settings.event])
        if formula.strata and not settings.stratified:
            raise ConfigError(
                "strata() needs a Cox model that is also stratified by site.", "Remove `stratified = false`."
            )
        if follow_up.event in formula.strata:
            raise ConfigError(f"The event {settings.event!r} cannot define strata.", "Remove it from strata().")
        self._columns = [follow_up.time, follow_up.event, *self._design.columns, *formula.strata]
        self._selector = RowSelector(plan, "survival", self._columns, can_cluster=True)
        if self._selector.is_clustered and not settings.stratified:
            raise ConfigError(
                "Clustered standard errors need a Cox model that is stratified by site.",
                'Remove `stratified = false`, or set repeated_patients = "first".',
            )
        self._patients = PatientCounts(self._design, "cox", plan.version)
        kind, times = (
            (StratifiedCoxAnalysis, ()) if settings.stratified else (PooledCoxAnalysis, (*follow_up.grid.tolist(),))
        )
        terms = tuple(map(str, self._design.terms))
        self._newton = kind(SharedAnalysisSettings(kind.NAME, plan.sites, terms, times, settings.ties, settings.ridge))
        self._rows: dict[SiteData, _SiteRows] = {}

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of all sums. `withheld` counts the sites that have sent noise for their residuals' sums."""
        residuals = self._residual_shapes()
        shapes = {"concordance": CONCORDANCE_SUMS_SHAPE, **residuals, **({"withheld": ()} if residuals else {})}
        return {
            **_add_prefix({**self._newton.layout, **self._selector.sum_layout()}),
            **self._design.sum_layout(),
            **self._patients.sum_layout(),
            **{name: (shape, WIDE_RANGE_FIXED_POINT_FORMAT) for name, shape in shapes.items()},
        }

    def _residual_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shapes of the sums for clustered errors, or else for the test of proportional hazards.

        The test weights the score by time, and the information by time and its square. A model that is not stratified
        has all sums by time already, except for the events' covariates.
        """
        columns = len(self._design.terms)
        if self.plan.version == 1 or self._settings.ridge:
            return {}
        if self._selector.is_clustered:
            return {"score_products": (columns, columns)}
        return {
            "time_score": (columns,),
            **({"time_information": (2, columns, columns)} if self._settings.stratified else {}),
        }

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the fit's state, of which terms it uses, and of whether it has converged."""
        fit = {name: initial.shape for name, initial in self._newton.initial_state.items()}
        return {**_add_prefix(fit), "used": (len(self._design.terms),), "converged": ()}

    def releases(self) -> list[Release]:
        """Declare the model. Unless it is stratified, it has sums for each point of the grid."""
        event = (self._follow_up.split_by_event(),)
        has_weights = self._selector.is_clustered or not self._settings.stratified
        overlaps = [*patient_sets.list_overlaps(self._design, [event], has_weights=has_weights)]
        groupings = patient_sets.list_groupings(self._design)
        if not self._settings.stratified:
            leaving = (self._follow_up.split_by_time(), *event)
            overlaps += [leaving + grouping for grouping in ((), *groupings)]
        strata = tuple(map(patient_sets.split_by, self._design.formula.strata))
        release = Release(
            "",
            frozenset(column.name for column in self._columns),
            lambda site: self._read_rows(site).selected.mask,
            [event, *groupings, *filter(None, [strata])],
            overlaps,
            patient_sets.list_terms(self._design, lambda site: self._read_rows(site).x),
            self._selector.declare_counts(),
            difference_hint=HORIZON_HINT,
            has_products=has_weights or any(effect[1:] for effect in self._design.formula.effects),
            unjudged="" if self._settings.stratified else "the rows at a single time of the grid",
        )
        return [release]

    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if the site's values are invalid, or its patients are too few to contribute."""
        self._read_rows(site)

    def _read_rows(self, site: SiteData) -> _SiteRows:
        if site in self._rows:
            return self._rows[site]
        selected, terms = self._selector.select(site), self._design.terms
        on_grid, exact = self._follow_up.read(site.table, selected.mask)
        if self.plan.sites < MIN_SITES_FOR_SECURE_AGGREGATION:
            design.require_enough_rows(
                selected.patient_count, len(terms), "at each site if there are fewer than three sites"
            )
        x, events = self._design.matrix(site.table, selected.mask), exact.event.astype(np.float64)
        moments = design.sum_moments(selected.group, x, [term.column for term in terms])
        sums = {
            **_add_prefix({"counts": declare_counts(on_grid.counts), "moments": moments, **selected.sums}),
            **self._design.count_categories(site.table, selected.mask, events),
            **self._patients.local_sums(site.table, selected, events),
        }
        strata: Strata = [(slice(None), exact)]
        if names := [column.name for column in self._design.formula.strata]:
            groups = site.table[selected.mask].groupby(names, observed=True).indices.values()
            strata = [
                (own, SiteTimeToEventData(exact.raw[own, 0], exact.event[own], None)) for own in groups if len(own)
            ]
        self._rows[site] = _SiteRows(selected, strata, exact if self._settings.stratified else on_grid, x, sums)
        return self._rows[site]

    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedSums:
        """Return one site's sums for `state`."""
        rows, fit, min_count = self._read_rows(site), _read_cox_state(state), self.guarded_count(site)
        x = np.where(state["used"] > 0.5, rows.x, fit["centre"])  # A constant column gets no coefficient.
        strata = rows.strata if self._settings.stratified else ()
        step = self._newton.step_sums(rows.cases, x, fit, min_count, rows.selected.patients, strata)
        sums = rows.constant_sums | _add_prefix({name: _declare_step(rows, name, step[name]) for name in step})
        noise = {name: declare_shared(withheld_sums(shape)) for name, shape in self._residual_shapes().items()}
        if "overflows" in step:
            return sums | noise | {"concordance": declare_shared(withheld_sums(CONCORDANCE_SUMS_SHAPE))}
        if state["converged"] > 0.5:
            z, coefficients = (x - fit["centre"]) / fit["scale"], fit["coefficients"]
            # Rounding keeps identical rows tied.
            risk = (z @ coefficients).round(10)
            pairs = np.sum([concordance_sums(stratum, risk[own]) for own, stratum in rows.strata], axis=0)
            sums["concordance"] = rows.selected.group.summarize(pairs)
            if noise:
                summing = self._sum_scores if self._selector.is_clustered else self._sum_by_time
                sums |= summing(rows, z, coefficients, min_count) or noise | {"withheld": declare_counts(1)}
        return sums

    def _sum_scores(self, rows: _SiteRows, z: FloatArray, coefficients: FloatArray, min_count: int) -> NamedSums:
        """Return the sums for clustered errors, or nothing if they would describe a few patients."""
        residuals = np.empty_like(z)
        for own, stratum in rows.strata:
            residuals[own] = score_residuals(stratum, z[own], coefficients, efron=self._settings.ties == "efron")
        scores = sum_by_patient(residuals, rows.selected.patients)
        if weights_single_out_rows(np.square(scores).sum(axis=1), min_count):
            return {}
        return {"score_products": rows.selected.group.summarize(scores.T @ scores)}

    def _sum_by_time(self, rows: _SiteRows, z: FloatArray, coefficients: FloatArray, min_count: int) -> NamedSums:
        """Return the sums for the test of proportional hazards, or nothing if they would describe a few events.

        The fit has sent the same sums without weights, so any constant can be subtracted from the times.
        """
        cases, efron = rows.cases, self._settings.ties == "efron"
        event_times = cases.times[cases.time_index[cases.event]] / self._settings.horizon
        weights = np.column_stack([np.ones(len(event_times)), event_times])
        if 0 < len(weights) < min_count or find_isolated_sets(weights, min_count):
            return {}
        group = rows.selected.group
        if not self._settings.stratified:
            return {"time_score": group.where(cases.event).sum_products(event_times, z[cases.event])}
        sums = {name: np.zeros(shape) for name, shape in self._residual_shapes().items()}
        for own, stratum in rows.strata:
            times = stratum.times / self._settings.horizon
            first, second = (
                single_site_cox_likelihood(stratum, z[own], coefficients, efron=efron, time_weights=times**power)
                for power in (1, 2)
            )
            sums["time_score"] += first.gradient
            sums["time_information"] += first.information, second.information
        return {name: group.summarize(values) for name, values in sums.items()}

    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[CoxResult]:
        """Return the result, a permanent error, or the next state."""
        try:
            return self._step(state, totals)
        except ConfigError as error:
            return AnalysisProgress(error)

    def _step(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[CoxResult]:
        sums, fit = _remove_prefix(totals), _read_cox_state(state)
        counted = SurvivalAnalysisSampleSizes(self.plan.sites, *map(round, sums["counts"].tolist()))
        self._require_estimable(GroupSize(counted.cases, counted.events), totals)
        progress = self._newton.advance(fit, sums, counted, 0)
        if isinstance(model := progress.outcome, CoxModel):
            if state["converged"] > 0.5:
                return AnalysisProgress(self._read_result(model, fit, totals))
            fit["coefficients"] = np.nan_to_num(model.coefficients) * fit["scale"]
        elif progress.state is None:
            hint = "Remove that predictor, combine its rare categories in data.toml, or set `ridge = 1` in [survival]."
            raise ConfigError(model.args[0], hint)
        used = self._design.resolve_empty_categories(self._design.category_sizes(totals))[1].astype(np.float64)
        return AnalysisProgress(
            SwarmError("The Cox model has not converged yet.", "Allow more rounds. Most fits need fewer than 10."),
            {**_add_prefix(progress.state or fit), "used": used, "converged": np.array(float(progress.state is None))},
        )

    def _require_estimable(self, size: GroupSize, totals: NamedArrays) -> None:
        if not size.events:
            raise ConfigError(
                f"No complete row has an event in the column {self._settings.event!r} up to the horizon.",
                "Check the settings `event_value` and `horizon`.",
            )
        design.require_enough_rows(
            self._patients.overall(totals, size)[0], len(self._design.terms), "at all sites together"
        )
        self._patients.require_occupied_interactions(totals)
        if not self._settings.ridge:
            design.require_no_separating_category(self._design.category_sizes(totals), "survival", is_binary=False)

    def _read_result(self, model: CoxModel, fit: NamedArrays, totals: NamedArrays) -> CoxResult:
        size, sizes, scale = GroupSize(model.cases, model.events), self._design.category_sizes(totals), fit["scale"]
        terms, used, warnings = self._design.resolve_empty_categories(sizes)
        # A ridge penalty gives a constant term the coefficient 0, which would look like evidence of no effect.
        ridge = model.penalty * model.cases / (model.cases - 1)
        information = (model.standard_errors * scale) ** -2 - ridge
        is_constant = (information <= SINGULARITY_TOLERANCE * model.events) & bool(ridge)
        values = np.where(used & ~is_constant, model.coefficients, np.nan)
        patients, covariance = self._patients.overall(totals, size), self._read_covariance(model, scale, totals)
        warnings += [design.warn_of_collinear_term(terms[index]) for index in np.flatnonzero(used & np.isnan(values))]
        warnings += design.warn_of_few_events(patients[1], int(np.isfinite(values).sum()))
        if totals.get("withheld"):
            warnings.append(
                ModelWarning(
                    "Proportional hazards were not tested, because that would describe a few events of one site."
                )
            )
        two_valued = count_bounds.bound_cox_counts(
            terms,
            model.cases,
            totals[_COX_PREFIX + "moments"],
            information * scale**2,
            ridge * model.coefficients * scale**2,
        )
        support = count_bounds.limit_support(terms, self._patients.find_support(totals, size, terms)[1:], two_valued)
        coefficients = tuple(
            replace(make_coefficient(term, value, None if ridge else error), support=count)
            for term, value, error, count in zip(
                terms, values.tolist(), np.sqrt(np.diag(covariance)).tolist(), support, strict=True
            )
        )
        # In version 1, the model shares its totals with the curves, which count all rows.
        excluded = round(totals["rows"][0]) - model.cases if self.plan.version == 1 else 0
        flow, concordance = (
            self._selector.read_flow(_remove_prefix(totals), model.cases, excluded),
            estimate_concordance(totals["concordance"]),
        )
        effects, trend = self._design.group_by_effect(coefficients), self._read_time_trend(fit, totals)
        return CoxResult(
            size=size,
            excluded_rows=flow.read.rows - model.cases,
            coefficients=coefficients,
            category_sizes=sizes,
            stratified=model.stratified,
            ties=model.ties,
            ridge=model.penalty,
            log_likelihood=model.log_likelihood,
            concordance=Estimate(concordance.value) if concordance and self._selector.is_clustered else concordance,
            two_valued=two_valued,
            flow=flow,
            patients=tuple(patients),
            joint_tests={} if ridge else run_wald_tests(effects, coefficients, covariance),
            proportional_hazards=run_score_tests(effects, coefficients, *trend) if trend else {},
            warnings=tuple(warnings),
            strata=tuple(column.name for column in self._design.formula.strata),
            subgroup_effects=estimate_subgroup_effects(self._design, coefficients, covariance * (not ridge)),
        )

    def _read_covariance(self, model: CoxModel, scale: FloatArray, totals: NamedArrays) -> FloatArray:
        if "score_products" not in totals:
            return model.covariance
        if totals["withheld"]:
            raise ConfigError(
                "A site has withheld the sums for clustered standard errors, because they would single out a few patients.",
                'Check the predictors for extreme values, or set repeated_patients = "first".',
            )
        bread = np.nan_to_num(model.covariance) * scale
        return np.asarray(bread @ totals["score_products"] @ bread.T)

    def _read_time_trend(self, fit: NamedArrays, totals: NamedArrays) -> tuple[FloatArray, list[FloatArray]] | None:
        """Return the score that is weighted by time, and the information weighted by the powers 0, 1 and 2 of time."""
        if "time_score" not in totals or totals["withheld"]:
            return None
        if not isinstance(self._newton, PooledCoxAnalysis):
            return totals["time_score"], [totals[_COX_PREFIX + "information"], *totals["time_information"]]
        sums, times = (
            _remove_prefix(totals) | {"of_events": totals["time_score"]},
            self._follow_up.grid / self._settings.horizon,
        )
        weighted = [each for power in range(3) if (each := self._newton.weighted_likelihood(fit, sums, times**power))]
        return weighted[1].gradient, [each.information for each in weighted]


def estimate_concordance(sums: FloatArray) -> Estimate | None:
    """Return the C-index with a Wald interval on the logit scale, given the total of the sites' `concordance_sums`."""
    if (found := concordance_index(sums)) is None:
        return None
    index, error = found
    if not (error and 0 < index < 1):
        return Estimate(index)
    half_width = Z_SCORE_95_PERCENT_CONFIDENCE * error / (index * (1 - index))
    return Estimate(index, *special.expit(special.logit(index) + np.array([-half_width, half_width])).tolist())


def _declare_step(rows: _SiteRows, name: str, values: FloatArray) -> PatientSum:
    """Name the patients behind one array of `step_sums`."""
    group, cases = rows.selected.group, rows.cases
    if np.ma.is_masked(values):
        return declare_shared(values)
    match name:
        case "overflows" | "events":
            return declare_counts(values)
        case "log" | "gradient" | "information":
            return group.summarize(values)
        case "of_events":
            return group.where(cases.event).summarize(values)
        case "leaving" | "tied":
            return group.summarize(values, 2 * cases.time_index + cases.event)
    raise UncheckedArrayError(f"The Cox model's array {name!r} does not name its patients, so it is not sent.")


def _add_prefix[ValueT](arrays: Mapping[str, ValueT]) -> dict[str, ValueT]:
    return {_COX_PREFIX + name: value for name, value in arrays.items()}


def _remove_prefix(arrays: NamedArrays) -> dict[str, FloatArray]:
    return {name.removeprefix(_COX_PREFIX): value for name, value in arrays.items() if name.startswith(_COX_PREFIX)}


def _read_cox_state(state: NamedArrays) -> dict[str, FloatArray]:
    """Return the Cox model's state, whose rounds are counted from 1."""
    cox = _remove_prefix(state)
    return cox | {"step": np.maximum(1.0, cox["step"].round())}
