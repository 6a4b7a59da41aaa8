"""The sections of `REVIEW.md` that describe built-in analyses, in place of those about training a model."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import describe_tolerated_colluders, join_with_and
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    SiteSettings,
)
from swarmp2p.programs.project_dir import DATA_DIR, ProjectDir
from swarmp2p.project.reviews.approval import SMALL_GROUPS_HEADING
from swarmp2p.project.reviews.markdown import code_span, join_paragraphs
from swarmp2p.project.statistics_site import read_small_groups
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import read_table_settings
from swarmp2p.statistics.analyses.settings import ModelSettings, RegressionSettings, SurvivalSettings
from swarmp2p.statistics.analyses.swarm_settings import require_allowed_by_site, require_suitable_swarm_settings
from swarmp2p.statistics.report.disclosure import ROUNDING_BASE

_SUMMARY = (
    "This is a proposal for built-in statistical analyses. The sites add up sums over their rows, and get the results "
    "of an analysis of the pooled data. No rows are sent, but sums can reveal individual rows, as described below. "
    "**No code of the proposer runs.** The program consists "
    "of two settings files and swarmp2p's own `train.py`, which this site has recognized byte for byte. Where this "
    "document mentions a training script or a model, it means that program and the sums."
)


def adapt_review_to_statistics(
    summary: list[str],
    sections: Mapping[str, list[str]],
    folder: ProjectDir,
    program: TrainingScriptBundle,
    terms: Manifest,
    study_sites: Sequence[str] = (),
) -> tuple[list[str], dict[str, list[str]]]:
    """Return a review's summary and sections, with descriptions of a built-in program instead of those of training.

    Raises:
        ConfigError: If the program, the swarm's settings or the site's `own.toml` is invalid, or `own.toml` rules out
            the analyses.
    """
    require_package_extra_installed("statistics", "pandas")
    require_suitable_swarm_settings(terms)
    files = AnalysisFiles.from_program(program.files)
    own = read_table_settings(next(iter(folder.own_data), folder / DATA_DIR / "table.csv"), files.dictionary)
    require_allowed_by_site(files.settings, len(terms.founders), own)
    adapted = {}
    for heading, lines in sections.items():
        if heading.startswith("Data that leaves this site"):
            adapted["What is computed"] = _bullets(_describe_analyses(files))
            adapted["This site's disclosure settings"] = _disclosure_section(files, own)
            adapted[SMALL_GROUPS_HEADING] = _small_groups_section(folder, files, terms, study_sites)
        elif heading == "Enforced and unenforced guarantees":
            adapted["What this site enforces"] = _bullets(
                f"Enforced: {text}" for text in _describe_checks(files, terms)
            )
            adapted["What the other sites can learn"] = _bullets(_describe_disclosures(files, own, terms))
        else:
            adapted[heading] = lines
    return [_SUMMARY, *summary[1:]], adapted


def summarize_statistics_disclosure(terms: Manifest) -> dict[str, str]:
    """Condense the section “What the other sites can learn” for the review's summary, by topic."""
    return {
        "What is sent": "Counts, histograms and other sums over this site's rows, but no data files.",
        "Who sees it": "Every site gets the exact totals, including small counts. "
        + (
            "Secure aggregation hides this site's share, unless an analysis has results by site or the others collude."
            if terms.masked
            else "The other site can compute this site's own sums from them."
        ),
        "Permanent record": "A blockchain keeps this site's identifiers and times of activity, but no counts.",
        "Main risks": "Small groups, histograms, false sums and the difference between two studies can reveal a "
        f"patient's values. Read “{SMALL_GROUPS_HEADING}” and “What the other sites can learn”.",
    }


def _bullets(texts: Iterable[str]) -> list[str]:
    return [f"* {text}" for text in texts]


def _names(columns: Iterable[str]) -> str:
    return join_with_and([*map(code_span, columns)])


