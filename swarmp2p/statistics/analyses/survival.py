"""Kaplan-Meier curves, log-rank tests and a Cox model for the columns of a data dictionary."""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from swarmp2p.ml.disclosure.sums import declare_counts
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses import design
from swarmp2p.statistics.analyses.analysis import Analysis, AnalysisPlan, NamedSums, Release, SiteData
from swarmp2p.statistics.analyses.cox import CoxAnalysis
from swarmp2p.statistics.analyses.follow_up import HORIZON_HINT, FollowUp
from swarmp2p.statistics.analyses.outcome import category_names, read_values
from swarmp2p.statistics.analyses.patient_sets import split_by
from swarmp2p.statistics.analyses.regression_result import ModelWarning
from swarmp2p.statistics.analyses.row_selection import RowSelector
from swarmp2p.statistics.analyses.survival_result import CoxResult
from swarmp2p.statistics.analyses.survival_result import SurvivalResult as SurvivalResult
from swarmp2p.statistics.survival.fixed_point_sums import WIDE_RANGE_FIXED_POINT_FORMAT
from swarmp2p.statistics.survival.follow_up_data import (
    SurvivalAnalysisSampleSizes,
    sum_over_risk_sets,
)
from swarmp2p.statistics.survival.kaplan_meier import (
    DEFAULT_SUBJECT_GROUP_NAME,
    KAPLAN_MEIER_ANALYSIS_NAME,
    KaplanMeierAnalysis,
    count_by_group_and_time,
)
from swarmp2p.statistics.survival.learner import (
    AnalysisProgress,
    NamedArrays,
    SharedAnalysisSettings,
    TensorShapesAndFormats,
)
from swarmp2p.statistics.survival.log_rank import log_rank_sums, log_rank_test

_COX = "Cox model"
_GROUPS = "groups"


def name_model_release(section: str) -> str:
    """Return the name of the release that has the regression or Cox model of a section."""
    return _COX if section == "survival" else ""


