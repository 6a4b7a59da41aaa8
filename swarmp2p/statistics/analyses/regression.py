"""Logistic, linear and Poisson regression by Newton's method on sums over all sites.

The first round finds the columns' means and standard deviations. Each later round takes one Newton step on the
standardized columns, for the model of all sites and for each model that leaves out a site. Once the steps are tiny, the
sites also validate the models, and that round yields the result.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

import numpy as np
from scipy import special

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.disclosure.sums import combine, declare_counts, declare_shared
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.statistics.analyses import count_bounds, design, patient_sets
from swarmp2p.statistics.analyses.analysis import Analysis, AnalysisPlan, NamedSums, NumericTerm, Release, SiteData
from swarmp2p.statistics.analyses.formula import Formula, read_formula
from swarmp2p.statistics.analyses.inference import estimate_subgroup_effects, make_coefficient, run_wald_tests
from swarmp2p.statistics.analyses.outcome import (
    BoolArray,
    category_names,
    outcome_column,
    positive_categories,
    read_values,
)
from swarmp2p.statistics.analyses.patient_counts import PatientCounts
from swarmp2p.statistics.analyses.regression_fit import (
    Fit,
    SiteRows,
    Standardization,
    find_varying_columns,
    sum_likelihood,
    sum_scores_by_patient,
)
from swarmp2p.statistics.analyses.regression_result import GroupSize, ModelWarning, Term
from swarmp2p.statistics.analyses.regression_result import RegressionResult as RegressionResult
from swarmp2p.statistics.analyses.regression_validation import RegressionValidation
from swarmp2p.statistics.analyses.row_selection import RowSelector
from swarmp2p.statistics.analyses.settings import RegressionSettings, obvious_event, suggests_censoring
from swarmp2p.statistics.survival.concentration import (
    WITHHELD_SUMS_HINT,
    regression_singles_out_rows,
    warn_of_withheld_sums,
    weights_single_out_rows,
)
from swarmp2p.statistics.survival.fixed_point_sums import (
    WIDE_RANGE_FIXED_POINT_FORMAT,
    FixedPointFormat,
    FloatArray,
    withheld_sums,
)
from swarmp2p.statistics.survival.learner import AnalysisProgress, NamedArrays, TensorShapesAndFormats
from swarmp2p.statistics.survival.newton import MAX_FIT_ROUNDS
from swarmp2p.statistics.survival.newton_step import (
    CONVERGENCE_TOLERANCE,
    LogLikelihoodWithDerivatives,
    find_column_scales,
    find_independent_columns,
)
from swarmp2p.statistics.survival.partial_likelihood import symmetric_from_triangle

DERIVATIVE_FORMAT = FixedPointFormat(4, 4)
"""The format of the gradient and the information matrix of standardized columns, which ranges from 1e-12 to 5e11."""
VALIDATION_TOLERANCE = 1e-4
"""The step after which the next round also validates. Newton's method squares the error, which leaves about 1e-8."""
MAX_ACCEPTABLE_DISPERSION = 1.2
"""The largest dispersion of a Poisson model that causes no warning, however significant it is."""
_HELD_OUT = "leave_one_site_out"


