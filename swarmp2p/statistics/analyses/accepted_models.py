"""The terms of a model that some sites accept, and the obstacle to each other term. No approved model is ever changed."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.common.toml_output import toml_value
from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, SiteData
from swarmp2p.statistics.analyses.disclosure_gate import DisclosureGate
from swarmp2p.statistics.analyses.formula import read_formula, split_formula
from swarmp2p.statistics.analyses.model_format import create_analyses
from swarmp2p.statistics.analyses.settings import AnalysisSettings
from swarmp2p.statistics.analyses.survival import name_model_release

MAX_TRIALS = 150
"""The number of times that the gate judges a model. It limits the time that another site's proposal can take."""
_MAX_TERMS_PER_TRIAL = 32


@dataclass(frozen=True, slots=True)
class TermChoice:
    """The terms that pass together, and all others by their obstacle. No obstacle contains a count."""

    kept: list[str]
    left_out: dict[str, list[str]]

    def describe_obstacles(self) -> Iterator[str]:
        """Yield one line for each obstacle."""
        for obstacle, terms in self.left_out.items():
            yield escape_to_single_line(f"{', '.join(terms)}: {obstacle}")


def choose_terms(terms: Sequence[str], find_obstacle: Callable[[list[str]], str]) -> TermChoice:
    """Keep each term that passes together with the earlier ones. Terms are tried in blocks, which are halved if they fail."""
    choice = TermChoice([], {})
    pending = [[*terms[start : start + _MAX_TERMS_PER_TRIAL]] for start in range(0, len(terms), _MAX_TERMS_PER_TRIAL)]
    for _ in range(MAX_TRIALS):
        if not pending:
            return choice
        block = pending.pop(0)
        if not (obstacle := find_obstacle(choice.kept + block)):
            choice.kept.extend(block)
        elif len(block) == 1:
            choice.left_out.setdefault(obstacle, []).extend(block)
        else:
            pending[:0] = block[: len(block) // 2], block[len(block) // 2 :]
    if pending:
        choice.left_out["not tried, because the model has too many obstacles"] = [x for block in pending for x in block]
    return choice


def find_gate_obstacle(plan: AnalysisPlan, section: str, sites: Sequence[SiteData]) -> str:
    """Return why one of the sites refuses the model of a section, or an empty string if all accept it."""
    try:
        narrowed = replace(plan, settings=_narrow_cohort(plan))
        gate = DisclosureGate(narrowed, create_analyses(narrowed))
        for site in sites:
            if finding := gate.find_refusal(site, section, name_model_release(section)):
                if finding.check.kind == "rows":
                    return "too few patients with complete rows for this number of coefficients"
                obstacle = f"too few patients in {gate.describe_finding(site, finding)}"
                release = finding.check.release
                if release.difference_hint and finding.check.other not in (None, release):
                    return f"{obstacle}.{release.difference_hint}"
                return obstacle
    except ConfigError as error:
        return str(error.args[0])
    return ""


@dataclass(frozen=True, slots=True)
class AcceptedModel:
    """The remainder of a refused model, with the `key` and `value` that `analysis.toml` needs for it."""

    section: str
    choice: TermChoice
    key: str
    value: str | list[str]

    def describe(self) -> list[str]:
        """Return lines that the site can pass on to the proposer."""
        table = f"[{self.section.partition(':')[0]}]"
        lines = [f"All obstacles to `{self.key}` under {table}, by term:"]
        lines += (f"  {line}" for line in self.choice.describe_obstacles())
        if not self.choice.kept:
            return [*lines, "No part of this model passes without consent."]
        setting = escape_to_single_line(f"{self.key} = {toml_value(self.value)}")
        return [
            *lines,
            "This model passes without consent, if the proposer writes it in a new proposal:",
            f"  {setting}",
        ]


def find_accepted_models(plan: AnalysisPlan, sites: Sequence[SiteData]) -> list[AcceptedModel]:
    """Reduce each model that one of the sites refuses without consent. Later models assume the earlier reductions."""
    sites = [replace(site, sends_small_groups=False) for site in sites]
    accepted = []
    for section, model in plan.settings.list_models().items():
        if not find_gate_obstacle(plan, section, sites):
            continue
        terms = split_formula(model.formula).terms if model.formula else model.predictors
        choice = choose_terms(terms, partial(_try_terms, plan, section, sites))
        value = _write_model(plan.settings, section, choice.kept)
        name = section.partition(":")[2]
        key = f"models.{name}" if name else "formula" if model.formula else "predictors"
        if name and section.startswith("regression") and _has_own_settings(plan.settings, name):
            key += ".formula"
        accepted.append(AcceptedModel(section, choice, key, value))
        if choice.kept:
            plan = replace(plan, settings=_replace_model(plan.settings, section, value))
    return accepted


def _try_terms(plan: AnalysisPlan, section: str, sites: Sequence[SiteData], terms: list[str]) -> str:
    settings = _replace_model(plan.settings, section, _write_model(plan.settings, section, terms))
    if (formula := settings.list_models()[section].formula) and not split_formula(formula).has_lower_order_terms:
        return "it needs a term that is left out"
    return find_gate_obstacle(replace(plan, settings=settings), section, sites)


def _write_model(settings: AnalysisSettings, section: str, terms: list[str]) -> str | list[str]:
    formula = settings.list_models()[section].formula
    return split_formula(formula).write(terms) if formula else terms


def _has_own_settings(settings: AnalysisSettings, name: str) -> bool:
    return bool(settings.regression and settings.regression.models[name].model_fields_set != {"formula"})


def _replace_model(settings: AnalysisSettings, section: str, value: str | list[str]) -> AnalysisSettings:
    kind, _, name = section.partition(":")
    table = getattr(settings, kind)
    changes: dict[str, Any] = {"formula": value} if isinstance(value, str) else {"predictors": tuple(value)}
    if name:
        model = table.models[name].model_copy(update=changes) if kind == "regression" else value
        changes = {"models": {**table.models, name: model}}
    return settings.model_copy(update={kind: table.model_copy(update=changes)})


def _narrow_cohort(plan: AnalysisPlan) -> AnalysisSettings:
    """Leave out the cohort table's columns that no model sums. They cannot affect a model, and a table can be wide."""
    settings = plan.settings
    if settings.cohort is None:
        return settings
    used = {settings.outcome, plan.dictionary.label}
    for section, model in settings.list_models().items():
        formula = read_formula(plan, model, section.partition(":")[0])
        factors = (*(factor for effect in formula.effects for factor in effect), formula.offset)
        used |= {formula.outcome, *(each.column.name for each in factors if each), *(x.name for x in formula.strata)}
    if settings.regression:
        used.update(settings.regression.subgroups)
    if settings.survival:
        used.update([settings.survival.time, settings.survival.event, settings.survival.groups])
    described = settings.cohort.columns
    if described is None:
        described = tuple(each.name for each in plan.dictionary.fields if each.is_numeric or each.allowed_values)
    columns = tuple(name for name in described if name in used) or described[:1]
    return settings.model_copy(update={"cohort": settings.cohort.model_copy(update={"columns": columns})})
