"""The result of one run, read from its verified record and signed evaluation tables. All functions block."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, TypeAlias

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.audit.record import load_record
from swarmp2p.control.audit.record_file import RecordInvalid, RecordMissing
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import SwarmError
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.reporting.external_validation import ExternalValidation
from swarmp2p.reporting.site_results import results_by_site
from swarmp2p.reporting.state import DashboardState, dashboard_state_from_record
from swarmp2p.studies.documents import Evaluation, SiteId, address_of, site_id
from swarmp2p.studies.results.attempt_manifest import deployed_manifest
from swarmp2p.studies.results.run_folder import RunFolder, has_results
from swarmp2p.studies.site import Site
from swarmp2p.studies.state import Attempt, RunState, list_studies
from swarmp2p.studies.store import DocumentStore

ValueKind: TypeAlias = Literal["held_out", "pooled", "site_mean", "reported_mean"]
VALUE_KINDS: dict[ValueKind, str] = {
    "held_out": "the held-out site's result",
    "pooled": "the result pooled over the sites' test data",
    "site_mean": "the weighted mean of the results in the sites' evaluation tables",
    "reported_mean": "the weighted mean of the results that the sites reported during training",
}
"""The ways to measure a run's best model, in order of preference."""
_NO_RESULT = "has disclosed no result"


@dataclass(frozen=True, slots=True)
class Measurement:
    """The study's metric for a run's best model, overall and at each site that has disclosed it."""

    value: float
    by_site: Mapping[SiteId, float]
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RunResult:
    """What this site can verify about a finished run.

    Attributes:
        best_model: The digest of the best model, or None if the run's record could not be read.
        best_round: The round that produced it, counting the rounds of earlier attempts.
        is_altered: Whether the record has failed verification.
    """

    measurements: Mapping[ValueKind, Measurement] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    best_model: str | None = None
    best_round: int | None = None
    is_altered: bool = False
    validation: ExternalValidation = field(default_factory=ExternalValidation)


class RunResultReader:
    """A reader of run results, which verifies a run again only if its files have changed."""

    def __init__(self) -> None:
        self._cache: dict[str, tuple[object, RunResult]] = {}

    def read(self, run: RunState, names: Mapping[SiteId, str]) -> RunResult:
        """Return a run's result, which is empty if the run has not finished."""
        if (attempt := run.reported) is None:
            return RunResult()
        folder = RunFolder(attempt)
        if not has_results(run):
            return RunResult(notes=("results not fetched yet",))
        files = sorted([*folder.home.glob("record/*"), *folder.home.glob("sites/*/*.json")])
        version = ([(path, path.stat().st_ctime_ns, path.stat().st_size) for path in files], dict(names))
        if attempt.id not in self._cache or self._cache[attempt.id][0] != version:
            self._cache[attempt.id] = version, _verify_and_measure(attempt, names)
        result = self._cache[attempt.id][1]
        if result.best_model is None:
            return result
        if run.plan.held_out is not None:
            return _with_held_out_result(result, run, run.plan.held_out, names)
        validation, notes = _read_validation(run, result.best_model, names)
        return replace(result, validation=validation, notes=(*result.notes, *notes))


def _verify_and_measure(attempt: Attempt, names: Mapping[SiteId, str]) -> RunResult:
    folder = RunFolder(attempt)
    try:
        manifest = deployed_manifest(attempt)
        record = load_record(folder.record_file, manifest)
    except RecordInvalid as error:
        return RunResult(notes=(f"the record fails verification: {error.args[0]}",), is_altered=True)
    except RecordMissing:
        return RunResult(notes=("the record is missing",))
    except (SwarmError, OSError) as error:
        return RunResult(notes=(f"the record cannot be read: {error}",))
    if not record.is_complete:  # A folder is settled only with a complete record.
        return RunResult(notes=("the record fails verification: its end is missing",), is_altered=True)
    state = dashboard_state_from_record(record, manifest, folder.home)
    round_, sites = state.summarize().best.contract_round, {key: site for site, key in attempt.keys.items()}
    measurements, notes = _measure_from_tables(state, sites, names)
    if (mean := state.past.mean_metric(round_)) is not None:
        reports = state.past.reports[round_].items()
        values = {site_id(owner): report.metric for owner, report in reports if report.metric is not None}
        measurements["reported_mean"] = _measurement(mean, values, set(values), sites, names)
    notes = notes if attempt.run.study.plan.tell else ()
    if state.best_label != "best":
        notes = (*notes, "the latest model, because too few sites validated")
    return RunResult(measurements, notes, record.best.hex(), attempt.start.rounds_done + round_)


