"""The tensors in which the sites add the sums of all analyses (docs/reference/compatibility.md).

| Tensor | Contents |
|---|---|
| `plan` | JSON with the format's version, the number of sites and the texts of `analysis.toml` and `data.toml` |
| `sites.facts`, `sites.names` | One row for each site, which only that site fills |
| `fingerprint` | The fingerprint of the data from which the states were derived, or 0 for the initial states |
| `SECTION.state.NAME`, `SECTION.sums.NAME` | An analysis's state, and the sums that were computed for it |
| `check` | A checksum of all tensors except `plan` |

The section of a named model is `regression:NAME` or `survival:NAME`. From version 3 on, the section `gate` runs first.

All numbers are fixed-point digits, so that their totals can be recovered exactly from the mean that a swarm computes.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from math import prod
from typing import Any, Self

import numpy as np

from swarmp2p.adapters.tensor_selection import require_matching_shapes
from swarmp2p.core.errors import ConfigError, SchemaMismatch, SwarmError
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.ml.merge.mean_kernels import MAX_MERGE_INPUTS
from swarmp2p.statistics.analyses.analysis import Analysis, AnalysisPlan, SiteData, TooFewPatientsError
from swarmp2p.statistics.analyses.cohort import CohortAnalysis
from swarmp2p.statistics.analyses.cox import CoxAnalysis
from swarmp2p.statistics.analyses.disclosure_gate import DisclosureGate
from swarmp2p.statistics.analyses.formula import read_formula, require_few_transformations
from swarmp2p.statistics.analyses.plan_file import FORMAT_VERSION, AnalysisFiles
from swarmp2p.statistics.analyses.regression import RegressionAnalysis
from swarmp2p.statistics.analyses.survival import SurvivalAnalysis
from swarmp2p.statistics.survival.fixed_point_sums import (
    CHECKSUM_FIXED_POINT_FORMAT,
    COUNT_FIXED_POINT_FORMAT,
    FIXED_POINT_DIGIT_WIRE_SCALE,
    WIDE_RANGE_FIXED_POINT_FORMAT,
    FixedPointFormat,
    FloatArray,
    IntArray,
    UnrecoverableSumsError,
    compute_fixed_point_tensors_checksum,
    require_valid_sum_checksum,
)
from swarmp2p.statistics.survival.learner import MAX_MODEL_UPDATE_BYTES, AnalysisProgress, NamedArrays

FORMAT_NAME = "statistics"
GATE_SECTION = "gate"
MAX_SITE_NAME_BYTES = 160
FINGERPRINT_BITS = 30
_BYTE_FORMAT = FixedPointFormat(1, 0)


@dataclass(frozen=True, slots=True)
class SiteFacts:
    """What a site discloses about itself in each round."""

    name: str
    min_count: int
    fingerprint: int
    """A number of `FINGERPRINT_BITS` bits that changes with the site's data and settings."""


@dataclass(frozen=True, slots=True)
class MergedRound:
    """The progress of all analyses according to one merged model.

    Attributes:
        progress: Each analysis's result or next state, by its section.
        fingerprint: The fingerprint to send with the next states.
        sites: The sites' facts by index. This is empty unless the round has exact totals over all sites.
        problem: The reason why the round must be repeated, or why the analyses start over.
    """

    progress: Mapping[str, AnalysisProgress[Any]]
    fingerprint: float = 0
    sites: tuple[SiteFacts, ...] = ()
    problem: SwarmError | None = None

    @property
    def finished(self) -> bool:
        """Whether all analyses have ended."""
        return all(progress.state is None for progress in self.progress.values())


