"""The settings of the built-in analyses, as written in `analysis.toml`."""

from collections.abc import Sequence
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field

from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


class CohortSettings(_Section):
    """The `[cohort]` table."""

    columns: tuple[str, ...] | None = None
    """The columns to describe. The default is every column of the data dictionary that is not free text."""


class RegressionSettings(_Section):
    """The `[regression]` table."""

    family: Literal["logistic", "linear", "poisson"]
    predictors: tuple[str, ...] = Field(min_length=1)
    site_effects: bool = False
    ridge: float = Field(default=0.0, ge=0)
    threshold: float = Field(default=0.5, gt=0, lt=1)
    """The predicted risk from which a logistic model's prediction counts as positive."""
    subgroups: tuple[str, ...] = ()
    """The categorical columns by which the model's performance is also reported."""
    leave_one_site_out: bool = False


class SurvivalSettings(_Section):
    """The `[survival]` table."""

    time: str
    event: str
    interval: float = Field(gt=0)
    """The distance between two points of the time grid."""
    horizon: float = Field(gt=0)
    """The last point of the time grid. Longer follow-up is censored there."""
    groups: str | None = None
    """The categorical column by which Kaplan-Meier curves are compared."""
    predictors: tuple[str, ...] = ()
    """The covariates of a Cox model. Without any, no Cox model is fitted."""
    stratified: bool = True
    ties: Literal["efron", "breslow"] = "efron"
    ridge: float = Field(default=0.0, ge=0)


class AnalysisSettings(_Section):
    """The contents of `analysis.toml`."""

    version: Literal[1] = 1
    outcome: str | None = None
    """The outcome column. The default is the data dictionary's label."""
    positive: tuple[str, ...] = ()
    """The categories of the outcome that count as the event. The default is "yes", "1" or the second of two."""
    min_count: Annotated[int, Field(ge=3)] = MIN_CLASS_SIZE_TO_DISCLOSE
    """The smallest count that any output shows."""
    cohort: CohortSettings | None = None
    regression: RegressionSettings | None = None
    survival: SurvivalSettings | None = None


def obvious_event(categories: Sequence[str]) -> str | None:
    """Return "yes" or "1" if the two categories are that one and its opposite, in any order."""
    return max(categories) if sorted(categories) in (["no", "yes"], ["0", "1"]) else None
