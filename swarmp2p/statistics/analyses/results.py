"""The results of all analyses of a program."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from swarmp2p.statistics.analyses.analysis import AnalysisPlan

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.cohort_result import CohortResult
    from swarmp2p.statistics.analyses.regression import RegressionResult
    from swarmp2p.statistics.analyses.survival import SurvivalResult


@dataclass(frozen=True, slots=True, eq=False)
class StatisticsResults:
    """The exact results of the built-in analyses. Small counts are not suppressed, so do not publish this object.

    Attributes:
        plan: The settings, the data dictionary and the number of sites.
        site_names: The names of the sites, in the order of their indices.
        min_count: The smallest count that an output may show. It is the largest of the plan's and the sites' minimums.
        masked: Whether the sites' sums were added with secure aggregation.
        cohort: The cohort table, if it was requested and has a result.
        regression: The regression model, if it was requested and has a result.
        survival: The survival analysis, if it was requested and has a result.
        errors: The reason for each requested analysis that has no result, by its section in `analysis.toml`.
        title: The name of the study or swarm.
        purpose: The purpose that the sites have approved.
    """

    plan: AnalysisPlan
    site_names: tuple[str, ...]
    min_count: int
    masked: bool
    cohort: "CohortResult | None" = None
    regression: "RegressionResult | None" = None
    survival: "SurvivalResult | None" = None
    errors: Mapping[str, str] = field(default_factory=dict)
    title: str = ""
    purpose: str = ""
