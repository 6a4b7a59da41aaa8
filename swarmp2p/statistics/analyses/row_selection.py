"""The choice of an analysis's rows at a site, and the counts that account for all other rows."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import pandas as pd

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.sums import PatientGroup, Patients, declare_counts
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import AnalysisPlan, Counts, NamedSums, SiteData, TooFewPatientsError
from swarmp2p.statistics.analyses.outcome import BoolArray, find_column, read_values
from swarmp2p.statistics.analyses.recoded_columns import may_select_patients, selects_patients
from swarmp2p.statistics.analyses.regression_result import Count, RowFlow
from swarmp2p.statistics.survival.fixed_point_sums import COUNT_FIXED_POINT_FORMAT
from swarmp2p.statistics.survival.learner import NamedArrays, TensorShapesAndFormats


@dataclass(frozen=True, slots=True, eq=False)
class SelectedRows:
    """The rows of one site that an analysis uses."""

    mask: BoolArray
    patients: Patients
    """The patient of each selected row."""
    patient_count: int
    sums: NamedSums

    @property
    def group(self) -> PatientGroup:
        """The rows as the group that their sums name."""
        return PatientGroup(self.mask, self.patients)

    def first_of_each_patient(self) -> BoolArray:
        """Return which of the selected rows are their patient's first."""
        return np.ones(self.patient_count, bool) if self.patients is None else ~_find_repeats(self.patients)