class StatisticsModelFormat:
    """The encoder of a site's updates and the decoder of merged models, for one plan.

    Raises:
        ConfigError: If the settings do not suit the data dictionary, or an update would be too large.
    """

    def __init__(self, files: AnalysisFiles, sites: int) -> None:
        if not (isinstance(sites, int) and 1 <= sites <= MAX_MERGE_INPUTS):
            raise ConfigError(f"Invalid number of sites: {sites!r:.60}.", f"Use 1 to {MAX_MERGE_INPUTS} sites.")
        self.files, self.plan = files, AnalysisPlan(files.settings, files.dictionary, sites)
        self.analyses = create_analyses(self.plan)
        if self.plan.has_gate_rounds:
            self.analyses = {GATE_SECTION: self.gate, **self.analyses}
        self._layout: dict[str, tuple[tuple[int, ...], FixedPointFormat]] = {
            "sites.facts": ((sites, 3), COUNT_FIXED_POINT_FORMAT),
            "sites.names": ((sites, MAX_SITE_NAME_BYTES), _BYTE_FORMAT),
            "fingerprint": ((), COUNT_FIXED_POINT_FORMAT),
        }
        for section, analysis in self.analyses.items():
            for name, shape in analysis.state_shapes().items():
                self._layout[f"{section}.state.{name}"] = shape, WIDE_RANGE_FIXED_POINT_FORMAT
            for name, entry in analysis.sum_layout().items():
                self._layout[f"{section}.sums.{name}"] = entry
        self._layout = dict(sorted(self._layout.items()))  # The checksum must not depend on the analyses' order.
        size = sum(4 * len(digits) * prod(shape) for shape, digits in self._layout.values())
        if size > MAX_MODEL_UPDATE_BYTES:
            raise ConfigError(
                f"Each site would send {size / 2**30:.1f} GiB per round, which exceeds the size limit.",
                "Use fewer columns, categories or time points in analysis.toml.",
            )
        fields = {"format": FORMAT_NAME, "version": self.plan.version, "sites": sites}
        text = json.dumps(fields | {"analysis": files.analysis_text, "dictionary": files.dictionary_text}).encode()
        self._plan_tensor = np.frombuffer(text, np.uint8)

    @classmethod
    def of_model(cls, weights: Mapping[str, Any]) -> Self:
        """Return the format that a model describes. Raise `SchemaMismatch` if this release cannot read it."""
        fields = _read_plan_fields(weights)
        return cls(AnalysisFiles.parse(fields["analysis"], fields["dictionary"]), fields["sites"])

    @cached_property
    def gate(self) -> DisclosureGate:
        """The gate of the analyses. Reading stored results of an earlier version does not need it."""
        return DisclosureGate(self.plan, self.analyses)

    def require_current_version(self) -> None:
        """Raise `ConfigError` if the plan has a format that is only read."""
        if self.plan.version < FORMAT_VERSION:
            raise ConfigError(
                f"These analyses have version {self.plan.version} of the format, which can be read but no longer computed.",
                "To compute them with the same keys and partners, propose them again with `swarmp2p study new NAME "
                "--statistics`.",
            )

    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if a site's rows are invalid, or too few for it to take part at all."""
        if len(site.table) < site.min_count:
            raise ConfigError(
                f"This site has {len(site.table):,} rows, and does not contribute with fewer than {site.min_count:,}.",
                "The minimum is the larger of `min_count` in the dataset's own.toml and `min_count` in analysis.toml.",
            )
        for analysis in reversed(self.analyses.values()):
            with suppress(TooFewPatientsError):  # The gate withholds that analysis.
                analysis.check_site(site)

    def blank_model(self) -> dict[str, Any]:
        """Return the initial model, which holds the plan and zeros."""
        return self._complete({})

    def encode_update(
        self,
        index: int,
        facts: SiteFacts,
        previous: MergedRound,
        merged: Mapping[str, Any],
        sums: Mapping[str, NamedArrays],
    ) -> dict[str, Any]:
        """Encode the update of the site `index`.

        For an analysis that has ended, the site sends its share of the last totals. The totals then stay exactly the
        same, and nothing new is disclosed.

        Args:
            index: The site's position among the sites.
            facts: The site's name, minimum count and fingerprint.
            previous: The decoded model on which the update is based.
            merged: That model's tensors.
            sums: The site's sums for each analysis that has not ended.

        Raises:
            ConfigError: If a sum is too large or not finite.
        """
        sites, name = self.plan.sites, facts.name.encode()[:MAX_SITE_NAME_BYTES]
        values = {"sites.facts": np.zeros((sites, 3)), "sites.names": np.zeros((sites, MAX_SITE_NAME_BYTES))}
        values["sites.facts"][index] = 1, facts.min_count, facts.fingerprint
        values["sites.names"][index, : len(name)] = [*name]
        numbers: dict[str, FloatArray] = {**values, "fingerprint": np.array(previous.fingerprint, np.float64)}
        tensors: dict[str, IntArray] = {}
        for section, progress in previous.progress.items():
            if progress.state is None:
                keys = (key for key in self._layout if key.startswith(f"{section}."))
                tensors |= {key: _share_of_total(merged[key], index, sites) for key in keys}
            else:
                numbers |= {f"{section}.state.{key}": value for key, value in progress.state.items()}
                numbers |= {f"{section}.sums.{key}": value for key, value in sums[section].items()}
        for key, value in numbers.items():
            if not self._layout[key][1].can_represent(value):
                raise ConfigError(
                    f"The values `{key}` of this site are too large to be added exactly.",
                    "Check the table for extreme values, and add `constraints` to the columns in data.toml.",
                )
            tensors[key] = self._layout[key][1].encode(value)
        return self._complete(tensors)

    def decode_model(self, weights: Mapping[str, Any]) -> MergedRound:
        """Decode a merged model, and take each analysis's next step if the totals are complete and exact.

        Raises:
            SchemaMismatch: If the model belongs to another plan.
        """
        self._require_same_plan(weights)
        sites = self.plan.sites
        if not any(np.any(weights[key]) for key in self._layout):
            return self._start(SwarmError("No round has been aggregated yet.", "Wait until the swarm has stopped."))
        facts = self._total(weights, "sites.facts")
        try:
            if (facts[:, 0] != 1).any():
                raise UnrecoverableSumsError(
                    f"The analysis needs each of its {sites} sites exactly once and with the same weight, but the last "
                    f"round had the sums of {np.count_nonzero(facts[:, 0])}.",
                    "Make sure that all sites are running.",
                )
            require_valid_sum_checksum((weights[key] for key in self._layout), weights["check"], sites)
        except UnrecoverableSumsError as problem:
            states = {name: self._state(weights, name, 1) for name in self.analyses}
            repeated: dict[str, AnalysisProgress[Any]] = {
                name: AnalysisProgress(problem, state, state) for name, state in states.items()
            }
            return MergedRound(repeated, float(self._total(weights, "fingerprint", 1)), problem=problem)
        fingerprint = 1 + facts[:, 2].sum()
        if self._total(weights, "fingerprint") not in (0, sites * fingerprint):
            changed = SwarmError("A site's data or settings have changed, so all analyses start over.")
            return self._start(changed, is_problem=True)
        names = (_decode_name(row) for row in self._total(weights, "sites.names"))
        return MergedRound(
            self._advance_all(weights),
            fingerprint,
            tuple(SiteFacts(name, int(row[1]), int(row[2])) for name, row in zip(names, facts, strict=True)),
        )

    def read_totals(self, weights: Mapping[str, Any], section: str) -> NamedArrays:
        """Return one analysis's totals from a model to which all sites have contributed."""
        return {name: self._total(weights, f"{section}.sums.{name}") for name in self.analyses[section].sum_layout()}

    def _start(self, reason: SwarmError, *, is_problem: bool = False) -> MergedRound:
        progress: dict[str, AnalysisProgress[Any]] = {
            section: AnalysisProgress(reason, item.initial_state()) for section, item in self.analyses.items()
        }
        return MergedRound(progress, problem=reason if is_problem else None)

    def _advance_all(self, weights: Mapping[str, Any]) -> dict[str, AnalysisProgress[Any]]:
        if not self.plan.has_gate_rounds:
            return {section: self._advance(weights, section, {}) for section in self.analyses}
        gate = self._advance(weights, GATE_SECTION, {})
        if isinstance(gate.outcome, SwarmError):
            return {**self._start(gate.outcome).progress, GATE_SECTION: gate}
        return {GATE_SECTION: gate} | {key: self._advance(weights, key, names) for key, names in gate.outcome.items()}

    def _advance(self, weights: Mapping[str, Any], section: str, withheld: Mapping[str, str]) -> AnalysisProgress[Any]:
        if "" in withheld:
            return AnalysisProgress(SwarmError(withheld[""]))
        state = self._state(weights, section, self.plan.sites)
        try:
            progress = self.analyses[section].without(withheld).advance(state, self.read_totals(weights, section))
        except SwarmError as error:
            progress = AnalysisProgress(error)
        if not all(map(WIDE_RANGE_FIXED_POINT_FORMAT.can_represent, (progress.state or {}).values())):
            progress = AnalysisProgress(
                SwarmError("The estimates have diverged.", "Use fewer predictors, or set `ridge`.")
            )
        return replace(progress, merged_state=state)

    def _total(self, weights: Mapping[str, Any], key: str, sites: int = 0) -> FloatArray:
        return self._layout[key][1].decode_sum(weights[key], sites or self.plan.sites)

    def _state(self, weights: Mapping[str, Any], section: str, sites: int) -> NamedArrays:
        """Return the mean of `sites` copies of a state. It is exact wherever the sites' machines computed the same bits."""
        state = {}
        for name in self.analyses[section].state_shapes():
            key = f"{section}.state.{name}"
            is_identical = (_digit_totals(weights[key], sites) % sites == 0).all(axis=0)
            state[name] = np.where(is_identical, self._total(weights, key, 1), self._total(weights, key, sites) / sites)
        return state

    def _complete(self, tensors: Mapping[str, IntArray]) -> dict[str, Any]:
        """Add the plan, zeros for the missing tensors, and the checksum."""
        filled = {
            key: tensors[key] if key in tensors else np.zeros((len(digits), *shape), np.int32)
            for key, (shape, digits) in self._layout.items()
        }
        check = CHECKSUM_FIXED_POINT_FORMAT.encode(compute_fixed_point_tensors_checksum(filled.values()))
        return {"plan": self._plan_tensor, **filled, "check": check}

    def _require_same_plan(self, weights: Mapping[str, Any]) -> None:
        theirs, own = _read_plan_fields(weights), _read_plan_fields({"plan": self._plan_tensor})
        subjects = {
            "sites": "number of sites",
            "analysis": "analysis.toml",
            "dictionary": "data.toml",
            "version": "format version",
        }
        if different := [subject for key, subject in subjects.items() if theirs[key] != own[key]]:
            raise SchemaMismatch(
                f"The swarm's model was created with another {different[0]} than this site uses.",
                "Use the same program and the same number of sites everywhere.",
            )
        require_matching_shapes(self.blank_model(), weights)


