"""The interface of a built-in analysis, which needs only sums over all sites."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from typing import Any, Self, TypeAlias

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.sums import PatientSum, release
from swarmp2p.ml.tabular.data_dictionary import DataDictionary
from swarmp2p.statistics.analyses.settings import AnalysisSettings
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray
from swarmp2p.statistics.survival.learner import AnalysisProgress, NamedArrays, TensorShapesAndFormats

NamedSums: TypeAlias = dict[str, PatientSum]


class TooFewPatientsError(ConfigError):
    """The error raised when a site has too few patients for one analysis."""


@dataclass(frozen=True, slots=True)
class AnalysisPlan:
    """Everything on which the sites agree before an analysis."""

    settings: AnalysisSettings
    dictionary: DataDictionary
    sites: int
    """The number of sites."""

    @property
    def version(self) -> int:
        """The version of the sums' format. For a stored plan that states none, it follows from the keys in use."""
        needs_version_2 = self.settings.needs_version_2 or self.dictionary.patient_id or self.dictionary.keeps_unlabeled
        return max(self.settings.version, 2 if needs_version_2 else 1)

    @property
    def has_gate_rounds(self) -> bool:
        """Whether the sites can count small groups together, and withhold single analyses."""
        return self.version >= 3


@dataclass(frozen=True, slots=True, eq=False)
class SiteData:
    """One site's data and its own disclosure settings."""

    table: pd.DataFrame
    """The site's rows, as `read_site_table` returns them."""
    index: int
    """The site's position among the sites, counted from 0."""
    min_count: int
    """The number of usable patients below which the site refuses to contribute."""
    shares_by_site: bool
    """Whether the site agrees to a description of its own rows, beside that of all sites' rows."""
    colluders: int = 1
    """The number of colluding sites that the swarm tolerates."""
    sends_small_groups: bool = False
    """Whether the site's operator has consented to sums over groups that are small at this site."""
    fingerprint: int = 0
    """A number that changes with the site's data and settings."""


Reader: TypeAlias = Callable[[SiteData, NDArray[np.bool_]], FloatArray]
"""A function that returns a value, or a row of values, for each of the given rows of a site."""


@dataclass(frozen=True, slots=True)
class Split:
    """A division of rows. `read` gives each row's position in `labels`, and NaN stands for the last."""

    column: str
    labels: tuple[str, ...]
    read: Reader = field(compare=False)


Grouping: TypeAlias = tuple[Split, ...]
"""All combinations of some splits' categories. The empty grouping has one group with all rows."""
Counts: TypeAlias = Mapping[str, Callable[[SiteData], Iterable[NDArray[np.bool_]]]]
"""Functions that return sets of a site's rows, by a description of those sets."""


@dataclass(frozen=True, slots=True)
class NumericTerm:
    """Numbers by which a release multiplies its rows.

    Attributes:
        columns: The columns from which they are computed.
        labels: The name of each column of the matrix that `read` returns. Equal names mean equal values.
        read: Returns the numbers for the release's rows.
        is_squared: Whether further values are also summed with the square of the only column.
    """

    columns: frozenset[str]
    labels: tuple[str, ...]
    read: Callable[[SiteData], FloatArray]
    is_squared: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class Release:
    """Sums of one analysis that are sent or withheld together.

    Attributes:
        name: The key in `Analysis.withheld`. Without the release named "", the analysis has no result.
        columns: The columns whose values are summed.
        rows: Returns the rows that remain after all exclusions, or raises `TooFewPatientsError`.
        groupings: The groups, besides all rows, that have their own sums.
        overlaps: The intersections that only products of two terms cover.
        terms: The numbers by which the rows are multiplied, by their name in the formula.
        counts: Further sets, of which the other sites learn only the size. A small one needs consent.
        requires: The name of an earlier release without which this one is not sent.
        is_by_site: Returns whether the other sites see a site's own share despite secure aggregation.
        has_products: Whether values are summed over the overlaps of numeric terms too.
        unjudged: A description of further sets, which are too many to count and always need consent.
        difference_hint: A further remedy for a small difference from another release, with a leading space.
    """

    name: str
    columns: frozenset[str]
    rows: Callable[[SiteData], NDArray[np.bool_]]
    groupings: Sequence[Grouping] = ()
    overlaps: Sequence[Grouping] = ()
    terms: Mapping[str, NumericTerm] = field(default_factory=dict)
    counts: Counts = field(default_factory=dict)
    requires: str | None = None
    is_by_site: Callable[[SiteData], bool] = lambda site: False
    has_products: bool = False
    unjudged: str = ""
    difference_hint: str = ""