class RowSelector:
    """The reasons for which an analysis excludes rows. A row counts toward the first reason that applies.

    Args:
        plan: The plan, which says how to treat a patient's further rows.
        section: The analysis's table in `analysis.toml`, for error messages.
        columns: The columns in which a row needs a value.
        can_cluster: Whether the analysis can use several rows of a patient.
        exposure: The column of person-time, which must not be 0.
        grouping: A column whose missing values form a group, which a site excludes if it is small there, unless the
            proposer could have chosen it.
    """

    def __init__(
        self,
        plan: AnalysisPlan,
        section: str,
        columns: Sequence[ColumnDefinition] = (),
        *,
        can_cluster: bool = False,
        exposure: ColumnDefinition | None = None,
        grouping: ColumnDefinition | None = None,
    ) -> None:
        shared = () if isinstance(names := plan.settings.complete_cases, bool) else names
        self._plan = plan
        self._section = section
        self.columns = [*dict.fromkeys([*(find_column(plan, name, "complete_cases") for name in shared), *columns])]
        self._exposure = exposure
        self._grouping = None if grouping in self.columns else grouping
        self.is_clustered = can_cluster and plan.settings.repeated_patients == "cluster"
        self._drops_repeats = plan.settings.repeated_patients != "refuse" and not self.is_clustered
        self._reasons = [
            *["not the patient's first row"] * self._drops_repeats,
            *(f"missing {column.name}" for column in self.columns),
            *([f"no person-time in {exposure.name}"] if exposure else []),
            *([f"missing {self._grouping.name}"] if self._grouping else []),
        ]

    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the layout of `flow`: the rows and patients that were read, excluded for each reason, and analyzed."""
        return {"flow": ((len(self._reasons) + 2, 2), COUNT_FIXED_POINT_FORMAT)} if self._plan.version > 1 else {}

    def select(self, site: SiteData) -> SelectedRows:
        """Return the rows to analyze, or raise `ConfigError` if they belong to too few patients."""
        patients = self._read_patients(site)
        excluded, kept = self._divide_rows(site, patients)
        flow = [_count(rows, patients) for rows in (np.ones_like(kept), *excluded)]
        flow.append(analyzed := _count(kept, patients))
        if analyzed.patients < max(1, site.min_count):
            raise self._explain_too_few(site)
        clusters = pd.factorize(patients[kept])[0] if self.is_clustered and patients is not None else None
        return SelectedRows(kept, clusters, analyzed.patients, dict.fromkeys(self.sum_layout(), declare_counts(flow)))

    def declare_counts(self) -> Counts:
        """Return the excluded rows that the proposer could have chosen, because `flow` would answer questions on them."""

        def list_sets(index: int, column: ColumnDefinition, site: SiteData) -> list[BoolArray]:
            if not selects_patients(site.table, column):
                return []
            excluded, _ = self._divide_rows(site, self._read_patients(site))
            return [np.isnan(read_values(site.table, column)), excluded[self._drops_repeats + index]]

        return {
            f"the rows whose {column.name!r} data.toml treats as missing": partial(list_sets, index, column)
            for index, column in enumerate(self.columns)
            if may_select_patients(column)
        }

    def read_flow(self, totals: NamedArrays, analyzed: int, excluded: int = 0) -> RowFlow:
        """Return the flow of all sites' rows. Version 1 has only the numbers of `analyzed` and `excluded` rows."""
        if self._plan.version == 1:
            reason = f"missing {' or '.join(column.name for column in self.columns)}"
            reasons = {reason: Count(excluded, excluded)} if self.columns else {}
            return RowFlow(Count(analyzed + excluded, analyzed + excluded), reasons, Count(analyzed, analyzed))
        read, *counts, kept = (Count(*map(round, pair)) for pair in totals["flow"].tolist())
        if kept.rows != analyzed or read.rows != analyzed + sum(count.rows for count in counts):
            raise ConfigError(
                "The sites' counts of rows do not add up.", "A site has sent false sums. Tell your partners."
            )
        return RowFlow(read, dict(zip(self._reasons, counts, strict=True)), kept)

    def _read_patients(self, site: SiteData) -> Patients:
        if not (name := self._plan.dictionary.patient_id):
            return None
        patients, distinct = pd.factorize(site.table[name])
        if len(distinct) < len(patients) and self._plan.settings.repeated_patients == "refuse":
            raise ConfigError(
                f"Some patients have several rows, because the identifier {name!r} repeats.",
                'At the top of analysis.toml, set repeated_patients = "first" to use each patient\'s first row, or '
                '"cluster" to fit models to all rows with standard errors clustered by patient.',
            )
        return np.asarray(patients)

    def _divide_rows(self, site: SiteData, patients: Patients) -> tuple[list[BoolArray], BoolArray]:
        """Return the rows that are excluded for each reason, and the remaining ones."""
        kept = np.ones(len(site.table), bool)
        excluded = []
        for rows in self._find_exclusions(site.table, patients):
            excluded.append(kept & rows)
            kept &= ~rows
        if self._grouping:
            rows = kept & np.isnan(read_values(site.table, self._grouping))
            is_small = _count(rows, patients).patients < site.min_count
            excluded.append(rows & is_small & (not selects_patients(site.table, self._grouping)))
            kept &= ~excluded[-1]
        return excluded, kept

    def _find_exclusions(self, table: pd.DataFrame, patients: Patients) -> Iterator[BoolArray]:
        if self._drops_repeats:
            yield _find_repeats(patients)
        yield from (np.isnan(read_values(table, column)) for column in self.columns)
        if self._exposure:
            yield read_values(table, self._exposure) == 0

    def _explain_too_few(self, site: SiteData) -> ConfigError:
        unit = "patients with complete rows" if self._plan.dictionary.patient_id else "complete rows"
        problem = f"This site has fewer than {site.min_count} {unit} for [{self._section}], so it does not contribute."
        missing = {column.name: int(np.isnan(read_values(site.table, column)).sum()) for column in self.columns}
        if not any(missing.values()):
            return TooFewPatientsError(problem, "Add patients, or run the analysis without this site.")
        sparsest = max(missing, key=missing.__getitem__)
        amount = "no" if missing[sparsest] == len(site.table) else "the most missing"
        return TooFewPatientsError(
            f"{problem} The column {sparsest!r} has {amount} values here.",
            "If the site's table has the column under another name, map it in own.toml. Otherwise, run the analysis "
            "without this site or without that column.",
        )


def _find_repeats(patients: Patients) -> BoolArray:
    return np.asarray(pd.Index(patients).duplicated())


def _count(rows: BoolArray, patients: Patients) -> Count:
    count = int(np.count_nonzero(rows))
    return Count(count, count if patients is None else len(pd.unique(patients[rows])))
