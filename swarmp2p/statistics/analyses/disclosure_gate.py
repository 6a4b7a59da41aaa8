"""The gate that decides which sums the sites send (docs/concepts/security-model.md).

All sites derive the same list of checks from the plan. In the first round, each says which checks it refuses, and for
which it has a small share that it agrees to send. Further rounds add up capped counts for the latter. They go from
coarse groups to fine ones, because counting the parts of a small group would reveal its patients' categories. If a
release was refused because of another that is itself withheld, the sites drop that other and repeat the checks.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from functools import reduce
from itertools import accumulate, compress, pairwise, product, takewhile
from operator import or_
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.disclosure import sums as patient_sums
from swarmp2p.programs.statistics_program import MIN_SITES_FOR_SECURE_AGGREGATION
from swarmp2p.statistics.analyses.analysis import (
    Analysis,
    AnalysisPlan,
    NamedSums,
    Release,
    SiteData,
    TooFewPatientsError,
)
from swarmp2p.statistics.analyses.checks import MIN_PATIENTS_IN_OVERLAP, Check, list_checks
from swarmp2p.statistics.analyses.patient_counter import PatientCounter, RowSet, pack_rows
from swarmp2p.statistics.analyses.set_combinations import (
    Isolation,
    find_exposed_patients,
    find_isolated_patients,
    find_uncounted_sets,
)
from swarmp2p.statistics.survival.fixed_point_sums import COUNT_FIXED_POINT_FORMAT, FloatArray
from swarmp2p.statistics.survival.learner import AnalysisProgress, NamedArrays, TensorShapesAndFormats
from swarmp2p.statistics.survival.state_record import ForgedStateError, StateRecord

Withheld: TypeAlias = dict[str, dict[str, str]]
"""The reason for each withheld release, by its analysis's section and its name."""

MAX_CHECKED_SETS = 2_000_000
MAX_EXPLAINED_CHECKS = 20
_OPEN_STEP = -1
_VERDICTS = "withheld releases"


class Status(IntEnum):
    """The outcome of a check. The numbers are transmitted, so they must not change."""

    CLEAR = 0
    NEEDS_COUNTS = 1
    NO_CONSENT = 2
    REFUSED = 3
    TOO_FEW_IN_TOTAL = 4


class Finding(NamedTuple):
    """A check for which a site has a small set. `details` names its categories, so it must stay at the site."""

    check: Check
    status: Status
    details: str = ""
    rows: RowSet = 0
    isolation: Isolation | None = None
    """The smallest of the sets that a combination isolates."""


@dataclass(slots=True)
class Assessment:
    """A site's own judgment of a plan, which no other site can influence."""

    counter: PatientCounter
    findings: list[Finding] = field(default_factory=list)
    refused: set[Release] = field(default_factory=set)

    @property
    def small_terms(self) -> set[tuple[Release, str]]:
        """The numeric terms that already have a finding."""
        checks = (each.check for each in self.findings)
        return {(check.release, check.name) for check in checks if check.kind in ("term", "functions")}