class Analysis[ResultT](ABC):
    """An analysis that proceeds in rounds. In each round, all sites compute sums for the same state.

    An instance keeps nothing between rounds that affects its result. The result must follow from the last round's
    state and totals alone, so that a restarted site can resume and anyone with the last model can read the result.

    Raises:
        ConfigError: If the settings do not suit the data dictionary.
    """

    def __init__(self, plan: AnalysisPlan) -> None:
        self.plan = plan
        self.withheld: Mapping[str, str] = {}
        """The reason for each release that no site sends, by its name."""

    def without(self, withheld: Mapping[str, str]) -> Self:
        """Return a copy that neither sends nor reads the `withheld` releases."""
        analysis = copy(self)
        analysis.withheld = withheld
        return analysis

    def describe_withheld(self) -> list[str]:
        """Return one warning for each reason why parts of the result are missing."""
        if "" in self.withheld:
            return [f"Withheld. {self.withheld['']}"]
        names: dict[str, list[str]] = {}
        for name, reason in self.withheld.items():
            names.setdefault(reason, []).append(name)
        return [f"Withheld: {', '.join(own)}. {reason}" for reason, own in names.items()]

    @abstractmethod
    def releases(self) -> list[Release]:
        """Declare the sets of patients that the sums cover."""

    @abstractmethod
    def sum_layout(self) -> TensorShapesAndFormats:
        """Return the shape and fixed-point format of each array that is summed over the sites."""

    def state_shapes(self) -> Mapping[str, tuple[int, ...]]:
        """Return the shape of each array that is carried from one round to the next. All start as zeros.

        The state travels as the mean of the sites' copies, so its values can change in their last bits.
        """
        return {}

    def initial_state(self) -> NamedArrays:
        """Return the state of the first round."""
        return {name: np.zeros(shape) for name, shape in self.state_shapes().items()}

    def guarded_count(self, site: SiteData) -> int:
        """Return the fewest patients on which a site's sums may concentrate. A site on its own sends them to nobody."""
        return site.min_count if self.plan.sites > 1 else 1

    def check_totals(self, site: SiteData, state: NamedArrays, totals: NamedArrays) -> None:  # noqa: B027
        """Raise `ForgedStateError` if the totals for `state` contradict the site's sums in a way that would expose it."""

    @abstractmethod
    def check_site(self, site: SiteData) -> None:
        """Raise `ConfigError` if the site's rows are invalid for this analysis, or too few to contribute."""

    @abstractmethod
    def local_sums(self, site: SiteData, state: NamedArrays) -> NamedSums:
        """Return one site's sums for `state`. Each must cover groups of `releases`. Omitted arrays count as zeros."""

    @abstractmethod
    def advance(self, state: NamedArrays, totals: NamedArrays) -> AnalysisProgress[ResultT]:
        """Return the result, a permanent error, or the next state, given the totals of the sites' sums for `state`."""


def run_in_process[ResultT](analysis: Analysis[ResultT], sites: Sequence[SiteData]) -> ResultT:
    """Run an analysis on several sites' data in this process, with the same rounding as in a swarm but no gate.

    Raises:
        SwarmError: If the analysis has no result.
    """
    for site in sites:
        analysis.check_site(site)
    state = analysis.initial_state()
    while True:
        sums = [release(analysis.local_sums(site, state), lambda group: True) for site in sites]
        totals = {}
        for name, (shape, digits) in analysis.sum_layout().items():
            total: NDArray[Any] = np.sum([digits.encode(own.get(name, np.zeros(shape))) for own in sums], axis=0)
            totals[name] = digits.decode_sum(total, 1)
        progress = analysis.advance(state, totals)
        if progress.state is None:
            return progress.result()
        state = progress.state