class RegressionAnalysis(Analysis[RegressionResult]):
    """The `[regression]` analysis, whose estimates equal those of the pooled complete rows.

    Raises:
        ConfigError: If the settings do not suit the data dictionary or each other.
    """

    def __init__(self, plan: AnalysisPlan) -> None:
        super().__init__(plan)
        if (settings := plan.settings.regression) is None:
            raise ConfigError("analysis.toml has no [regression] table.", "Add one with `family` and `predictors`.")
        if settings.leave_one_site_out and settings.site_effects:
            raise ConfigError(
                "`leave_one_site_out` cannot be combined with `site_effects`, because a model has no effect for a site "
                "that was left out.",
                "Remove one of the two settings from [regression] in analysis.toml.",
            )
        if settings.leave_one_site_out and plan.sites < 2:
            raise ConfigError("`leave_one_site_out` needs at least two sites.", "Add a site, or remove the setting.")
        self._settings, self._family = settings, settings.family
        formula = read_formula(plan, settings, "regression")
        self._outcome, self._positive = _find_outcome(plan, settings, formula)
        self._design = design.Design(formula, "regression", [self._outcome.name])
        self._exposure = formula.offset.column if formula.offset else None
        self._selector = RowSelector(
            plan, "regression", [self._outcome, *self._design.columns], can_cluster=True, exposure=self._exposure
        )
        self._patients = PatientCounts(self._design, self._family, plan.version)
        self._validation = RegressionValidation(plan, settings)
        # Site effects precede the predictors, so that a predictor that is constant within sites is the one to be dropped.
        self._leading_terms = [Term(), *(Term(site=site) for site in range(1, plan.sites) if settings.site_effects)]
        self._terms = self._leading_terms + self._design.terms
        self._fit_count = 1 + plan.sites * settings.leave_one_site_out
        self._sums_by_site = settings.site_effects or settings.leave_one_site_out
        self._rows: dict[SiteData, SiteRows] = {}

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each array that is summed over the sites.

        `counts` holds the complete rows, the excluded rows, and the sites without events. `moments` holds the sums of the
        columns and of their squares, with the outcome last. For each fit, `objective` holds the log-likelihood, the sum
        of the squared centered linear predictors, and the number of sites that have withheld their sums.
        `derivatives` holds the gradient and the upper triangle of the information matrix. `score_products` holds the
        outer products of the patients' gradients, for clustered standard errors.
        """
        columns, optional = len(self._terms), dict[str, tuple[int, ...]]()
        if self._exposure:
            optional["person_time"] = ()
        if self._selector.is_clustered and not self._settings.ridge:
            optional["score_products"] = (columns, columns)
        if self._settings.site_effects and self.plan.version > 1:
            optional["site_patients"] = (self._patients.kinds, self.plan.sites)
        return {
            "counts": ((3,), design.GROUP_SIZE_FORMAT),
            "moments": ((2, columns + 1), WIDE_RANGE_FIXED_POINT_FORMAT),
            "objective": ((self._fit_count, 3), WIDE_RANGE_FIXED_POINT_FORMAT),
            "derivatives": ((self._fit_count, columns * (columns + 3) // 2), DERIVATIVE_FORMAT),
            **({"sites": ((2, self.plan.sites), design.GROUP_SIZE_FORMAT)} if self._sums_by_site else {}),
            **self._design.sum_layout(),
            **self._validation.sum_layout(),
            **self._selector.sum_layout(),
            **self._patients.sum_layout(),
            **{name: (shape, WIDE_RANGE_FIXED_POINT_FORMAT) for name, shape in optional.items()},
        }

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shape of each array that is carried from one round to the next.

        `means` holds the means of the columns and of their squares, `spread` the standard deviation of the linear
        predictor, and `validate` whether the sites validate the fits in this round.
        """
        columns = len(self._terms)
        shapes = {"means": (2, columns + 1), "fits": (self._fit_count, 3 * columns + 2)}
        return {"round": (), "validate": (), "spread": (), **shapes}

    def releases(self) -> list[Release]:
        """Declare the model, and the validations that can be withheld without it."""
        event = [(patient_sets.split_by_event(self._outcome, self._read_outcome),)] if self._positive else []
        has_weights = self._family != "linear" or self._selector.is_clustered
        terms = patient_sets.list_terms(
            self._design, lambda site: self._read_rows(site).x[:, len(self._leading_terms) :], has_weights=has_weights
        )
        has_numeric_interaction = any(":" in name for name in terms)
        if not event:
            name = self._outcome.name
            terms[name] = NumericTerm(
                frozenset([name]), (f"{name} {name}",), lambda site: self._read_rows(site).y[:, None]
            )
        if offset := self._design.formula.offset:
            terms[offset.name] = NumericTerm(
                frozenset([offset.column.name]),
                (f"offset {offset.name}",),
                lambda site: np.exp(self._read_rows(site).offset)[:, None],
            )
        groupings = patient_sets.list_groupings(self._design)
        columns = frozenset(column.name for column in (self._outcome, *self._design.columns))
        overlaps = [*patient_sets.list_overlaps(self._design, event, has_weights=has_weights)]
        model = Release(
            "", columns, lambda site: self._read_rows(site).selected.mask, event + groupings, overlaps, terms
        )
        has_products = has_weights or has_numeric_interaction or bool(overlaps)
        model = replace(model, counts=self._selector.declare_counts(), has_products=has_products)
        releases = [model]
        if self._settings.site_effects:
            by_site = self._declare_site_effects(model, has_weights=has_weights)
            releases = [by_site, replace(model, requires=by_site.name)]
        performance = Release("performance", columns, self._select_first_rows, event, requires="")
        if self._selector.is_clustered:
            releases = [
                replace(performance, requires=None),
                replace(releases[0], requires="performance"),
                *releases[1:],
            ]
        for name, column in self._validation.subgroup_columns.items():
            split = patient_sets.split_by(column, with_missing=True)
            crossed = [(split, *each) for each in model.groupings if all(own.column != column.name for own in each)]
            releases.append(Release(name, columns | {column.name}, performance.rows, [(split,)], crossed, requires=""))
        if self._settings.leave_one_site_out:
            held_out = replace(model, name=_HELD_OUT, counts={}, requires="", is_by_site=lambda site: True)
            if self._selector.is_clustered:
                releases.append(replace(performance, name="performance by site", is_by_site=held_out.is_by_site))
                held_out = replace(held_out, requires=releases[-1].name)
            releases.append(held_out)
        return releases

    def _declare_site_effects(self, model: Release, *, has_weights: bool) -> Release:
        """Declare each site's own sums of the model's terms, and its numbers of rows by category and event."""

        def list_categories(column: ColumnDefinition, site: SiteData) -> list[BoolArray]:
            return patient_sets.list_categories(column, site, model.rows(site))

        def list_events(site: SiteData) -> list[BoolArray]:
            events = model.rows(site).copy()
            events[events] = self._read_rows(site).y > 0
            return [events, model.rows(site) & ~events]

        counts: dict[str, Callable[[SiteData], list[BoolArray]]] = {
            f"a category of {column.name!r}, whose size at each site is revealed": partial(list_categories, column)
            for column in filter(category_names, self._design.columns)
        }
        if self._positive:
            counts["the rows with or without an event, whose number at each site is revealed"] = list_events
        return Release(
            "site_effects",
            model.columns,
            model.rows,
            patient_sets.list_groupings(self._design, only_interactions=True),
            patient_sets.list_groupings(self._design) * has_weights,
            {name: replace(term, is_squared=False) for name, term in model.terms.items()},
            counts,
            is_by_site=lambda site: True,
        )

    def _select_first_rows(self, site: SiteData) -> BoolArray:
        selected = self._read_rows(site).selected
        rows = selected.mask.copy()
        rows[selected.mask] = selected.first_of_each_patient()
        return rows

    def _read_fits(self, state: NamedArrays) -> list[Fit]:
        first, *held_out = map(Fit.from_vector, state["fits"])
        return [first, *(replace(fit, failed=fit.failed or _HELD_OUT in self.withheld) for fit in held_out)]

    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if the site's values are invalid, or its complete rows are too few to contribute."""
        self._read_rows(site)

    def _read_rows(self, site: SiteData) -> SiteRows:
        if site in self._rows:
            return self._rows[site]
        selected = self._selector.select(site)
        complete = selected.mask
        if self._settings.leave_one_site_out or self.plan.sites < MIN_SITES_FOR_SECURE_AGGREGATION:
            whose = "at each site if the others can see its sums (with `leave_one_site_out`, or below three sites)"
            design.require_enough_rows(selected.patient_count, 1 + len(self._design.terms), whose)
        y = self._read_outcome(site, complete)
        x = self._design.matrix(site.table, complete, len(self._leading_terms))
        x[:, : len(self._leading_terms)] = [term.site in (None, site.index) for term in self._leading_terms]
        events = np.zeros(len(y)) if self._family == "linear" else y
        moments = (
            design.sum_moments(selected.group, x, [term.column for term in self._terms]),
            design.sum_moments(selected.group, y[:, None], [self._outcome.name]),
        )
        offset = self._design.offset(site.table, complete)
        sums = {
            "counts": declare_counts([len(y), len(complete) - len(y), self._family != "linear" and not y.any()]),
            "moments": combine(lambda *parts: np.hstack(parts), *moments),
            **self._design.count_categories(site.table, complete, events),
            **self._patients.local_sums(site.table, selected, events),
            **selected.sums,
            **({"person_time": selected.group.sum(np.exp(offset))} if self._exposure else {}),
        }
        is_own = np.arange(self.plan.sites) == site.index
        if self._sums_by_site:
            sums["sites"] = declare_counts(np.outer([len(y), events.sum()], is_own))
        if "site_patients" in self.sum_layout():
            sums["site_patients"] = combine(lambda counts: np.outer(counts, is_own), sums["patients.0"])
        self._rows[site] = SiteRows(selected, x, y, offset, sums)
        return self._rows[site]

    def _read_outcome(self, site: SiteData, complete: BoolArray) -> FloatArray:
        if self._positive:
            return design.read_events(site.table, self._outcome, self._positive, complete)
        y = read_values(site.table, self._outcome)[complete]
        if self._family == "poisson" and not (
            (y == np.abs(y).round()).all() and design.GROUP_SIZE_FORMAT.can_represent(np.asarray(y.sum()))
        ):
            raise ConfigError(
                f"The outcome {self._outcome.name!r} of a Poisson regression must be a count, but has negative, "
                f"fractional or extremely large values.",
                'Correct the values, or set `family = "linear"` in analysis.toml.',
            )
        return y

    def _standardize(self, means: FloatArray) -> Standardization:
        center, scale = means[0].copy(), find_column_scales(*means)
        center[0], scale[0] = 0.0, 1.0
        # Dividing counts by a constant divides the Poisson likelihood by it, and keeps the sums within their format.
        outcome = {"logistic": (0.0, 1.0), "linear": (center[-1], scale[-1]), "poisson": (0.0, max(1.0, center[-1]))}
        return Standardization(center[:-1], scale[:-1], *map(float, outcome[self._family]))

    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedSums:
        """Return one site's sums for `state`.

        A fit's sums are withheld if they are too large to encode or would single out rows. It then shortens its step.
        """
        rows = self._read_rows(site)
        if _HELD_OUT in self.withheld:
            rows = replace(
                rows, constant_sums={key: value for key, value in rows.constant_sums.items() if key != "sites"}
            )
        if not round(float(state["round"])):
            return rows.constant_sums
        standardization, fits = self._standardize(state["means"]), self._read_fits(state)
        y, layout = (rows.y - standardization.outcome_center) / standardization.outcome_scale, self.sum_layout()
        objective, derivatives = np.ma.zeros(layout["objective"][0]), np.ma.zeros(layout["derivatives"][0])
        triangle, validates = np.triu_indices(len(self._terms)), state["validate"] > 0.5
        group = rows.selected.group
        clustered = {name: declare_shared(np.zeros(layout[name][0])) for name in layout.keys() & {"score_products"}}
        for index, fit in enumerate(fits):
            is_held_out = index == 1 + site.index
            if (index and fit.failed) or (is_held_out and not validates):
                continue
            if is_held_out:
                predictor, is_encodable = standardization.predict(rows, fit.coefficients), True
            else:
                likelihood, predictor = sum_likelihood(self._family, rows, y, standardization, fit.coefficients)
                objective[index, :2] = likelihood.log, np.square(predictor - fit.coefficients[0]).sum()
                derivatives[index] = np.concatenate([likelihood.gradient, likelihood.information[triangle]])
                is_encodable = DERIVATIVE_FORMAT.can_represent(derivatives[index])
                is_encodable &= WIDE_RANGE_FIXED_POINT_FORMAT.can_represent(objective[index])
            min_count = self.guarded_count(site)
            singles_out = regression_singles_out_rows(self._family, y, predictor, min_count, rows.selected.patients)
            if clustered and validates and is_encodable and not index:
                scores = sum_scores_by_patient(self._family, rows, y, standardization, predictor)
                clustered["score_products"] = group.summarize(scores.T @ scores)
                singles_out |= weights_single_out_rows(np.square(scores).sum(axis=1), min_count)
            if singles_out:
                warn_of_withheld_sums(site.min_count)
            elif is_encodable:
                continue
            objective[index] = 0, 0, 1
            objective[index, 0] = derivatives[index] = np.ma.masked
        if objective[:, 2].any():
            names = (*self._validation.sum_layout(), *clustered)
            sums = {name: declare_shared(withheld_sums(layout[name][0])) for name in names}
            sums |= {"objective": group.summarize(objective), "derivatives": group.summarize(derivatives)}
            return rows.constant_sums | sums
        sums = rows.constant_sums | clustered
        sums |= {"objective": group.summarize(objective.data), "derivatives": group.summarize(derivatives.data)}
        if validates:
            spread, mean = float(state["spread"]), float(state["means"][0, -1])
            sums |= self._validation.local_sums(site, rows, y, standardization, fits, spread, mean, self.withheld)
        return sums

    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[RegressionResult]:
        """Return the result, a permanent error, or the next state, given the totals of the sites' sums for `state`."""
        rounds = round(float(state["round"]))
        try:
            return self._step(state, totals, rounds) if rounds else _continue_with(self._start(totals))
        except ConfigError as error:
            return AnalysisProgress(error)

    def _size(self, totals: NamedArrays) -> GroupSize:
        return GroupSize(
            round(totals["counts"][0]), None if self._family == "linear" else round(totals["moments"][0, -1])
        )

    def _category_sizes(self, totals: NamedArrays) -> design.CategorySizes:
        return self._design.category_sizes(totals, has_events=self._family != "linear")

    def _site_sizes(self, totals: NamedArrays) -> tuple[GroupSize, ...]:
        is_sent = self._sums_by_site and _HELD_OUT not in self.withheld
        return design.read_sizes(totals["sites"], has_events=self._family != "linear") if is_sent else ()

    def _start(self, totals: NamedArrays) -> NamedArrays:
        """Check what the first round's counts can show, and return the state of a model with only an intercept."""
        size, sizes, is_binary = self._size(totals), self._category_sizes(totals), self._family == "logistic"
        design.require_enough_rows(self._patients.overall(totals, size)[0], len(self._terms), "at all sites together")
        self._patients.require_occupied_interactions(totals)
        means = totals["moments"] / size.rows
        mean, square = means[:, -1]
        is_constant = self._family == "linear" and square - mean**2 <= 1e-14 * square
        if is_constant or design.has_one_outcome(size, is_binary=is_binary):
            raise ConfigError(
                f"The outcome {self._outcome.name!r} has the same value in all complete rows.",
                "Check the settings `outcome` and `positive` in analysis.toml, and the sites' coding of the column.",
            )
        site_sizes = self._site_sizes(totals) if self._settings.site_effects else ()
        if any(design.has_one_outcome(site_size, is_binary=is_binary) for site_size in site_sizes):
            raise ConfigError(  # Errors are published, and naming the site would reveal the outcome of all its rows.
                f"The site effects have no finite estimates, because the outcome {self._outcome.name!r} does not vary "
                f"at one or more sites.",
                "Remove `site_effects` from analysis.toml, or ask each site to check its values of that column.",
            )
        if not self._settings.ridge:
            design.require_no_separating_category(sizes, "regression", is_binary=is_binary)
        kept = np.r_[np.ones(len(self._leading_terms), bool), self._design.resolve_empty_categories(sizes)[1]]
        start = np.zeros(len(self._terms))
        if self._family != "linear":
            start[0] = special.logit(mean) if is_binary else np.log(min(1.0, mean))
        if self._exposure:
            start[0] -= np.log(totals["person_time"] / size.rows)
        fits = np.tile(Fit(start, start, 0.0, kept).to_vector(), (self._fit_count, 1))
        return {"round": np.ones(()), "validate": np.zeros(()), "spread": np.zeros(()), "means": means, "fits": fits}

    def _likelihood(self, totals: NamedArrays, index: int) -> LogLikelihoodWithDerivatives | None:
        (log, _, overflows), columns = totals["objective"][index], len(self._terms)
        gradient, triangle = np.split(totals["derivatives"][index], [columns])
        if overflows:
            return None
        return LogLikelihoodWithDerivatives(float(log), gradient, symmetric_from_triangle(triangle, columns))

    def _step(self, state: NamedArrays, totals: NamedArrays, rounds: int) -> AnalysisProgress[RegressionResult]:
        size, standardization = self._size(totals), self._standardize(state["means"])
        unit = standardization.outcome_scale if self._family == "poisson" else 1.0
        events = _count_effective_events(size, is_binary=self._family == "logistic") / unit
        # As in a Cox model, the penalty applies to columns that are scaled by their sample standard deviation.
        ridge, leading = self._settings.ridge / unit * size.rows / (size.rows - 1), len(self._leading_terms)
        fits, distance, is_linear = self._read_fits(state), 0.0, self._family == "linear"
        for index, fit in enumerate(fits):
            if fit.failed:
                continue
            likelihood = self._likelihood(totals, index)
            if likelihood is not None:
                unpenalized, likelihood = likelihood, likelihood.with_ridge_penalty(fit.coefficients, ridge, leading)
                if rounds == 1:
                    usable = fit.kept & find_varying_columns(unpenalized.information, leading, events)
                    information = likelihood.information * np.outer(usable, usable)
                    fit = replace(fit, kept=find_independent_columns(information, events))
            fits[index], remaining = fit.advance(likelihood, events, can_overshoot=rounds > 1 and not is_linear)
            if rounds >= MAX_FIT_ROUNDS and remaining > CONVERGENCE_TOLERANCE:
                fits[index], remaining = replace(fits[index], failed=True), 0.0
            distance = max(distance, remaining)
        if fits[0].failed:
            raise self._explain_failure(fits[0], totals, rounds)
        if state["validate"] > 0.5 and distance <= CONVERGENCE_TOLERANCE and not totals["objective"][:, 2].any():
            return AnalysisProgress(self._read_result(totals, standardization, fits))
        return _continue_with(
            {
                "round": np.array(rounds + 1.0),
                "validate": np.array(float(is_linear or distance <= VALIDATION_TOLERANCE)),
                "spread": np.sqrt(totals["objective"][0, 1] / size.rows),
                "means": state["means"],
                "fits": np.array([fit.to_vector() for fit in fits]),
            }
        )

    def _explain_failure(self, fit: Fit, totals: NamedArrays, rounds: int) -> ConfigError:
        """Return an error that names the predictors along which the likelihood has no maximum."""
        direction, likelihood = np.abs(fit.step), self._likelihood(totals, 0)
        is_collinear = (rounds == 1 or self._family == "linear") and likelihood is not None
        if is_collinear and likelihood is not None:
            direction[fit.kept] = np.abs(np.linalg.eigh(likelihood.information[np.ix_(fit.kept, fit.kept)])[1][:, 0])
        direction = direction[len(self._leading_terms) :]
        involved = np.flatnonzero(direction >= direction.max() / 4)
        columns = [*dict.fromkeys(self._design.terms[index].column for index in involved)]
        if not is_collinear:
            error = design.separation_error(columns, "regression")
            return ConfigError(error.args[0] + f" {WITHHELD_SUMS_HINT}" * (rounds >= MAX_FIT_ROUNDS), error.hint)
        return ConfigError(
            f"The predictors {', '.join(map(repr, columns))} are almost collinear, so they cannot be estimated.",
            "Remove one of them, or set `ridge = 1` in [regression].",
        )

    def _read_result(self, totals: NamedArrays, scales: Standardization, fits: Sequence[Fit]) -> RegressionResult:
        size, sizes, fit, unit = self._size(totals), self._category_sizes(totals), fits[0], scales.outcome_scale
        predictor_terms, used, warnings = self._design.resolve_empty_categories(sizes)
        terms, leading = self._leading_terms + predictor_terms, len(self._leading_terms)
        dropped = np.flatnonzero(np.r_[np.ones(leading, bool), used] & ~fit.kept)
        warnings += [design.warn_of_collinear_term(terms[index]) for index in dropped]
        degrees, patients = size.rows - int(fit.kept.sum()), self._patients.overall(totals, size)
        deviance, dispersion = self._read_deviance(totals, unit, degrees)
        warnings += self._warn_of_outcome(totals, patients, degrees, dispersion)
        performance, subgroups, apparent_warnings = self._validation.read_apparent(totals, unit)
        warnings += map(ModelWarning, self.describe_withheld())
        sent = fits[:1] if _HELD_OUT in self.withheld else fits
        held_out, held_out_warnings = self._validation.read_held_out(totals, unit, sent, terms)
        likelihood = self._likelihood(totals, 0)
        assert likelihood is not None
        two_valued = count_bounds.bound_regression_counts(
            self._family, self._outcome.name, self._terms, totals["moments"], scales, likelihood
        )
        values, covariance = self._read_estimates(totals, scales, fit, likelihood)
        t_degrees = degrees if self._family == "linear" and not self._selector.is_clustered else None
        support = count_bounds.limit_support(terms, self._find_support(totals, predictor_terms), two_valued)
        coefficients = [
            replace(make_coefficient(term, value, error, t_degrees), support=count)
            for term, value, error, count in zip(
                terms, values.tolist(), np.sqrt(np.diag(covariance)).tolist(), support, strict=True
            )
        ]
        effects = self._design.group_by_effect(coefficients[leading:])
        return RegressionResult(
            family=self._family,
            outcome=self._outcome.name,
            positive=self._positive,
            size=size,
            excluded_rows=round(totals["counts"][1]),
            coefficients=(coefficients[0], *coefficients[leading:], *coefficients[1:leading]),
            category_sizes=sizes,
            site_sizes=self._site_sizes(totals),
            ridge=self._settings.ridge,
            threshold=self._settings.threshold,
            deviance=deviance,
            dispersion=dispersion,
            performance=performance,
            subgroups={name: parts for name, parts in subgroups.items() if parts or not self.withheld},
            held_out=held_out,
            warnings=(*warnings, *apparent_warnings, *held_out_warnings),
            two_valued=two_valued,
            flow=self._selector.read_flow(totals, size.rows, round(totals["counts"][1])),
            patients=tuple(patients),
            joint_tests=run_wald_tests(effects, coefficients[leading:], covariance[leading:, leading:], t_degrees),
            subgroup_effects=estimate_subgroup_effects(
                self._design, coefficients[leading:], covariance[leading:, leading:], t_degrees
            ),
            person_time=float(totals["person_time"]) if self._exposure else None,
        )

    def _read_deviance(self, totals: NamedArrays, unit: float, degrees: int) -> tuple[float, float | None]:
        """Return the deviance and the dispersion."""
        if self._family == "poisson":
            pearson, deviance = (unit * totals["pearson_and_deviance"]).tolist()
            return deviance, pearson / degrees
        deviance = -2 * float(totals["objective"][0, 0]) * unit**2
        return deviance, deviance / degrees if self._family == "linear" else None

    def _warn_of_outcome(
        self, totals: NamedArrays, patients: Sequence[int], degrees: int, dispersion: float | None
    ) -> Iterator[ModelWarning]:
        if self._family == "linear":
            return
        size, is_clustered = self._size(totals), self._selector.is_clustered
        events = min(patients) if is_clustered else _count_effective_events(size, is_binary=self._family == "logistic")
        yield from design.warn_of_few_events(events, size.rows - degrees - 1)
        # Clustered errors allow for overdispersion, and Pearson's statistic does not measure it for a binary outcome.
        is_relevant = not is_clustered and totals["moments"][0, -1] != totals["moments"][1, -1]
        if (
            is_relevant
            and dispersion
            and dispersion > MAX_ACCEPTABLE_DISPERSION
            and special.chdtrc(degrees, dispersion * degrees) < 0.001
        ):
            text = (
                f"The counts are overdispersed: they vary {dispersion:.1f} times as much as a Poisson model assumes. "
                f"The confidence intervals are therefore too narrow, and the p-values too small."
            )
            yield ModelWarning(text, column=self._outcome.name)
        if totals["counts"][2]:
            text = "At least one site has no events in its complete rows. Check that all sites code the outcome alike."
            yield ModelWarning(text, column=self._outcome.name)

    def _find_support(self, totals: NamedArrays, predictor_terms: Sequence[Term]) -> list[int]:
        intercept, *predictors = self._patients.find_support(totals, self._size(totals), predictor_terms)
        if not self._settings.site_effects:
            return [intercept, *predictors]
        counts = totals.get("site_patients", self._patients.from_sizes(self._site_sizes(totals)))
        first, *others = map(round, counts.min(axis=0).tolist())
        return [*(min(first, count) for count in (intercept, *others)), *predictors]

    def _read_estimates(
        self, totals: NamedArrays, scales: Standardization, fit: Fit, likelihood: LogLikelihoodWithDerivatives
    ) -> tuple[FloatArray, FloatArray]:
        """Return the coefficients and their covariance in the original units. A penalized model's covariance is 0."""
        transform = np.diag(1 / scales.scale)
        transform[0] -= scales.center / scales.scale
        transform, is_linear = transform[:, fit.kept], self._family == "linear"
        values = transform @ fit.coefficients[fit.kept]
        if is_linear:
            values *= scales.outcome_scale
        values[0] += scales.outcome_center if is_linear else np.log(scales.outcome_scale)
        values[~fit.kept] = np.nan
        if self._settings.ridge:
            return values, np.zeros((len(values),) * 2)
        size, block = self._size(totals), np.ix_(fit.kept, fit.kept)
        covariance, degrees = np.linalg.inv(likelihood.information[block]), size.rows - fit.kept.sum()
        if self._selector.is_clustered:
            patients = self._patients.overall(totals, size)[0]
            correction = patients / max(patients - 1, 1) * (size.rows - 1) / degrees
            covariance = correction * covariance @ totals["score_products"][block] @ covariance
        else:
            covariance *= -2 * likelihood.log / degrees if is_linear else 1 / scales.outcome_scale
        return values, transform @ covariance @ transform.T * (scales.outcome_scale**2 if is_linear else 1)


