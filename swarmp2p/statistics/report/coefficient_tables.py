"""The predictors, coefficients, tests and warnings of a regression or Cox model."""

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from swarmp2p.statistics.analyses.factors import Categorical, Spline, is_nonlinear
from swarmp2p.statistics.analyses.formula import read_formula
from swarmp2p.statistics.analyses.outcome import find_column
from swarmp2p.statistics.analyses.regression_result import (
    Coefficient,
    HypothesisTest,
    ModelWarning,
    RegressionResult,
    Term,
)
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.survival_result import CoxResult
from swarmp2p.statistics.report.content import (
    UNDEFINED,
    Block,
    Notice,
    Plot,
    Record,
    Table,
    format_count,
    format_estimate,
    format_p_value,
    format_ratio,
    is_readable_ratio,
    tidy_estimate,
)
from swarmp2p.statistics.report.disclosure import REDACTED, Disclosure
from swarmp2p.statistics.report.flow_table import select_flow_rules


def describe_warnings(results: StatisticsResults, warnings: Iterable[ModelWarning], rules: Disclosure) -> list[Notice]:
    """Return a model's warnings, except for those that describe the outcomes of a few patients."""
    shown = (each for each in warnings if each.support is None or rules.allows(each.support))
    texts = (each.text if each.site is None else f"{results.site_names[each.site]}: {each.text}" for each in shown)
    return [Notice(text) for text in dict.fromkeys(texts)]


def describe_tests(
    name: str, title: str, subject: str, tests: Mapping[str, HypothesisTest], rules: Disclosure, note: str = ""
) -> Iterator[Block]:
    """Yield a table of chi-squared tests, if there are any. `subject` is the heading of their names."""
    rows, tidy = [], list[Record]()
    for label, (statistic, degrees, p_value, support) in tests.items():
        texts, numbers = (
            [f"{statistic:.2f}", str(degrees), format_p_value(p_value)],
            {"statistic": statistic, "df": degrees, "p.value": p_value},
        )
        rows.append([label, *(texts if rules.allows(support) else [REDACTED] * 3)])
        tidy.append({subject: label, **(numbers if rules.allows(support) else dict.fromkeys(numbers))})
    if rows:
        yield Table(name, title, [subject, "chi-squared", "degrees of freedom", "p"], rows, note, tidy=tidy)