def create_analyses(plan: AnalysisPlan) -> dict[str, Analysis[Any]]:
    """Return a plan's analyses by section, or raise `ConfigError` if its settings do not suit its data dictionary."""
    models = plan.settings.list_models().items()
    require_few_transformations(read_formula(plan, model, key.partition(":")[0]) for key, model in models)
    plans = {key: replace(plan, settings=settings) for key, settings in plan.settings.split().items()}
    analyses = {key: _create_analysis(key, own) for key, own in plans.items() if key != "cohort"}
    if "cohort" in plans:
        analyses = {"cohort": CohortAnalysis(plans["cohort"], [*analyses.values()]), **analyses}
    if plan.settings.complete_cases is not True:
        return analyses
    used: set[str] = set()
    for key, analysis in analyses.items():
        for release in analysis.releases():
            used |= {split.column for grouping in release.groupings for split in grouping}
            used |= set() if key == "cohort" else release.columns
    names = tuple(column.name for column in plan.dictionary.fields if column.name in used)
    return create_analyses(replace(plan, settings=plan.settings.model_copy(update={"complete_cases": names})))


def _create_analysis(section: str, plan: AnalysisPlan) -> Analysis[Any]:
    if section.startswith("regression"):
        return RegressionAnalysis(plan)
    return SurvivalAnalysis(plan) if section == "survival" else CoxAnalysis(plan)