def _find_outcome(
    plan: AnalysisPlan, settings: RegressionSettings, formula: Formula
) -> tuple[ColumnDefinition, tuple[str, ...]]:
    """Return the outcome column and its values that count as the event, or raise `ConfigError` if it is unsuitable."""
    family, shared = settings.family, plan.settings.outcome or plan.dictionary.label
    if formula.strata:
        raise ConfigError("Only a Cox model can have strata().", "Use the column as a predictor instead.")
    if formula.offset and family != "poisson":
        raise ConfigError(f"A {family} regression cannot have an offset.", 'Set `family = "poisson"` to model rates.')
    name = formula.outcome or shared
    chosen = settings.positive or (plan.settings.positive if name == shared else ())
    plan = replace(plan, settings=plan.settings.model_copy(update={"outcome": name, "positive": chosen}))
    column = outcome_column(plan)
    if column is None:
        raise ConfigError("The regression has no outcome.", "Set `outcome` in analysis.toml, or `label` in data.toml.")
    positive = positive_categories(plan)
    if column.is_numeric and not category_names(column):
        return column, ("1",) if family == "logistic" else ()
    if family != "logistic" and not formula.offset:
        raise ConfigError(
            f"The outcome {column.name!r} of a {family} regression must be numeric.",
            'Choose a numeric outcome, or set `family = "logistic"` in analysis.toml.'
            + " For the rate of an event, add offset(log(TIME)) to the formula." * (family == "poisson"),
        )
    if not positive:
        raise ConfigError(
            f"The outcome {column.name!r} of this regression must be binary.",
            "List the categories that count as the event in the setting `positive` in analysis.toml.",
        )
    if settings.formula and not chosen and (suggests_censoring(name) or not obvious_event(column.allowed_values)):
        raise ConfigError(
            f"It is unclear which category of the outcome {column.name!r} is the event.",
            f"Set `positive` in analysis.toml to a list with one of: {', '.join(column.allowed_values)}.",
        )
    return column, positive


def _count_effective_events(size: GroupSize, *, is_binary: bool) -> int:
    """Return the count that limits a model's information: the rarer outcome, the events, or else the rows."""
    if size.events is None:
        return size.rows
    return min(size.events, size.rows - size.events) if is_binary else size.events


def _continue_with(state: NamedArrays) -> AnalysisProgress[RegressionResult]:
    hint = f"Allow more rounds. Most fits need fewer than 10, and none needs more than {MAX_FIT_ROUNDS + 2}."
    return AnalysisProgress(SwarmError("The regression has not converged yet.", hint), state)
