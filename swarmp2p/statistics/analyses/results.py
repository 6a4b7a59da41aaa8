"""The results of all analyses of a program."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from swarmp2p.statistics.analyses.analysis import AnalysisPlan

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.cohort_result import CohortResult
    from swarmp2p.statistics.analyses.regression import RegressionResult
    from swarmp2p.statistics.analyses.survival_result import CoxResult, SurvivalResult


@dataclass(frozen=True, slots=True, eq=False)
class StatisticsResults:
    """The exact results of the built-in analyses. Small counts are not redacted, so do not publish this object.

    Attributes:
        plan: The settings, the data dictionary and the number of sites.
        site_names: The names of the sites, in the order of their indices.
        min_count: The smallest count that an output may show. It is the largest of the plan's and the sites' minimums.
        masked: Whether the sites' sums were added with secure aggregation.
        cohort: The cohort table, if it was requested and has a result.
        regression: The unnamed regression model, if it was requested and has a result.
        survival: The survival analysis, if it was requested and has a result.
        errors: The reason for each requested analysis that has no result, by its section in `analysis.toml` or its
            key in `models`.
        title: The name of the study or swarm.
        purpose: The purpose that the sites have approved.
        models: The named models that have a result, under keys such as `regression:adjusted` and `survival:adjusted`.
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
    models: Mapping[str, "RegressionResult | CoxResult"] = field(default_factory=dict)

    @property
    def all_models(self) -> dict[str, "RegressionResult | CoxResult"]:
        """The named models, together with the unnamed ones under the keys `regression` and `survival`."""
        unnamed: dict[str, RegressionResult | CoxResult | None] = {
            "regression": self.regression,
            "survival": self.survival.cox if self.survival else None,
        }
        return {key: model for key, model in {**unnamed, **self.models}.items() if model}