def _measure_from_tables(
    state: DashboardState, sites: Mapping[str, SiteId], names: Mapping[SiteId, str]
) -> tuple[dict[ValueKind, Measurement], tuple[str, ...]]:
    """Measure the best model as `swarmp2p sites` does. `sites` maps the swarm's keys to their sites."""
    results, metric, measurements = results_by_site(state), state.manifest.metric.name, dict[ValueKind, Measurement]()
    signers = {table["member"] for table in results["statements"]}
    missing = sorted(names[site] for key, site in sites.items() if key not in signers)
    notes: tuple[str, ...] = (f"no evaluation table from {join_with_and(missing)}",) if missing else ()
    best: dict[str, Any] = next((model for model in results["models"] if model["best"]), {"sites": [], "together": []})
    redacted_keys = {row["member"] for row in best["sites"] if row["is_redacted"]}
    if redacted := sorted(names[site] for key, site in sites.items() if key in redacted_keys):
        notes = (*notes, f"the results of {join_with_and(redacted)} are withheld or rounded to hide a count below ten")
    rows = {row["member"]: row for row in best["sites"] if metric in row["metrics"]}
    values = {key: row["metrics"][metric]["value"] for key, row in rows.items()}
    if pooled := [row for row in best["together"] if metric in row["metrics"]]:
        widest = max(pooled, key=lambda row: len(row["members"]))
        value = widest["metrics"][metric]["value"]
        measurements["pooled"] = _measurement(value, values, {*widest["members"]}, sites, names)
    weights = {key: row["cases"] for key, row in rows.items()}
    if not all(weights.values()):  # Without the numbers of test cases, the sites count as they did in training.
        trained = {owner: weight for item in state.past.rounds.values() for owner, weight in item.weights.items()}
        weights = {key: trained[address_of(key)] for key in rows if trained.get(address_of(key))}
    if weights:
        mean = sum(values[key] * weight for key, weight in weights.items()) / sum(weights.values())
        measurements["site_mean"] = _measurement(mean, values, {*weights}, sites, names)
    return measurements, notes


def _measurement(
    value: float,
    values: Mapping[str, float],
    covered: set[str],
    sites: Mapping[str, SiteId],
    names: Mapping[SiteId, str],
) -> Measurement:
    left_out = sorted(names[site] for key, site in sites.items() if key not in covered)
    notes = (f"the value does not include {join_with_and(left_out)}",) if left_out else ()
    return Measurement(value, {sites[key]: item for key, item in values.items() if key in sites}, notes)


def _with_held_out_result(result: RunResult, run: RunState, site: SiteId, names: Mapping[SiteId, str]) -> RunResult:
    """Replace the training sites' measurements, which say nothing about an unseen site, with the held-out site's."""
    if problem := _objection_to(run.held_out_evaluation, result.best_model):
        return replace(result, measurements={}, notes=(f"{names[site]} {problem}",))
    if (metric := run.evaluations[site].metric) is None:
        return replace(result, measurements={}, notes=(f"{names[site]} {_NO_RESULT}",))
    return replace(result, measurements={"held_out": Measurement(metric, {site: metric})}, notes=())


def _objection_to(evaluation: Evaluation | None, best_model: str | None) -> str:
    if evaluation is None:
        return "has not evaluated the model yet"
    if evaluation.model != best_model:
        return "evaluated a model that is not the best one in the record"
    return ""


def _read_validation(
    run: RunState, best_model: str, names: Mapping[SiteId, str]
) -> tuple[ExternalValidation, list[str]]:
    """Return the validation sites' results, and a note about each site that has none for `best_model`."""
    results, notes = {}, []
    for site in run.study.plan.validation_sites:
        name, problem = escape_to_single_line(names[site]), _objection_to(run.evaluations.get(site), best_model)
        if not problem and (result := run.evaluations[site].result) is not None:
            results[name] = result
        else:
            notes.append(f"the validation site {name} {problem or _NO_RESULT}")
    return ExternalValidation(results), notes


def read_study_context(folder: Path) -> tuple[list[str], ExternalValidation]:
    """Return sentences about how the run in `folder` deviated from its study's plan, and its external validation.

    Both are empty for a folder that is not a study's run.
    """
    if StudyRunSettings.load(folder) is None:
        return [], ExternalValidation()
    if isinstance(attempt := _find_attempt_in(folder.resolve()), str):
        unknown = "It is not known whether this run of a study continued without one of its sites"
        return [f"{unknown}, because {attempt}."], ExternalValidation()
    run, names = attempt.run, attempt.run.study.store.names()
    sentences = [f"The run {run.title} {note.rstrip('.')}." for note in run.describe_incidents(names)]
    if any(other.deployment and other.start.rounds_done for other in run.attempts):
        sentences.append("This report covers only the rounds of one of the run's swarms.")
    record = RunFolder(attempt).record() if run.study.plan.validation_sites and attempt == run.finished else None
    validation, notes = _read_validation(run, record.best.hex(), names) if record else (ExternalValidation(), [])
    return [*sentences, *(f"In this run, {note}." for note in notes)], validation


def _find_attempt_in(folder: Path) -> Attempt | str:
    """Return the attempt whose directory is `folder`, or the reason why it cannot be found."""
    try:
        studies = list_studies(DocumentStore(Site.open(folder))) if Site.find(folder) not in (None, folder) else []
    except SwarmError:
        return "the site's key or manifest could not be read"
    attempts = (attempt for study in studies for run in study.runs for attempt in run.attempts)
    found = next((attempt for attempt in attempts if RunFolder(attempt).path == folder), None)
    return found or "its folder is not in the site's studies directory"
