"""The event and the predictors of a drafted regression, which are chosen with the proposer's own table."""

from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary
from swarmp2p.programs.statistics_program import ANALYSIS_FILE, MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.statistics.analyses.accepted_models import TermChoice, choose_terms, find_gate_obstacle
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, SiteData, run_in_process
from swarmp2p.statistics.analyses.outcome import category_names, read_values
from swarmp2p.statistics.analyses.plan_file import FORMAT_VERSION
from swarmp2p.statistics.analyses.program import read_table_settings
from swarmp2p.statistics.analyses.regression import RegressionAnalysis
from swarmp2p.statistics.analyses.settings import AnalysisSettings, AskForEvent, obvious_event, suggests_censoring
from swarmp2p.statistics.analyses.site_table import read_site_table
from swarmp2p.tables.reader import silence_table_read_warnings

MAX_DRAFTED_PREDICTORS = 100
MIN_SHARE_OF_COMPLETE_ROWS = 0.5
PARTNER_SIZES = (3, 2, 1)
"""The numbers of parts into which the table is divided to stand for smaller partners. The first that has a model counts."""


@dataclass(slots=True)
class DraftedRegression:
    """The choices for `[regression]`. `notes` describe the table, and are only for the proposer."""

    predictors: list[str]
    event: str | None = None
    is_event_guessed: bool = False
    notes: list[str] = field(default_factory=list)


def draft_regression(dictionary: DataDictionary, path: Path | None, ask: AskForEvent | None) -> DraftedRegression:
    """Choose the event and the predictors. Without a table at `path`, all columns are predictors."""
    label = next((column for column in dictionary.fields if column.name == dictionary.label), None)
    if label is None:
        return DraftedRegression([])
    columns = [each.name for each in dictionary.fields if (each.is_numeric or each.allowed_values) and each != label]
    draft = DraftedRegression(columns)
    if not (label.is_numeric or len(label.allowed_values) == 2):
        draft.notes.append(
            f"The outcome {label.name!r} does not have two categories, so no regression is drafted. To fit one, list "
            f"the categories that count as the event under `positive` in {ANALYSIS_FILE}."
        )
        return draft
    site = _read_site(dictionary, path, draft.notes)
    if not label.is_numeric:
        _choose_event(draft, label, site, ask)
    if site is not None and columns:
        _choose_predictors(draft, dictionary, label, site)
    return draft


def _read_site(dictionary: DataDictionary, path: Path | None, notes: list[str]) -> SiteData | None:
    try:
        if path is None:
            raise ConfigError("There is no table.")
        own = read_table_settings(path, dictionary)
        with silence_table_read_warnings():
            table = read_site_table(path, dictionary, replace(own, tolerates_codes=True))
    except ConfigError as error:
        notes.append(f"The drafted predictors could not be checked for small groups. {error.args[0]}")
        return None
    if dictionary.patient_id:
        table = table.drop_duplicates(dictionary.patient_id)
    return SiteData(table, 0, max(own.min_count, AnalysisSettings().min_count), own.shares_site_statistics)


def _choose_event(
    draft: DraftedRegression, label: ColumnDefinition, site: SiteData | None, ask: AskForEvent | None
) -> None:
    categories = label.allowed_values
    draft.event = None if suggests_censoring(label.name) else obvious_event(categories)
    if draft.event is None and ask is not None:
        draft.event = ask(label.name, categories)
    reason = ""
    if draft.event is None:
        draft.is_event_guessed = True
        draft.event = categories[1]
        reason = " That is a guess"
        if site is not None:
            codes = read_values(site.table, label)
            draft.event = category_names(label)[int((codes == 1).sum() <= (codes == 0).sum())]
            reason += ", because it is the rarer category"
        reason += f". If it is wrong, change `positive` in {ANALYSIS_FILE}."
    (other,) = {*categories} - {draft.event}
    draft.notes.append(f"The regression models the odds of {label.name} = {draft.event!r} against {other!r}.{reason}")