class DisclosureGate(Analysis[Withheld]):
    """The judge of all sets of patients that a plan's analyses declare. It runs before them.

    Raises:
        ConfigError: If the analyses have too many sets.
    """

    def __init__(self, plan: AnalysisPlan, analyses: Mapping[str, Analysis[Any]]) -> None:
        super().__init__(plan)
        self._sections = {release: key for key, analysis in analyses.items() for release in analysis.releases()}
        by_name = {(section, release.name): release for release, section in self._sections.items()}
        self._required = {
            release: by_name[section, release.requires]
            for release, section in self._sections.items()
            if release.requires is not None
        }
        self._checks = [*list_checks([*self._sections])]
        if sum(check.size for check in self._checks) > MAX_CHECKED_SETS:
            raise ConfigError("The analyses have too many groups to check.", "Use fewer models or categories.")
        ends = accumulate((check.size for check in self._checks), initial=0)
        self._cells = [slice(*bounds) for bounds in pairwise(ends)]
        self._assessments: dict[tuple[SiteData, frozenset[Release]], Assessment] = {}

    # One site's own judgment

    def assess(self, site: SiteData, dropped: frozenset[Release] = frozenset()) -> Assessment:
        """Find a site's small sets and the releases that it refuses, given that no site sends the `dropped` ones."""
        if (site, dropped) not in self._assessments:
            counter = self.assess(site).counter if dropped else PatientCounter(self.plan, site, [*self._sections])
            own = Assessment(counter, refused={*dropped})
            for check in self._checks:
                if self._required.get(check.release) in own.refused:
                    own.refused.add(check.release)
                is_relevant = self.plan.sites > 1 or check.kind == "rows"
                if is_relevant and not {check.release, check.other} & own.refused and (found := self._run(check, own)):
                    own.findings.append(found)
                    if found.status > Status.NEEDS_COUNTS:
                        own.refused.update(self._list_lost_with(check.release))
            self._assessments[site, dropped] = own
        return self._assessments[site, dropped]

    def assess_alone(self, site: SiteData, release: Release) -> Assessment:
        """Assess a site as if no earlier release were sent, except those that another requires."""
        required = {other for other in self._required.values() if self._sections[other] == self._sections[release]}
        return self.assess(site, frozenset(takewhile(lambda other: other is not release, self._sections)) - required)

    def find_refusal(self, site: SiteData, section: str, name: str) -> Finding | None:
        """Return the finding because of which a site refuses one release of an analysis, if it does."""
        needed = {each for each, key in self._sections.items() if key == section and each.name in (name, "")}
        for _ in self._required:
            needed |= {self._required[each] for each in needed if each in self._required}
        refusals = (each for each in self.assess(site).findings if each.status > Status.NEEDS_COUNTS)
        return next((each for each in refusals if each.check.release in needed), None)

    def find_largest_loss(self, site: SiteData, refused: Release) -> Release:
        """Return the release that stands for a whole analysis if the site refuses that too, and otherwise `refused`."""
        section = self._sections[refused]
        whole = (each for each in self.assess(site).refused if not each.name and self._sections[each] == section)
        return next(whole, refused)

    def release_sums(self, site: SiteData, section: str, analysis: Analysis[Any], state: NamedArrays) -> NamedArrays:
        """Return an analysis's sums, or raise `UncheckedArrayError` unless each covers only sets that were judged."""
        counter = self.assess(site).counter
        sent = [each for each, key in self._sections.items() if key == section and each.name not in analysis.withheld]
        judged = {
            rows
            for each in sent
            for grouping in ((), *each.groupings, *(each.overlaps if each.unjudged else ()))
            for rows in counter.groups(each, grouping)
        }
        return patient_sums.release(analysis.local_sums(site, state), lambda group: pack_rows(group.rows) in judged)

    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if the site's rows cannot be assessed."""
        self.assess(site)

    def _run(self, check: Check, own: Assessment) -> Finding | None:
        counter = own.counter
        site = counter.site
        if check.kind == "rows":
            try:
                counter.rows(check.release)
            except TooFewPatientsError as error:
                return Finding(check, Status.REFUSED, error.args[0])
            return None
        if check.kind == "combination":
            sharing = self._list_sharing(check.release, own)
            exposed = [
                each for releases in sharing for each in find_exposed_patients(counter, releases, own.small_terms)
            ]
            return _summarize_isolations(check, Status.REFUSED, counter, exposed)
        minimum = check.limit_minimum(site.min_count)
        status = Status.NEEDS_COUNTS if check.size else Status.CLEAR
        if check.size and self._is_unmasked(check, site):
            status = Status.REFUSED
        elif not site.sends_small_groups:
            status = Status.NO_CONSENT
        if check.kind == "products":
            return self._search_products(check, status, own)
        if support := check.find_support(counter, minimum):
            found = Finding(check, Status.REFUSED if support.has_outliers else status)
            return found if support.is_minority and support.patients < minimum else None
        small = []
        affected = 0
        for index, rows in enumerate(check.list_sets(counter)):
            if 0 < counter.count(rows, minimum) < minimum:
                small.append(index)
                affected |= rows
        return Finding(check, status, _name_sets(check, small), affected) if small else None

    def _is_unmasked(self, check: Check, site: SiteData) -> bool:
        is_by_site = all(release.is_by_site(site) for release in (check.release, check.other) if release)
        return is_by_site or self.plan.sites < MIN_SITES_FOR_SECURE_AGGREGATION

    def _is_total_shown(self, release: Release, site: SiteData) -> bool:
        return any(other.columns & release.columns and other.is_by_site(site) for other in self._sections)

    def _search_products(self, check: Check, status: Status, own: Assessment) -> Finding | None:
        if check.release.unjudged:
            return Finding(check, status, "not counted")
        listed = reduce(or_, (each.rows for each in own.findings if each.check.release not in own.refused), 0)
        found: list[Isolation] = []
        for releases in self._list_sharing(check.release, own):
            if (uncounted := find_uncounted_sets(own.counter, releases, MIN_PATIENTS_IN_OVERLAP)) is None:
                return Finding(check, status, "too many to search")
            found += uncounted
            found += (
                each for each in find_isolated_patients(own.counter, releases, own.small_terms) if each.rows & ~listed
            )
        return _summarize_isolations(check, status, own.counter, found)

    def _list_sharing(self, release: Release, own: Assessment) -> list[tuple[Release, ...]]:
        """Return, for each column of a release, the releases up to it that sum the column and are not refused."""
        releases = [*self._sections]
        sent = [other for other in releases[: releases.index(release) + 1] if other not in own.refused]
        by_column = (tuple(other for other in sent if column in other.columns) for column in sorted(release.columns))
        return [*dict.fromkeys(by_column)]

    def _list_lost_with(self, release: Release) -> list[Release]:
        """Return a release, and all others of its analysis if that has no result without it."""
        section = self._sections[release]
        return [release] if release.name else [other for other, key in self._sections.items() if key == section]

    # The rounds

    def releases(self) -> list[Release]:
        """Return nothing, because the gate sends no values."""
        return []

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of the sums.

        `sites` has each site's minimum count, tolerated colluders and fingerprint. `findings` counts the sites by status.
        `counts` has the number of sites with a small share of a set, and the sums of the capped counts and their squares.
        """
        shapes = {
            "sites": (self.plan.sites, 3),
            "findings": (Status.REFUSED.value, len(self._checks)),
            "counts": (3, self._cells[-1].stop),
        }
        return {name: (shape, COUNT_FIXED_POINT_FORMAT) for name, shape in shapes.items()}

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the step, of the first round's `sites`, of each check's status and of the dropped releases."""
        sites = (self.plan.sites, 3)
        return {"step": (), "sites": sites, "status": (len(self._checks),), "dropped": (len(self._sections),)}

    def is_open(self, state: NamedArrays) -> bool:
        """Return whether all checks have ended, so that the releases that are not withheld may be sent."""
        return round(float(state["step"])) == _OPEN_STEP

    def is_outdated(self, site: SiteData, state: NamedArrays) -> bool:
        """Return whether the checks began with other data or settings than the site has now."""
        return bool(state["step"].round()) and state["sites"][site.index].round().tolist() != _list_facts(site)

    def require_refusals_kept(self, site: SiteData, state: NamedArrays) -> None:
        """Raise `ForgedStateError` if false sums have canceled one of the site's refusals."""
        refused = self.assess(site, self._read_dropped(state)).refused
        if state["step"].round() and not refused <= self._find_reasons(state["status"]).keys():
            raise ForgedStateError(
                "The totals omit this site's refusal of an analysis, so it sends no more sums.",
                "Another site has sent false sums. Tell your partners.",
            )

    def record_verdict(self, state: NamedArrays, record: StateRecord) -> None:
        """Raise `ForgedStateError` if a restart has exchanged releases, whose difference was then never judged."""
        reasons = self._find_reasons(state["status"])
        withheld = np.array([release in reasons for release in self._sections], np.float64)
        if any({-1, 1} <= {*(withheld - earlier["withheld"])} for earlier in record.list_states(_VERDICTS)):
            raise ForgedStateError(
                "After starting over, the sites would send a withheld analysis in place of one that they have sent. The "
                "difference could reveal patients, so this site sends no more sums.",
                "Ask your partners who has changed data or settings, before you approve these analyses again.",
            )
        record.add(_VERDICTS, {"withheld": withheld})

    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedSums:
        """Return the site's findings in the first round, and then its counts for the step's checks."""
        own = self.assess(site, self._read_dropped(state))
        sums = {name: np.zeros(shape) for name, (shape, _) in self.sum_layout().items()}
        statuses = {finding.check: finding.status for finding in own.findings}
        if not (step := round(float(state["step"]))):
            sums["sites"][site.index] = _list_facts(site)
            for index, check in enumerate(self._checks):
                if status := statuses.get(check):
                    sums["findings"][status - 1, index] = 1
        for index in self._list_pending(state["status"]).get(step, ()):
            check = self._checks[index]
            if self._is_unmasked(check, site):  # These rows can be subtracted, so they hide nobody.
                continue
            cap = check.limit_minimum(round(state["sites"][:, 0].max()))
            minimum = check.limit_minimum(site.min_count)
            if support := check.find_support(own.counter, cap):
                counts = np.array([support.patients * support.has_full_rank])
                is_small = np.array([check in statuses])
            else:
                sets = [*check.list_sets(own.counter)]
                counts = np.array([own.counter.count(rows, cap) for rows in sets])
                is_small = (counts > 0) & (counts < minimum)
                if self._is_total_shown(check.release, site):  # A set of nearly all rows can be subtracted too.
                    (everyone,) = own.counter.groups(check.release, ())
                    counts *= [own.counter.count(everyone & ~rows, minimum) == minimum for rows in sets]
            # Another site must not get exact counts by choosing a high minimum.
            counts = np.where(counts < cap, counts.clip(max=minimum), cap)
            sums["counts"][:, self._cells[index]] = is_small, counts, counts**2
        return {name: patient_sums.declare_counts(values) for name, values in sums.items()}

    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[Withheld]:
        """Judge the step's checks, and continue with the next step that has any."""
        if self.is_open(state):
            return AnalysisProgress(self.withheld_in(state))
        step = round(float(state["step"]))
        sites = state["sites"].round() if step else totals["sites"]
        status = state["status"].round()
        for found, counts in enumerate(() if step else totals["findings"], 1):
            status[counts != 0] = found
        for index in self._list_pending(status).get(step, ()):
            small, total, squares = totals["counts"][:, self._cells[index]]
            minimum = self._checks[index].limit_minimum(round(sites[:, 0].max()))
            colluders = np.clip(sites[:, 1].max(), 1, len(sites))
            known = np.minimum(colluders * minimum, _bound_largest_shares(total, squares, len(sites), colluders))
            status[index] = Status.TOO_FEW_IN_TOTAL if small[total - known < minimum].any() else Status.CLEAR
        step = min(self._list_pending(status), default=_OPEN_STEP)
        dropped = self._read_dropped(state)
        if step == _OPEN_STEP and (more := self._find_more_to_drop(status, dropped)):
            step = 0
            dropped |= more
            status *= [check.release in dropped for check in self._checks]
        flags = np.array([release in dropped for release in self._sections], np.float64)
        following = {"step": np.array(step, np.float64), "sites": sites, "status": status, "dropped": flags}
        waiting = SwarmError("The sites have not finished counting their groups.", "Run more rounds.")
        return AnalysisProgress(waiting, following)

    def withheld_in(self, state: NamedArrays) -> Withheld:
        """Return the releases that no site sends. The reasons name neither a site nor a category."""
        withheld: Withheld = {section: {} for section in self._sections.values()}
        for release, reason in self._find_reasons(state["status"]).items():
            withheld[self._sections[release]][release.name] = reason
        return withheld

    def _list_pending(self, status: FloatArray) -> dict[int, list[int]]:
        """Return the positions of the checks that still need counts, by step."""
        withheld = self._find_reasons(status).keys()
        pending: dict[int, list[int]] = {}
        for index in np.flatnonzero(status.round() == Status.NEEDS_COUNTS).tolist():
            if (check := self._checks[index]).size and not {check.release, check.other} & withheld:
                pending.setdefault(check.step, []).append(index)
        return pending

    def _find_reasons(self, statuses: FloatArray) -> dict[Release, str]:
        """Return the releases that are withheld according to the statuses of all checks, or of the first ones."""
        reasons: dict[Release, str] = {}
        failures: dict[Release, list[str]] = {}
        for check, status in zip(self._checks, statuses.round().tolist(), strict=False):
            if (required := self._required.get(check.release)) and required in reasons:
                reasons[check.release] = reasons[required]
            elif status > Status.NEEDS_COUNTS and (check.release in failures or check.release not in reasons):
                failures.setdefault(check.release, []).append(self._explain(check, status))
                reason = " ".join(dict.fromkeys(failures[check.release][:MAX_EXPLAINED_CHECKS]))
                reasons |= dict.fromkeys(self._list_lost_with(check.release), reason)
        return reasons

    def _find_more_to_drop(self, statuses: FloatArray, dropped: frozenset[Release]) -> set[Release]:
        """Return the withheld releases before the first finding that may be due to one of them.

        A small difference from one matters even with consent, because it has kept a site from judging combinations.
        """
        for index in np.flatnonzero(statuses).tolist():
            if (check := self._checks[index]).compares_releases:
                earlier = self._find_reasons(statuses[:index]).keys()
                related = {check.other} if check.other else {x for x in earlier if x.columns & check.release.columns}
                if check.release not in earlier and related & (earlier - dropped):
                    return {*earlier}
        return set()

    def _read_dropped(self, state: NamedArrays) -> frozenset[Release]:
        return frozenset(compress(self._sections, state["dropped"].round()))

    # Explanations

    def title(self, release: Release) -> str:
        """Name a release as in `analysis.toml`."""
        return self._sections[release].replace(":", ".models.") + f" ({release.name})" * bool(release.name)

    def describe(self, check: Check) -> str:
        """Name the sets of a check."""
        return check.describe(self.title(check.other or check.release))

    def describe_finding(self, site: SiteData, finding: Finding) -> str:
        """Name the sets of a site's finding with the columns that define them. This must stay at the site."""
        if finding.isolation is None:
            return self.describe(finding.check)
        return f"a combination of {', '.join(map(repr, finding.isolation.name_columns(self.assess(site).counter)))}"

    def _explain(self, check: Check, status: float) -> str:
        problem = f"A site has too few patients in {self.describe(check)}"
        if status == Status.TOO_FEW_IN_TOTAL:
            problem += ", and the other sites have too few to hide them"
        hint = check.suggest_change(self.plan.settings)
        if status == Status.NO_CONSENT:
            problem += ", and has not consented to small groups"
            hint += " Alternatively, ask the sites to set `send_small_groups` as their reviews describe."
        elif check.size and self.plan.sites < MIN_SITES_FOR_SECURE_AGGREGATION:
            hint += " With a third site, small groups could be hidden in the totals."
        return f"{problem}. {hint}"


def _summarize_isolations(
    check: Check, status: Status, counter: PatientCounter, found: list[Isolation]
) -> Finding | None:
    if not found:
        return None
    minimum = counter.site.min_count
    smallest = min(found, key=lambda each: counter.count(each.rows, minimum))
    rows = reduce(or_, (each.rows for each in found))
    return Finding(check, status, rows=rows, isolation=smallest)


def _name_sets(check: Check, indices: list[int]) -> str:
    if not check.grouping:
        return ""
    labels = [*product(*(split.labels for split in check.grouping))]
    return ", ".join(" and ".join(labels[index]) for index in indices)


def _list_facts(site: SiteData) -> list[int]:
    return [site.min_count, site.colluders, site.fingerprint]


def _bound_largest_shares(total: FloatArray, squares: FloatArray, sites: int, largest: float) -> FloatArray:
    """Bound the sum of the `largest` of the sites' counts, by the generalization of Samuelson's inequality."""
    spread = np.sqrt(largest * (sites - largest) * np.maximum(0, sites * squares - total**2))
    return np.asarray((largest * total + spread) // sites)
