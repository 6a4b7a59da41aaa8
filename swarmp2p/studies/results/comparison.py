"""The comparison of a study's runs, with one row for each setting of its parameters."""

import json
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from swarmp2p.control.terms.signed_json import canonical_json
from swarmp2p.studies.results.run_results import VALUE_KINDS, RunResult, RunResultReader, ValueKind
from swarmp2p.studies.state import RunState, StudyState

FOLD_PARAMETER = "fold"
"""The parameter whose values are repetitions of one setting."""


@dataclass(frozen=True, slots=True)
class RunRow:
    """One run. `value` is None if the run has no value of the comparison's kind, and `by_site` is keyed by site key."""

    label: str
    params: dict[str, Any]
    held_out: str | None
    status: str
    value: float | None
    by_site: dict[str, float]
    best_round: int | None
    best_model: str | None
    is_altered: bool
    notes: list[str]


@dataclass(frozen=True, slots=True)
class SettingRow:
    """The runs that differ only in their fold, their held-out site or their time in the schedule.

    Attributes:
        count: The number of runs that have a value, over which `mean` and `sd` are computed.
        sd: The sample standard deviation, or None with fewer than two values.
        worst_site: The site whose own results have the worst mean over these runs, which is `worst_value`.
    """

    params: dict[str, Any]
    finished: int
    planned: int
    count: int
    mean: float | None
    sd: float | None
    worst_site: str | None
    worst_value: float | None
    notes: list[str]


@dataclass(frozen=True, slots=True)
class Comparison:
    """A study's settings, best first, and its runs. All values are of the same `kind`, which is None without values."""

    study: str
    id: str
    metric: str
    maximize: bool
    kind: ValueKind | None
    site_names: dict[str, str]
    settings: list[SettingRow]
    runs: list[RunRow]
    external_validation: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    """The validation sites' results by run label. They do not affect the order of the settings."""


def compare_runs(study: StudyState, reader: RunResultReader | None = None) -> Comparison:
    """Verify the local results of a study's runs and compare them. This call blocks and contacts nobody."""
    names, reader = study.store.names(), reader or RunResultReader()
    metric = study.terms.full.metric
    results = [reader.read(run, names) for run in study.runs]
    kind = choose_value_kind(results)
    rows = [_run_row(run, result, kind, names) for run, result in zip(study.runs, results, strict=True)]
    return Comparison(
        study=study.directory.name,
        id=study.id,
        metric=metric.name,
        maximize=metric.maximize,
        kind=kind,
        site_names={site: names[site] for site in study.plan.sites},
        settings=summarize_settings(rows, names, maximize=metric.maximize),
        runs=rows,
        external_validation={
            row.label: result.validation.as_json(metric.name)
            for row, result in zip(rows, results, strict=True)
            if result.validation.results
        },
    )


def choose_value_kind(results: Sequence[RunResult]) -> ValueKind | None:
    """Return the kind of value that the most runs have, and among those the preferred one."""
    counts = {kind: sum(kind in result.measurements for result in results) for kind in VALUE_KINDS}
    most_common = max(counts, key=counts.__getitem__)
    return most_common if counts[most_common] else None


def _run_row(run: RunState, result: RunResult, kind: ValueKind | None, names: Mapping[str, str]) -> RunRow:
    measurement = None if kind is None else result.measurements.get(kind)
    notes = [*run.describe_incidents(names), *result.notes, *(() if measurement is None else measurement.notes)]
    if measurement is None and result.measurements:
        notes.append("left out, because it was not measured in the same way as the other runs")
    elif measurement is None and run.finished and not result.notes:
        notes.append("no site has disclosed a result for the best model")
    return RunRow(
        label=run.plan.label,
        params=dict(run.plan.params),
        held_out=None if run.plan.held_out is None else names[run.plan.held_out],
        status=run.status,
        value=None if measurement is None else measurement.value,
        by_site={} if measurement is None else dict(measurement.by_site),
        best_round=result.best_round,
        best_model=result.best_model,
        is_altered=result.is_altered,
        notes=notes,
    )


def summarize_settings(runs: Sequence[RunRow], names: Mapping[str, str], *, maximize: bool) -> list[SettingRow]:
    """Group runs by setting, and sort the settings from best to worst. Those without a value come last."""
    groups = defaultdict[bytes, list[RunRow]](list)
    for run in runs:
        groups[canonical_json({name: item for name, item in run.params.items() if name != FOLD_PARAMETER})].append(run)
    rows = [_setting_row(json.loads(params), group, names, maximize) for params, group in groups.items()]
    return sorted(rows, key=lambda row: (row.mean is None, (row.mean or 0.0) * (-1 if maximize else 1)))


def _setting_row(params: dict[str, Any], runs: list[RunRow], names: Mapping[str, str], maximize: bool) -> SettingRow:
    values = [run.value for run in runs if run.value is not None]
    site_means = {
        site: statistics.mean(run.by_site[site] for run in runs if site in run.by_site)
        for site in sorted({site for run in runs for site in run.by_site})
    }
    worst = (min if maximize else max)(site_means, key=site_means.__getitem__) if site_means else None
    labels_by_note = defaultdict[str, list[str]](list)
    for run in runs:
        for note in dict.fromkeys(run.notes):
            labels_by_note[note].append(run.label)
    return SettingRow(
        params=params,
        finished=sum(run.status == "finished" for run in runs),
        planned=len(runs),
        count=len(values),
        mean=statistics.mean(values) if values else None,
        sd=statistics.stdev(values) if len(values) > 1 else None,
        worst_site=None if worst is None else names[worst],
        worst_value=None if worst is None else site_means[worst],
        notes=[
            note if len(labels) == len(runs) else f"{' and '.join(labels)}: {note}"
            for note, labels in labels_by_note.items()
        ],
    )