def _describe_analyses(files: AnalysisFiles) -> Iterator[str]:
    settings, dictionary = files.settings, files.dictionary
    outcome = code_span(settings.outcome or dictionary.label)
    if settings.positive:
        outcome += f" (the event is any of {_names(settings.positive)})"
    if (cohort := settings.cohort) is not None:
        by_outcome = (
            f", and by the outcome {outcome} if that is categorical." if settings.outcome or dictionary.label else "."
        )
        columns = [column.name for column in dictionary.fields if column.is_numeric or column.allowed_values]
        yield (
            f"**A cohort table** of {_names(columns if cohort.columns is None else cohort.columns) or 'the outcome'}. "
            "It has counts, missing values, means, standard deviations, quartiles and histograms for all rows"
            + (f", and by {code_span(cohort.by)}." if cohort.by else by_outcome)
        )
    if (survival := settings.survival) is not None:
        values = f" (any of {_names(map(str, survival.event_value))})" if survival.event_value else ""
        yield (
            f"**Kaplan-Meier curves** of the time {code_span(survival.time)} until the event {code_span(survival.event)}"
            f"{values}, in steps of {survival.interval:g} up to {survival.horizon:g}"
            + (f", compared by {code_span(survival.groups)}." if survival.groups else ".")
            + f" The survival is also given at {', '.join(f'{time:g}' for time in survival.times)}."
            * bool(survival.times)
        )
    for model in settings.list_models().values():
        yield (
            _describe_regression(model, files) if isinstance(model, RegressionSettings) else _describe_cox_model(model)
        )
    if required := settings.complete_cases:
        names = "every column of a model, curve or grouping" if isinstance(required, bool) else _names(required)
        yield f"**All analyses use only the rows** that have {names}."
    if recoded := [column.name for column in dictionary.fields if column.codes or column.missing_values]:
        yield f"**The proposer recodes values** of {_names(recoded)}, or treats them as missing. See `data.toml` below."
    yield _describe_patients(files)


def _describe_predictors(model: ModelSettings) -> str:
    return (
        f"with the formula {code_span(' '.join(model.formula.split()))}"
        if model.formula
        else f"on {_names(model.predictors)}"
    )


def _describe_regression(model: RegressionSettings, files: AnalysisFiles) -> str:
    outcome, positive = code_span(files.settings.outcome or files.dictionary.label), files.settings.positive
    if model.family == "logistic" and not (positive or model.formula):
        positive = _find_default_event(files)
    if positive and not model.positive:
        outcome += f" (the event is any of {_names(positive)})"
    if "~" in (model.formula or ""):
        outcome = f"the formula's outcome, or else of {outcome},"
    return (
        f"**A {model.family.replace('poisson', 'Poisson')} regression** of {outcome} {_describe_predictors(model)}, with "
        "confidence intervals and measures of its performance."
        + (f" The event is any of {_names(model.positive)}." if model.positive else "")
        + " Each site has its own intercept." * model.site_effects
        + f" The coefficients have a ridge penalty of {model.ridge:g}." * bool(model.ridge)
        + (f" Performance is also reported by {_names(model.subgroups)}." if model.subgroups else "")
        + " The model is also fitted without each site in turn, and tested at that site." * model.leave_one_site_out
    )


def _find_default_event(files: AnalysisFiles) -> tuple[str, ...]:
    """Return the category that counts as the event without `positive`, unless it is yes or 1."""
    from swarmp2p.statistics.analyses.analysis import AnalysisPlan  # These need pandas, which is optional.
    from swarmp2p.statistics.analyses.outcome import positive_categories

    positive = positive_categories(AnalysisPlan(files.settings, files.dictionary, 1))
    return () if positive in (("yes",), ("1",)) else positive


def _describe_cox_model(model: SurvivalSettings) -> str:
    baseline = "stratified by site" if model.stratified else "with one baseline for all sites"
    return f"**A Cox model** of that event {_describe_predictors(model)}, {baseline}."


def _describe_patients(files: AnalysisFiles) -> str:
    if not (column := files.dictionary.patient_id):
        return (
            "**Each row counts as one patient,** because `data.toml` has no `patientId`. If a patient has several rows "
            "here, the results and the minimum counts are wrong."
        )
    treatment = {
        "refuse": "The site refuses if a patient has several rows.",
        "first": "Only each patient's first row is used.",
        "cluster": "Models use all of a patient's rows, and the other analyses use the first.",
    }[files.settings.repeated_patients]
    return (
        f"**Patients are counted** by the column {code_span(column)}, whose values never leave this site. {treatment}"
    )


def _disclosure_section(files: AnalysisFiles, own: SiteSettings) -> list[str]:
    minimum = max(own.min_count, files.settings.min_count)
    return join_paragraphs(
        f"This site refuses to contribute if an analysis has fewer than {minimum:,} usable patients here, and reports "
        f"redact counts below {minimum:,} or a higher minimum of another site. That is the larger of this site's "
        f"`min_count` ({own.min_count:,}) and the proposal's `min_count` ({files.settings.min_count:,}).",
        f"Reports round the other counts to multiples of {ROUNDING_BASE}, and show zeros. Their estimates come from the "
        "exact data, so a determined reader can narrow down or compute some counts. Every site can also write an exact "
        "report, which is marked as not for publication.",
        "**This proposal sets `exact_counts`.** By approving it, this site agrees that the report's main tables show large "
        "counts without rounding. Readers can then compute some small counts by subtraction."
        * files.settings.exact_counts,
        f"This site {'agrees' if own.shares_site_statistics else 'does not agree'} to a description of its own rows in "
        f"a cohort table (`share_site_statistics`).",
        f"This site {'allows' if own.allows_two_sites else 'refuses'} analyses of only two sites "
        f"(`allow_two_sites`), and {'allows' if own.allows_unstratified_cox else 'refuses'} Cox models that "
        f"are not stratified (`allow_unstratified_cox`).",
        f"No analysis can read {_names(own.private_columns)} (`private_columns`)." if own.private_columns else "",
        "These settings are in the `own.toml` beside this site's table, which the proposer cannot change.",
    )


