"""The files of a new project or study with built-in analyses."""

from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypeAlias

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_FILE
from swarmp2p.common.toml_output import toml_string
from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, parse_data_dictionary_text
from swarmp2p.programs.statistics_program import ANALYSIS_FILE, BUILTIN_SCRIPT
from swarmp2p.statistics.analyses.settings import AskForEvent, obvious_event, suggests_censoring

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.drafted_regression import DraftedRegression

StatisticsScope: TypeAlias = Literal["cohort", "all"]
DEFAULT_MAX_ROUNDS = 200

_DRAFT = """\
# The swarm settings of the analyses. Secure aggregation is added automatically from three sites on.
name = {name}
# Describe what the sites analyze, with which data, and why. The purpose cannot be changed later.
purpose = {purpose}
# The swarm stops as soon as all analyses have ended, usually after far fewer rounds than max_rounds.
rounds = {{ sync_interval = 1, max_rounds = {max_rounds} }}
# The time in seconds that a slow site needs for one pass over its table.
timing.interval = 10
# A site that crashed during secure aggregation can delay each of the next few rounds by this many seconds. The value must
# be at least three times the interval. Slow sites are always awaited, whatever the value is.
timing.collect_timeout = 30
"""
_COHORT = """\
# The analyses that all sites compute together. Delete a [section] to skip that analysis.
# See docs/guides/results/statistics.md for all keys. The columns are defined in data.toml.
version = 3
{outcome}
# The smallest count that the report shows. Each site can require more with min_count in its own.toml.
min_count = 10
{complete_cases}{patients}
# Counts, missing values, means, quartiles and histograms ("Table 1").
[cohort]
# columns = {columns}
# The column by which the table is split. The default is the outcome.
# by = "treatment"
"""
_COMPLETE_CASES = """\
# All analyses leave out the rows that lack a column of any model or grouping. Otherwise, two analyses can differ by a
# few patients, and the later one is then withheld. You can also list columns, or delete this line.
complete_cases = true
"""
_PATIENTS = """\
# If patients have several rows, use each one's "first" row, or "cluster" the models' standard errors by patient.
# repeated_patients = "first"
"""
_REGRESSION = """\
[regression]
# "logistic" for odds ratios, "linear" for a numeric outcome, or "poisson" for counts.
family = "{family}"
{positive}# Rows that lack the outcome or any of these columns are left out.
predictors = {predictors}
# Instead of `predictors`, you can write one `formula`, or several named ones:
# models.unadjusted = "treatment"
# models.adjusted = "C(treatment, ref='placebo') * sex + I(age / 10) + log(crp) + rcs(bmi, [20, 25, 30])"
# The next two settings reveal each site's own sums to the other sites.
site_effects = false
leave_one_site_out = false
"""
_SURVIVAL = """\
# Kaplan-Meier curves and a Cox model. Times are rounded to multiples of `interval`, and censored at `horizon`.
# [survival]
# time = "months"
# event = "died"  # Unless it is 1 or yes for an event, and 0 or no otherwise, also set `event_value`.
# interval = 1
# horizon = 60
# times = [12, 60]
# groups = "treatment"
# models.unadjusted = "treatment"
# models.adjusted = "treatment + I(age / 10)"
"""


def statistics_draft_text(name: str, purpose: str = "", max_rounds: int = DEFAULT_MAX_ROUNDS) -> str:
    """Return the `draft.toml` of built-in analyses, which suits any number of sites."""
    purpose = purpose or f"{SWARM_PURPOSE_PLACEHOLDER_PREFIX}, on what data, and what for."
    return _DRAFT.format(name=toml_string(name[:64]), purpose=toml_string(purpose), max_rounds=max_rounds)


def draft_statistics_program(
    dictionary_text: str, scope: StatisticsScope, table: Path | None = None, ask: AskForEvent | None = None
) -> tuple[dict[str, str], list[str]]:
    """Return the files of a built-in program by name, and notes for the proposer.

    Args:
        dictionary_text: The text of `data.toml`.
        scope: Whether to draft a regression beside the cohort table.
        table: The proposer's table. The regression gets only the predictors that it supports.
        ask: The question for the outcome's event, if its categories do not show which one that is.
    """
    from swarmp2p.statistics.analyses.drafted_regression import draft_regression  # It needs pandas, which is optional.

    dictionary = parse_data_dictionary_text(dictionary_text)
    regression = draft_regression(dictionary, table, ask) if scope == "all" else None
    files = {
        TRAINING_SCRIPT_FILE: BUILTIN_SCRIPT,
        ANALYSIS_FILE: _draft_analysis(dictionary, regression),
        DATA_DICTIONARY_FILE: dictionary_text,
    }
    return files, regression.notes if regression else []


def _draft_analysis(dictionary: DataDictionary, regression: "DraftedRegression | None") -> str:
    usable = [column.name for column in dictionary.fields if column.is_numeric or column.allowed_values]
    label = next((column for column in dictionary.fields if column.name == dictionary.label), None)
    categories = label.allowed_values if label else ()
    outcome = f"outcome = {toml_string(label.name)}" if label else '# outcome = "COLUMN"'
    if len(categories) > 1:
        # Only a person can tell which of several categories are events, so a guess applies only to the regression.
        event = None if suggests_censoring(dictionary.label) else obvious_event(categories)
        if regression and not regression.is_event_guessed:
            event = regression.event
        setting = f"positive = {_list([event])}" if event else f"# positive = {_list([*categories[1:]])}"
        outcome += f"\n# The categories that count as the event.\n{setting}"
    text = _COHORT.format(
        complete_cases=_COMPLETE_CASES * bool(regression),
        patients=_PATIENTS * bool(dictionary.patient_id),
        outcome=outcome,
        columns=_list(usable),
    )
    if regression is None:
        return text
    is_numeric = label is not None and label.is_numeric
    guess = ""
    if regression.event and regression.is_event_guessed:
        guess = f"# The event of the regressions is a guess, so check it.\npositive = {_list([regression.event])}\n"
    table = _REGRESSION.format(
        family="linear" if is_numeric else "logistic", positive=guess, predictors=_list(regression.predictors)
    )
    if not regression.predictors or not (is_numeric or regression.event):
        lines = (line if line.startswith("#") else f"# {line}" for line in table.splitlines(keepends=True))
        table = "# A regression needs an `outcome`, its `positive` categories if it has any, and predictors.\n"
        table += "".join(lines)
    return f"{text}\n{table}\n{_SURVIVAL}"


def _list(names: list[str]) -> str:
    return f"[{', '.join(map(toml_string, names))}]"