def _read_plan_fields(weights: Mapping[str, Any]) -> dict[str, Any]:
    try:
        fields = parse_untrusted_json(np.asarray(weights["plan"]).tobytes())
    except (KeyError, ValueError):
        fields = None
    if isinstance(fields, dict) and fields.get("format") == FORMAT_NAME:
        if fields.get("version") not in range(1, FORMAT_VERSION + 1):
            raise SchemaMismatch(
                f"This model of built-in analyses has the unsupported format version {fields.get('version')!r:.20}.",
                "Install the release of swarmp2p that the other sites use.",
            )
        if [type(fields.get(key)) for key in ("sites", "analysis", "dictionary")] == [int, str, str]:
            return fields
    raise SchemaMismatch(
        "This model does not contain built-in analyses.", "Pass the last model of a swarm that ran an analysis.toml."
    )


def _digit_totals(merged: IntArray, sites: int) -> FloatArray:
    return np.asarray(np.rint(merged * (sites / FIXED_POINT_DIGIT_WIRE_SCALE)), np.float64)


def _share_of_total(merged: IntArray, index: int, sites: int) -> IntArray:
    """Return one site's part of each digit's total. The parts of all sites add up to the total (Hermite's identity)."""
    return ((_digit_totals(merged, sites) + index) // sites * FIXED_POINT_DIGIT_WIRE_SCALE).astype(np.int32)


def _decode_name(codes: FloatArray) -> str:
    text = codes.clip(0, 255).astype(np.uint8).tobytes().decode(errors="ignore")
    return "".join(filter(str.isprintable, text))