@dataclass(frozen=True, slots=True)
class ModelTables:
    """The tables that all models have. `key` is the model's key in `StatisticsResults.all_models`."""

    results: StatisticsResults
    key: str
    model: RegressionResult | CoxResult
    rules: Disclosure

    @property
    def name(self) -> str:
        """The beginning of the model's file names, such as `cox_adjusted`."""
        kind = "cox" if isinstance(self.model, CoxResult) else "regression"
        return f"{kind}_{self.key.partition(':')[2]}" if ":" in self.key else kind

    @property
    def is_clustered(self) -> bool:
        """Whether the model uses all of a patient's rows."""
        return self.results.plan.settings.repeated_patients == "cluster"

    @property
    def _ratio_name(self) -> str | None:
        return "hazard ratio" if isinstance(self.model, CoxResult) else self.model.ratio_name

    def describe_size(self, more_texts: Mapping[str, str], more_numbers: Record, note: str = "") -> Table:
        """Return the table of the model's rows, patients and events, followed by further columns."""
        model = self.model
        count = self.rules.unrounded(*model.patients, model.patients[0] - min(model.patients)).count
        # Different reasons can exclude rows of the same patient, so only a lower bound on those patients is known.
        lost = [model.flow.read.patients - model.patients[0], *(each.patients for each in model.flow.excluded.values())]
        counts = [
            ("analyzed rows", "nobs", count(*model.flow.analyzed)),
            (
                "excluded rows",
                "n.excluded",
                select_flow_rules(self.results, self.rules).count(model.excluded_rows, max(lost)),
            ),
        ]
        if model.size.events is not None:
            counts.append(("events", "nevent", count(model.size.events, model.patients[1])))
        if self.is_clustered:
            counts.append(("patients", "n.patients", count(model.patients[0])))
        texts = {**{label: format_count(value) for label, _, value in counts}, **more_texts}
        tidy = {**{key: value for _, key, value in counts}, **more_numbers}
        return Table(f"{self.name}_counts", "Analyzed rows", [*texts], [[*texts.values()]], note, 0, tidy=[tidy])

    def describe_predictors(self) -> Table:
        """Return the table of the model's predictors, with their coding, units and reference categories."""
        settings, rows = self.results.plan.settings.list_models()[self.key], []
        references = {each.term.column: each.term.reference for each in self.model.coefficients}
        for factor, *others in read_formula(self.results.plan, settings, self.key).effects:
            if isinstance(factor, Categorical):
                coding = f"categories: {', '.join(factor.categories)}"
                references |= {} if settings.formula else {factor.name: factor.reference}
            elif isinstance(factor, Spline):
                coding = f"restricted cubic spline, knots at {', '.join(f'{knot:.10g}' for knot in factor.knots)}"
            else:
                coding = f"numeric, {factor.name if is_nonlinear(factor) else 'linear term'}"
            column = factor.column
            if not others:
                rows.append(
                    [
                        column.title or column.name,
                        coding,
                        column.unit or UNDEFINED,
                        references[column.name] or UNDEFINED,
                    ]
                )
        note = f"Formula: {' '.join(settings.formula.split())}" if settings.formula else ""
        head = ["predictor", "coding", "unit", "reference" if settings.formula else "reference in data.toml"]
        return Table(f"{self.name}_predictors", "Predictors", head, rows, note)

    def describe_coefficients(self) -> Iterator[Block]:
        """Yield the coefficient table, its forest plot, and the joint tests."""
        name, ratio_name, coefficients = f"{self.name}_coefficients", self._ratio_name, self.model.coefficients
        head = [
            "term",
            *([f"{ratio_name} (95% CI)", "coefficient"] if ratio_name else ["coefficient (95% CI)"]),
            "standard error",
            "p",
        ]
        rows = [[self._label(each.term), *self._format(each)] for each in coefficients]
        yield Table(
            name, "Coefficients", head, rows, " ".join(self._list_notes()), tidy=[*map(self._tidy, coefficients)]
        )
        series = {}
        for each in coefficients:
            effect = each.ratio if ratio_name else each.estimate
            is_drawable = each.estimate and (not ratio_name or is_readable_ratio(each.estimate))
            if effect and is_drawable and self.rules.allows(each.support) and not each.term.is_intercept:
                series[self._label(each.term)] = [tuple(math.nan if number is None else number for number in effect)]
        if series:
            caption = f"The {ratio_name or 'coefficient'} of each term, with its 95% confidence interval if it has one."
            yield Plot("ratios" if ratio_name else "differences", name, caption, series, ratio_name or "coefficient")
        yield from self._describe_subgroup_effects(head)
        note = "Wald tests that all coefficients of a term are 0."
        note += " The p-values are those of F tests." * (not ratio_name and not self.is_clustered)
        note += " A main effect's test does not include its interactions." * any(
            each.term.parts for each in coefficients
        )
        yield from describe_tests(
            f"{self.name}_joint_tests", "Joint tests", "term", self.model.joint_tests, self.rules, note
        )

    def _describe_subgroup_effects(self, head: list[str]) -> Iterator[Block]:
        rows = []
        tidy: list[Record] = []
        for subgroup, effect in self.model.subgroup_effects:
            label = ", ".join(f"{column}: {category}" for column, category in subgroup.items())
            rows.append([self._label(effect.term), label, *self._format(effect)])
            tidy.append({"subgroup": label, **self._tidy(effect)})
        if rows:
            note = "These follow from the model above. Only the test of the interaction shows whether they differ."
            head = [head[0], "subgroup", *head[1:]]
            yield Table(f"{self.name}_subgroup_effects", "Effects by subgroup", head, rows, note, 2, tidy=tidy)

    def _format(self, each: Coefficient) -> list[str]:
        if each.estimate is None or not self.rules.allows(each.support):
            return [REDACTED if each.estimate else UNDEFINED] * (4 if self._ratio_name else 3)
        tail = [
            UNDEFINED if each.standard_error is None else f"{each.standard_error:.3g}",
            format_p_value(each.p_value),
        ]
        if not self._ratio_name:
            return [format_estimate(each.estimate), *tail]
        return [
            UNDEFINED if each.term.is_intercept else format_ratio(each.estimate),
            f"{each.estimate.value:z.4g}",
            *tail,
        ]

    def _tidy(self, each: Coefficient) -> Record:
        if not self.rules.allows(each.support):
            each = Coefficient(each.term, None)
        estimate, error = tidy_estimate(each.estimate), each.standard_error
        return {
            "term": self._name_as_in_r(each.term),
            "estimate": estimate["estimate"],
            "std.error": error,
            "statistic": each.estimate.value / error if each.estimate and error else None,
            "p.value": each.p_value,
            **estimate,
            "label": self._label(each.term),
        }

    def _list_notes(self) -> Iterator[str]:
        estimated = [each for each in self.model.coefficients if each.estimate and not each.term.is_intercept]
        shown = [each.estimate for each in estimated if each.estimate and self.rules.allows(each.support)]
        if self.model.ridge:
            yield "The ridge penalty shrinks the coefficients, so they have no intervals."
        elif self.is_clustered:
            yield "The standard errors are clustered by patient."
        if any(each.term.parts for each in estimated):
            yield (
                "A term with × is an interaction, which compares two effects. The effect of a predictor in an interaction "
                "applies where the other predictors in it are at their reference category, their first knot or 0."
            )
        if len(shown) < len(estimated):
            yield (
                "A coefficient is redacted if its category or its reference has few patients, events or non-events. To "
                "choose another reference, write C(column, ref='category') in the formula."
            )
        if self._ratio_name and any(
            not is_readable_ratio(each) or 0 < (each.high or 0) - (each.low or 0) < 1e-3 for each in shown
        ):
            yield "For a more readable ratio, rescale its predictor in the formula, as in I(column / 1000)."

    def _label(self, term: Term) -> str:
        if term.parts:
            return " × ".join(f"({self._label(part)})" for part in term.parts)
        if term.site is not None:
            return f"site: {self.results.site_names[term.site]} vs {self.results.site_names[0]}"
        if term.is_intercept:
            return "intercept"
        column = find_column(self.results.plan, term.column, "predictors")
        if term.category is not None:
            return f"{column.title or column.name}: {term.category} vs {term.reference}"
        return f"{column.title or column.name}, {term.contrast or 'per unit' + f' ({column.unit})' * bool(column.unit)}"

    def _name_as_in_r(self, term: Term) -> str:
        if term.parts:
            return ":".join(map(self._name_as_in_r, term.parts))
        if term.site is not None:
            return f"site{self.results.site_names[term.site]}"
        return term.expression or term.column + (term.category or "") or "(Intercept)"
