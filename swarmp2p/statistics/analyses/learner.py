"""The learner that runs a program's built-in analyses side by side, and the reader of their results."""

import hashlib
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.statistics.analyses.accepted_models import find_accepted_models
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.cohort import CohortAnalysis
from swarmp2p.statistics.analyses.cohort_result import CodingWarning
from swarmp2p.statistics.analyses.model_format import (
    FINGERPRINT_BITS,
    GATE_SECTION,
    MergedRound,
    SiteFacts,
    StatisticsModelFormat,
)
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.survival import name_model_release
from swarmp2p.statistics.survival.fixed_point_sums import withheld_sums
from swarmp2p.statistics.survival.learner import NamedArrays, WeightsOrPath, load_weights
from swarmp2p.statistics.survival.state_record import StateRecord, open_project_record

_log = logging.getLogger(__name__)


class StatisticsLearner:
    """A learner that submits one site's sums for all analyses of a plan, until each has a result or has failed.

    The site computes sums only for states that it has derived from the totals itself. A round without all sites is
    repeated. All analyses start over if a site's data change, or if the swarm's initial model has unfinished ones.

    Args:
        files: The program's `analysis.toml` and `data.toml`.
        site: This site's rows, position and disclosure settings. The plan can raise its minimum count, but not lower it.
        sites: The number of sites.
        name: This site's name in the results.
        secret: Bytes that only this site knows and that stay the same after a restart. Without them, anyone who has the
            site's exact table can confirm that the site used it.
        record: The states that this site has derived. Defaults to the project's record, or to a new one in memory.

    Raises:
        ConfigError: If the plan is invalid, or the site's rows are invalid or too few to contribute.
    """

    weight = 1
    """The aggregation weight, which is the same for all sites because the sums already include their sizes."""
    shares_statistics = True
    """The sums must arrive unchanged, however large they are."""

    def __init__(
        self,
        files: AnalysisFiles,
        site: SiteData,
        *,
        sites: int,
        name: str,
        secret: bytes = b"",
        record: StateRecord | None = None,
    ) -> None:
        self._format = StatisticsModelFormat(files, sites)
        if not 0 <= site.index < sites:
            raise ConfigError(f"Invalid site index: {site.index}.", f"Number the sites from 0 to {sites - 1}.")
        site = replace(site, min_count=max(site.min_count, files.settings.min_count))
        ordered = files.settings.repeated_patients != "refuse"
        hashed = site if ordered else replace(site, table=site.table.drop(columns=files.dictionary.patient_id or []))
        self._facts = SiteFacts(name, site.min_count, _fingerprint(hashed, secret, ordered=ordered))
        self.site = replace(site, fingerprint=self._facts.fingerprint)
        """This site's data, with the minimum count that applies to it."""
        self._format.check_site(self.site)
        self._record = record
        self._weights: Mapping[str, Any] = self._format.blank_model()
        self._round, self._is_update_due, self._last_warning = self._format.decode_model(self._weights), False, ""

    @property
    def finished(self) -> bool:
        """Whether every analysis has ended, either with a result or with a permanent failure."""
        return self._round.finished

    @property
    def is_included(self) -> bool:
        """Whether the last merged model was computed from this site's current data and settings."""
        return bool(self._round.sites) and self._round.sites[self.site.index].fingerprint == self._facts.fingerprint

    def train(self, interval: int) -> None:
        """Do nothing, because `get_weights` computes this site's sums on demand."""

    def evaluate(self) -> None:
        """Report no metric, so that the swarm's best model is its last one."""

    def get_weights(self) -> dict[str, Any]:
        """Return this site's sums as tensors.

        Before the first `set_weights` they are zeros, so that a swarm's initial model reveals nothing about the site.
        After all analyses have ended, this returns the merged model.
        """
        if self._is_update_due:
            sums = self._compute_sums()
            self._weights = self._format.encode_update(self.site.index, self._facts, self._round, self._weights, sums)
            self._is_update_due = False
        return dict(self._weights)

    def has_small_groups(self) -> bool:
        """Return whether the site has a small group."""
        return bool(self._format.gate.assess(self.site).findings)

    def describe_withheld(self) -> list[str]:
        """Return a line for each reason why the gate has withheld analyses or their parts, with the change that helps."""
        progress = self._round.progress.get(GATE_SECTION)
        if progress is None or isinstance(progress.outcome, SwarmError):
            return []
        return [
            f"[{section}] {line}"
            for section, withheld in progress.outcome.items()
            for line in self._format.analyses[section].without(withheld).describe_withheld()
        ]

    def list_withheld_models(self) -> list[str]:
        """Return the sections of the regressions and Cox models that the gate has withheld."""
        progress = self._round.progress.get(GATE_SECTION)
        if progress is None or isinstance(progress.outcome, SwarmError):
            return []
        models = self._format.plan.settings.list_models()
        return [section for section in models if name_model_release(section) in progress.outcome[section]]

    def suggest_models(self) -> list[str]:
        """Return this site's obstacles to the withheld models, and what it accepts instead. This sends nothing."""
        withheld = self.list_withheld_models()
        models = find_accepted_models(self._format.plan, [self.site]) if withheld else []
        return [line for model in models if model.section in withheld for line in model.describe()]

    def compare_with_totals(self) -> tuple[CodingWarning, ...]:
        """Return the cohort table's signs that this site uses another unit or coding. This sends nothing."""
        analysis = self._format.analyses.get("cohort")
        result = self.results().cohort
        if result is None or not isinstance(analysis, CohortAnalysis) or not self.is_included:
            return ()
        return analysis.compare_site(self.site, result)

    def _compute_sums(self) -> dict[str, NamedArrays]:
        """Return the sums that the gate lets through. No sum leaves the site in any other way."""
        self._format.require_current_version()
        gate = self._format.gate
        analyses = self._format.analyses
        states = {key: each.state for key, each in self._round.progress.items() if each.state is not None}
        progress = self._round.progress[GATE_SECTION]
        verdict = progress.state or progress.merged_state
        assert verdict is not None
        if gate.is_outdated(self.site, verdict):  # The new fingerprint makes all sites start over.
            return {
                key: {name: withheld_sums(shape) for name, (shape, _) in analyses[key].sum_layout().items()}
                for key in states
            }
        gate.require_refusals_kept(self.site, verdict)
        cleared = gate.withheld_in(verdict) if gate.is_open(verdict) else {}
        if cleared and self._record:
            gate.record_verdict(verdict, self._record)
        analyses = {key: analyses[key].without(names) for key, names in cleared.items() if "" not in names}
        analyses[GATE_SECTION] = gate
        return {
            key: gate.release_sums(self.site, key, analyses[key], states[key]) if key in analyses else {}
            for key in states
        }

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load a merged model, and take each analysis's next step.

        Raises:
            SchemaMismatch: If the model belongs to another plan.
            ForgedStateError: If the model contradicts what this site has sent or derived.
        """
        is_own_update = np.array_equal(weights.get("sites.facts", ()), self._weights["sites.facts"])  # As in a trial.
        self._round = self._decode_and_check(weights)
        self._weights, self._is_update_due = {name: np.array(weights[name]) for name in weights}, not self.finished
        warning = "" if self._round.problem is None or is_own_update else str(self._round.problem)
        if self.finished and not self.is_included:
            warning = "This site's data or settings have changed. The results describe the earlier data."
        if warning and warning != self._last_warning:
            _log.warning("%s", warning)
        self._last_warning = warning

    def _decode_and_check(self, weights: Mapping[str, Any]) -> MergedRound:
        merged = self._format.decode_model(weights)
        self._record = record = self._record or open_project_record(self._format.plan.sites) or StateRecord()
        if merged.finished and record.is_empty:  # Stored results need no record, because no more sums are sent.
            return merged
        if record.is_initial_model(weights):  # Whoever created the swarm has chosen its state and its totals.
            merged = self._format.decode_model(self._format.blank_model())
        for section, analysis in self._format.analyses.items():
            if (state := merged.progress[section].merged_state) is not None:
                record.require_derived(section, state, analysis.initial_state())
                if merged.sites:
                    analysis.check_totals(self.site, state, self._format.read_totals(weights, section))
        for section, progress in merged.progress.items():
            # Recording the state of a repeated round would let it drift by the tolerance each time.
            if progress.state is not None and progress.state is not progress.merged_state:
                record.add(section, progress.state)
        return merged

    def results(self) -> StatisticsResults:
        """Return the exact results according to the last merged model, as `read_statistics` does."""
        return _collect_results(self._format, self._round)


def read_statistics(model: WeightsOrPath) -> StatisticsResults:
    """Read the results of built-in analyses from a swarm's last model. This needs no site's data.

    The results are exact, and small counts are not redacted. Publish only the output of `swarmp2p report`.

    Args:
        model: The model's tensors, or the path of its file, such as a project's `me/totals.safetensors`.

    Returns:
        The results. An analysis that has failed or has not finished is listed in their `errors`.

    Raises:
        SchemaMismatch: If the model does not contain built-in analyses in a format that this release can read.
        SwarmError: If the model has no totals over all sites.

    Example:
        ```python
        results = read_statistics("me/totals.safetensors")
        print(results.site_names, results.errors)
        ```
    """
    weights = load_weights(model)
    model_format = StatisticsModelFormat.of_model(weights)
    return _collect_results(model_format, model_format.decode_model(weights))


def _collect_results(model_format: StatisticsModelFormat, merged: MergedRound) -> StatisticsResults:
    if not merged.sites:
        reason: SwarmError = next(iter(merged.progress.values())).outcome
        raise SwarmError(f"The analyses have no result. {reason.args[0]}", reason.hint)
    results, errors, plan = {}, {}, model_format.plan
    for section, progress in merged.progress.items():
        if section == GATE_SECTION:
            continue
        if progress.state is not None:
            errors[section] = "The swarm stopped before the analysis had ended. Raise `max_rounds` in draft.toml."
        elif isinstance(progress.outcome, SwarmError):
            errors[section] = str(progress.outcome)
        else:
            results[section] = progress.outcome
    return StatisticsResults(
        plan,
        tuple(site.name for site in merged.sites),
        max(plan.settings.min_count, *(site.min_count for site in merged.sites)),
        plan.sites >= MIN_SITES_FOR_SECURE_AGGREGATION,
        errors=errors,
        models={key: result for key, result in results.items() if ":" in key},
        **{key: result for key, result in results.items() if ":" not in key},
    )


def _fingerprint(site: SiteData, secret: bytes, *, ordered: bool) -> int:
    """Hash a site's rows and disclosure settings. Their order matters only if it decides a patient's first row."""
    rows = pd.util.hash_pandas_object(site.table, index=False).to_numpy()
    rows = rows if ordered else np.sort(rows)
    settings = f"{site.min_count} {site.shares_by_site} ".encode() + b"small groups " * site.sends_small_groups
    return int.from_bytes(hashlib.sha256(secret + settings + rows.tobytes()).digest()) % (1 << FINGERPRINT_BITS)
