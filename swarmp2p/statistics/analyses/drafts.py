"""The files of a new project or study with built-in analyses."""

from typing import Literal, TypeAlias

from swarmp2p.common.project_dir import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_FILE
from swarmp2p.common.statistics_program import ANALYSIS_FILE, BUILTIN_SCRIPT
from swarmp2p.common.toml_output import toml_string
from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, parse_data_dictionary_text
from swarmp2p.statistics.analyses.settings import obvious_event, suggests_censoring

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
"""
_QUICK_REJOIN = """\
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
# Rows that lack the outcome or any of these columns are left out.
predictors = {predictors}
# Instead of `predictors`, you can write one `formula`, or several named ones:
# models.unadjusted = "treatment"
# models.adjusted = "C(treatment, ref='placebo') * sex + I(age / 10) + log(crp) + rcs(bmi, [20, 25, 30])"
# The next two settings reveal each site's own sums to the other sites.
site_effects = false
leave_one_site_out = false
"""
_SURVIVAL = """\
# Kaplan-Meier curves and a Cox model. Times are rounded up to multiples of `interval`, and censored at `horizon`.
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


def statistics_draft_text(
    name: str, purpose: str = "", max_rounds: int = DEFAULT_MAX_ROUNDS, *, quick_rejoin: bool = True
) -> str:
    """Return the `draft.toml` of built-in analyses, which suits any number of sites.

    `quick_rejoin` shortens `collect_timeout`. Sites that run 0.1.0 pre-approve a cohort table only without it.
    """
    purpose = purpose or f"{SWARM_PURPOSE_PLACEHOLDER_PREFIX}, on what data, and what for."
    draft = _DRAFT.format(name=toml_string(name[:64]), purpose=toml_string(purpose), max_rounds=max_rounds)
    return draft + _QUICK_REJOIN if quick_rejoin else draft


def draft_statistics_program(dictionary_text: str, scope: StatisticsScope) -> dict[str, str]:
    """Return the files of a built-in program, with an `analysis.toml` that suits the data dictionary, by name."""
    dictionary = parse_data_dictionary_text(dictionary_text)
    return {
        TRAINING_SCRIPT_FILE: BUILTIN_SCRIPT,
        ANALYSIS_FILE: _draft_analysis(dictionary, scope),
        DATA_DICTIONARY_FILE: dictionary_text,
    }


def _draft_analysis(dictionary: DataDictionary, scope: StatisticsScope) -> str:
    usable = [column.name for column in dictionary.fields if column.is_numeric or column.allowed_values]
    label = next((column for column in dictionary.fields if column.name == dictionary.label), None)
    categories = label.allowed_values if label else ()
    outcome = f"outcome = {toml_string(label.name)}" if label else '# outcome = "COLUMN"'
    if len(categories) > 1:
        # Only a person can tell which of several categories are events.
        event = None if suggests_censoring(dictionary.label) else obvious_event(categories)
        setting = f"positive = {_list([event])}" if event else f"# positive = {_list([*categories[1:]])}"
        outcome += f"\n# The categories that count as the event.\n{setting}"
    text = _COHORT.format(
        complete_cases=_COMPLETE_CASES * (scope == "all"),
        patients=_PATIENTS * bool(dictionary.patient_id),
        outcome=outcome,
        columns=_list(usable),
    )
    if scope == "cohort":
        return text
    predictors = [name for name in usable if name != dictionary.label]
    is_numeric = label is not None and label.is_numeric
    regression = _REGRESSION.format(family="linear" if is_numeric else "logistic", predictors=_list(predictors))
    if not predictors or not (is_numeric or len(categories) == 2):
        lines = (line if line.startswith("#") else f"# {line}" for line in regression.splitlines(keepends=True))
        regression = "# A logistic regression needs an `outcome` and its `positive` categories.\n" + "".join(lines)
    return f"{text}\n{regression}\n{_SURVIVAL}"


def _list(names: list[str]) -> str:
    return f"[{', '.join(map(toml_string, names))}]"