def _choose_predictors(
    draft: DraftedRegression, dictionary: DataDictionary, label: ColumnDefinition, site: SiteData
) -> None:
    labeled = site.table[site.table[label.name].notna()]
    columns = draft.predictors
    gaps = labeled[columns].isna().sum()
    # The columns with the fewest gaps come first, because each gap costs every analysis a row.
    candidates = sorted(columns, key=lambda name: gaps[name])
    trial = partial(_find_obstacle, dictionary, label, draft.event, replace(site, table=labeled))
    for parts in PARTNER_SIZES:
        if (choice := choose_terms(candidates[:MAX_DRAFTED_PREDICTORS], partial(trial, parts, False))).kept:
            break
    else:
        choice = choose_terms(candidates[:MAX_DRAFTED_PREDICTORS], partial(trial, 1, True))
        draft.notes.append(
            "Your table is too small for any regression without consent. "
            + ("This one needs your consent and at least three sites." if choice.kept else "None is drafted.")
        )
    if surplus := candidates[MAX_DRAFTED_PREDICTORS:]:
        choice.left_out[f"a draft has at most {MAX_DRAFTED_PREDICTORS} predictors"] = surplus
    draft.predictors = [name for name in columns if name in choice.kept]
    draft.notes += _describe_choice(choice, labeled[draft.predictors], parts)


def _find_obstacle(
    dictionary: DataDictionary,
    label: ColumnDefinition,
    event: str | None,
    site: SiteData,
    parts: int,
    consents: bool,
    predictors: list[str],
) -> str:
    """Judge a model at `site`, and at each of its `parts`. Without consent, it must suit two sites, which is strictest."""
    if site.table[predictors].notna().all(axis=1).mean() < MIN_SHARE_OF_COMPLETE_ROWS:
        return "fewer than half of the rows would be complete"
    regression = {"family": "logistic" if event else "linear", "predictors": predictors}
    settings = AnalysisSettings.model_validate(
        {
            "version": FORMAT_VERSION,
            "positive": [event] if event else [],
            "complete_cases": True,
            "cohort": {},
            "regression": regression,
        }
    )
    plan = AnalysisPlan(settings, dictionary, MIN_SITES_FOR_SECURE_AGGREGATION if consents else 2)
    site = replace(site, sends_small_groups=consents)
    if obstacle := find_gate_obstacle(plan, "regression", [site]):
        return obstacle
    numbers = np.random.default_rng(0).permutation(len(site.table)) % parts
    partners = [replace(site, table=site.table[numbers == part]) for part in range(parts) if parts > 1]
    if obstacle := find_gate_obstacle(plan, "regression", partners):
        return f"a smaller partner would have {obstacle}"
    try:
        alone = replace(plan, sites=1, settings=settings.model_copy(update={"complete_cases": False}))
        result = run_in_process(RegressionAnalysis(alone), [site])
    except SwarmError as error:
        return str(error.args[0]).rstrip(".")
    estimated = {each.term.column for each in result.coefficients if each.estimate}
    return "" if estimated >= {*predictors} else "it is constant, or follows from other predictors"


def _describe_choice(choice: TermChoice, predictors: pd.DataFrame, parts: int) -> list[str]:
    notes = []
    if choice.left_out:
        lines = ["The drafted regression leaves out these columns:"]
        lines += (f"  {line:.1000}" for line in choice.describe_obstacles())
        if parts > 1:
            lines.append(f"A smaller partner is one with 1/{parts} of your rows.")
        lines.append(f"You can add them to `predictors` in {ANALYSIS_FILE} if your partners are larger or consent.")
        notes.append("\n".join(lines))
    if incomplete := int(predictors.isna().any(axis=1).sum()):
        notes.append(
            f"{incomplete:,} of your {len(predictors):,} patients lack a predictor. All analyses, including the cohort "
            f"table, leave them out (`complete_cases` in {ANALYSIS_FILE})."
        )
    return notes