class SurvivalAnalysis(Analysis[SurvivalResult]):
    """The `[survival]` analysis.

    Statistics whose risk sets span sites use the time grid. Statistics that compare rows within a site use the exact
    times. The unnamed Cox model shares this analysis's tensors.

    Raises:
        ConfigError: If the settings do not suit the data dictionary.
    """

    def __init__(self, plan: AnalysisPlan) -> None:
        super().__init__(plan)
        self._follow_up = follow_up = FollowUp(plan)
        self._settings = settings = follow_up.settings
        self._groups = (
            design.find_categorical_column(plan, settings.groups, "survival.groups") if settings.groups else None
        )
        names = category_names(self._groups) if self._groups else (DEFAULT_SUBJECT_GROUP_NAME,)
        times = tuple(follow_up.grid.tolist())
        self._curves = KaplanMeierAnalysis(SharedAnalysisSettings(KAPLAN_MEIER_ANALYSIS_NAME, plan.sites, names, times))
        self._selector = RowSelector(plan, "survival", [*filter(None, [follow_up.time, follow_up.event, self._groups])])
        self._cox = CoxAnalysis(plan) if settings.has_model else None

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each array that is summed over the sites.

        `rows` holds the number of all rows, and the number of sites without events.
        """
        groups = len(self._curves.plan.names)
        layout = {**self._curves.layout, "rows": ((2,), design.GROUP_SIZE_FORMAT)}
        if self._groups:
            layout["log_rank"] = ((groups + 1, groups), WIDE_RANGE_FIXED_POINT_FORMAT)
        return {**layout, **self._selector.sum_layout(), **(self._cox.sum_layout() if self._cox else {})}

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shapes of the Cox model's state. The curves need none."""
        return self._cox.state_shapes() if self._cox else {}

    def releases(self) -> list[Release]:
        """Declare the curve of all rows. The groups' curves and the Cox model can each be withheld without it."""
        event = self._follow_up.split_by_event()
        columns = frozenset([self._settings.time, event.column])
        overlaps = [(self._follow_up.split_by_event_value(),)]
        overall = Release("", columns, lambda site: self._selector.select(site).mask, [(event,)], overlaps)
        releases = [replace(overall, counts=self._selector.declare_counts(), difference_hint=HORIZON_HINT)]
        if self._groups:
            split = split_by(self._groups)
            by_group = Release(_GROUPS, columns | {split.column}, overall.rows, [(split,)], [(split, event)])
            releases.append(replace(by_group, requires=""))
        if self._cox:
            releases += (replace(each, name=_COX, requires="") for each in self._cox.releases())
        return releases

    @property
    def _sent_groups(self) -> ColumnDefinition | None:
        return None if _GROUPS in self.withheld else self._groups

    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if the site's values are invalid, or its complete rows are too few to contribute."""
        self.local_sums(site, self.initial_state())

    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedSums:
        """Return one site's sums for `state`."""
        selected = self._selector.select(site)
        on_grid, exact = self._follow_up.read(site.table, selected.mask)
        groups = len(self._curves.plan.names)
        column = self._sent_groups
        codes = read_values(site.table, column)[selected.mask] if column else np.zeros(len(on_grid))
        counts = {
            "counts": on_grid.counts,
            "rows": np.array([len(site.table), not on_grid.event.any()]),
            **count_by_group_and_time(on_grid, codes, groups),
        }
        sums = {name: declare_counts(values) for name, values in counts.items()}
        if column:
            by_time = count_by_group_and_time(exact, codes, groups)
            at_risk = sum_over_risk_sets(by_time["events"] + by_time["censored"])
            sums["log_rank"] = selected.group.summarize(
                log_rank_sums(at_risk, by_time["events"]), codes.astype(np.intp)
            )
        if self._cox and _COX not in self.withheld:
            sums |= self._cox.local_sums(site, state)
        return {**sums, **selected.sums}

    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[SurvivalResult]:
        """Return the result or the next state. A Cox model that cannot be fitted leaves a warning beside the curves."""
        if self._cox is None or _COX in self.withheld:
            return AnalysisProgress(self._read_result(totals, None, []))
        progress = self._cox.advance(state, totals)
        if isinstance(outcome := progress.outcome, CoxResult):
            return AnalysisProgress(self._read_result(totals, outcome, [*outcome.warnings]))
        if progress.state is not None:
            return AnalysisProgress(outcome, progress.state)
        return AnalysisProgress(self._read_result(totals, None, [ModelWarning(f"There is no Cox model. {outcome}")]))

    def _read_result(self, totals: NamedArrays, cox: CoxResult | None, warnings: list[ModelWarning]) -> SurvivalResult:
        counted = SurvivalAnalysisSampleSizes(self.plan.sites, *map(round, totals["counts"].tolist()))
        estimate, groups = self._curves.advance({}, totals, counted, 0).result(), self._settings.groups
        if not self._sent_groups:
            estimate = replace(estimate, curves={DEFAULT_SUBJECT_GROUP_NAME: next(iter(estimate.curves.values()))})
            groups = None
        curves = {name: curve for name, curve in estimate.curves.items() if curve.at_risk[0]}
        warnings = [*map(ModelWarning, self.describe_withheld()), *warnings]
        gaps = [
            (f"No complete row has the category {name!r} of the column {groups!r}, so it has no curve.", groups)
            for name in estimate.curves
            if name not in curves
        ]
        if totals["rows"][1]:
            text = "At least one site has no events up to the horizon. Check that all sites code the event alike."
            gaps.append((text, self._settings.event))
        excluded = round(totals["rows"][0]) - counted.cases
        return SurvivalResult(
            kaplan_meier=replace(estimate, curves=curves),
            groups=groups,
            excluded_rows=excluded,
            stratified_log_rank=log_rank_test(totals["log_rank"]) if groups else None,
            cox=cox,
            warnings=(*(ModelWarning(text, column=column) for text, column in gaps), *warnings),
            flow=self._selector.read_flow(totals, counted.cases, excluded),
            event_values=self._follow_up.event_values,
        )