def _small_groups_section(
    folder: ProjectDir, files: AnalysisFiles, terms: Manifest, study_sites: Sequence[str]
) -> list[str]:
    try:
        groups = read_small_groups(folder, files, terms, study_sites)
    except ConfigError:  # The review must also be readable before the site has prepared its table.
        return ["This site cannot take part with its current data. The command that approves gives the reason."]
    lists = {
        "Even with consent, this site withholds these analyses, unless the cause is one that no site gets:": groups.refused,
        "With consent, these groups go into masked totals if the other sites report enough patients to hide them. **A "
        "site that lies about its counts can then learn these patients' values:**": groups.counted,
        "With consent, these sets are sent **whatever the other sites have.** Their counts or sums can reveal their "
        "patients' values even if no site lies, and even if those patients are also in a group above:": groups.uncounted,
    }
    if not any(lists.values()):
        return ["This site's table has no small group for these analyses. The node checks again before it sends sums."]
    lines = [
        "This section names categories that few of this site's patients have, so **do not give it to other sites.** "
        "A group is listed once, but later analyses can use it or parts of it."
    ]
    for text, items in lists.items():
        lines += ["", text, "", *_bullets(map(code_span, items))] if items else []
    if groups.needing_consent:
        lines += [
            "",
            f"**This site has {'' if groups.has_consent else 'not '}consented.** Consent is the line "
            f"{code_span(groups.consent_line)} at the top of `own.toml`. It applies to exactly this `analysis.toml` and "
            f"`data.toml` with these sites, also if the table changes. Without it, no site gets "
            f"{_names(groups.needing_consent)}.",
        ]
    if groups.alternatives:
        lines += ["", "You can pass the following on to the proposer. It has no counts.", ""]
        lines += (f"    {line}" for line in groups.alternatives)
    return lines


def _has_formula(files: AnalysisFiles) -> bool:
    return any(model.formula for model in files.settings.list_models().values())


def _describe_checks(files: AnalysisFiles, terms: Manifest) -> Iterator[str]:
    yield "The proposer cannot override this site's disclosure settings."
    yield (
        "Without its consent, this site sends no sums if a group, or the difference between two groups, has fewer "
        "patients here than its minimum count. The bins of histograms and curves and the rows with empty cells are not "
        "groups. An overlap of two predictors' categories needs only three patients, or one if it is merely counted."
    )
    yield "This site computes sums only for coefficients and histogram bins that follow from the previous totals."
    if files.settings.list_models():
        yield (
            "This site withholds a model's sums if the coefficients put nearly all weight on fewer rows than its minimum "
            "count, or than a quarter of its rows if that is less. A patient's rows count as one."
        )
    if _has_formula(files):
        yield "A formula can use only a fixed list of functions, and is never run as code."
    if files.settings.cohort is not None and terms.masked:
        yield "This site stops if the totals misstate whether it agrees to be described."


def _describe_disclosures(files: AnalysisFiles, own: SiteSettings, terms: Manifest) -> Iterator[str]:

    settings = files.settings
    yield from _describe_totals(terms)
    if settings.cohort is not None:
        yield from _describe_cohort_sums(own)
    if settings.regression is not None:
        yield from _describe_regression_sums(settings.regression)
    if settings.survival is not None:
        yield from _describe_survival_sums(settings.survival)
    yield from _describe_counts_and_residuals(files)
    yield from _describe_remaining_risks(files)


def _describe_totals(terms: Manifest) -> Iterator[str]:
    sites = len(terms.founders)
    if terms.masked:
        yield (
            f"In each of at most {terms.max_rounds:,} rounds, this site sends sums over its rows. Secure aggregation "
            f"hides them, so the others see only the totals over all {sites} sites. It tolerates "
            f"{describe_tolerated_colluders(terms)}. If all other sites collude, they can compute this site's sums."
        )
    else:
        yield (
            "**With two sites, each site learns the other's exact sums,** by subtracting its own from the totals. This "
            "includes small counts. Secure aggregation needs at least three sites."
        )
    yield (
        "**Every site gets the exact totals, before small counts are redacted.** They are in the model files, and no "
        "noise is added. Redaction protects only the printed results and the report. If all patients of a group "
        "have the same value, the totals show that."
    )


def _describe_cohort_sums(own: SiteSettings) -> Iterator[str]:
    yield (
        "To find the quantiles, the sites add up fine histograms of each numeric column by group. These reveal "
        "individual values, including approximate extremes. **Anyone who knows that a patient has a rare or missing value "
        "can learn that patient's group.** The sites "
        "also learn which of them agree to be described."
    )
    if own.shares_site_statistics:
        yield (
            "The cohort table can show this site's own counts, means and quartiles under its name, and whether they "
            "suggest another unit or coding. The site withholds its small counts before sending."
        )


def _describe_regression_sums(regression: RegressionSettings) -> Iterator[str]:
    yield (
        "The regression's totals include the cross-products of all predictors and the outcome, and so the exact "
        "table of any two categorical predictors. They also include the distribution of the predictions by outcome. "
        "**In a logistic model, anyone who knows a patient's predictors can often learn the outcome from it.**"
    )
    if regression.site_effects:
        yield (
            "**Site effects reveal this site's own sums:** its numbers of rows, patients and events, and the sum of each "
            "predictor, which includes its count in each category."
        )
    if regression.leave_one_site_out:
        yield (
            "**Leave-one-site-out validation reveals this site's own sums,** because they are the difference "
            "between the totals with and without it. Secure aggregation then does not protect this site's "
            "cross-products. The report shows the model's performance at this site under its name."
        )


def _describe_survival_sums(survival: SurvivalSettings) -> Iterator[str]:
    yield (
        "The survival totals reveal each row's group, its time on the grid and whether it had the event, but not "
        "its site. **Anyone who knows a patient's time can often learn the group and the event.**"
    )
    if not (survival.has_model or survival.models):
        return
    yield (
        "A Cox model's totals include the sums of its predictors, their risk-weighted cross-products, the rows and "
        "events in each category, and the numbers of concordant pairs."
    )
    if not survival.stratified:
        yield (
            "**A Cox model that is not stratified has sums of all predictors for each time of the grid,** which can "
            "cover as few as three patients. They can reveal a row that is alone with its value of a numeric predictor."
        )


def _describe_counts_and_residuals(files: AnalysisFiles) -> Iterator[str]:
    models = files.settings.list_models().values()
    yield "The totals include the numbers of rows and patients that were read, excluded for each reason, and analyzed."
    if models:
        yield "They include each model's numbers of patients with and without an event, overall and in each category."
    if _has_formula(files):
        yield (
            "Each term of a formula is a predictor in these sums, and an offset adds the total person-time. **With "
            "interactions, the totals give the exact table of three or more columns,** with the outcome and the sums of "
            "other predictors in its cells. A spline gives such sums for ranges of its column."
        )
    if models and files.settings.repeated_patients == "cluster":
        yield (
            "For clustered standard errors, this site sends the sum over its patients of the cross-products of their "
            "residual-weighted predictors. It withholds that sum if a few patients make up nearly all of it."
        )
    elif any(isinstance(model, SurvivalSettings) for model in models):
        yield (
            "To test proportional hazards, this site also sends a Cox model's sums weighted by the events' times and "
            "their squares. It withholds them if it has few events, or if the times of a few stand out."
        )


def _describe_remaining_risks(files: AnalysisFiles) -> Iterator[str]:
    yield (
        "The sites learn for which columns some site has a small group, and the totals of the counts that are needed to "
        "judge it. These counts, a refusal and the numbers of excluded rows can each show whether a patient has "
        "certain values."
    )
    yield (
        "The sites learn each other's names, minimum counts and package versions, and whether a site's data changed "
        "during the analyses. The blockchain records keys, times and hashes, but no counts."
    )
    yield (
        "**Comparing two studies or runs reveals their difference.** If their sets of sites differ by one site, or "
        "their data by a few rows, the totals reveal that site or those rows. Consider what this site has approved before."
    )
    yield (
        "**No site can verify another's sums.** With false sums, a dishonest site can falsify the results, and can still "
        "steer the coefficients or histogram bins for which the others compute their next sums."
    )
    if files.settings.list_models():
        yield (
            "**A dishonest site may still learn the values of a row,** especially one with extreme values, in a rare "
            "category or at a site with few events. It can combine several rounds that each pass this site's checks, or "
            "steer the measures of a model's performance. It may also isolate this site's sums."
        )
