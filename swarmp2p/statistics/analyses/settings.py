"""The settings of the built-in analyses, as written in `analysis.toml`."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Literal, TypeAlias

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE

MAX_NAMED_MODELS, MAX_FORMULA_LENGTH = 10, 2000

Family: TypeAlias = Literal["logistic", "linear", "poisson"]
_FormulaText: TypeAlias = Annotated[str, Field(min_length=1, max_length=MAX_FORMULA_LENGTH)]
_ModelName: TypeAlias = Annotated[str, Field(pattern=r"^[a-z][a-z0-9_]{0,29}$")]
"""A model's name, which becomes part of file names."""
_EventValue: TypeAlias = bool | Annotated[int, Field(gt=-(2**53), lt=2**53)] | str


class _Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


class CohortSettings(_Section):
    """The `[cohort]` table."""

    columns: tuple[str, ...] | None = None
    """The columns to describe. The default is every column of the data dictionary that is not free text."""
    by: str | None = None
    """The categorical column by which the table is split. The default is the outcome."""


class ModelSettings(_Section):
    """The keys that describe the unnamed model of `[regression]` or `[survival]`. At most one of them is set."""

    predictors: tuple[str, ...] = ()
    formula: _FormulaText | None = None

    @property
    def has_model(self) -> bool:
        """Whether there is an unnamed model."""
        return bool(self.predictors or self.formula)


class NamedRegression(_Section):
    """An entry of `[regression.models]`, which takes all other settings from `[regression]`."""

    formula: _FormulaText
    family: Family | None = None
    positive: tuple[str, ...] = ()


def _wrap_formula(value: object) -> object:
    return {"formula": value} if isinstance(value, str) else value


def _wrap_single_value(value: object) -> object:
    return value if isinstance(value, list | tuple) else [value]


class RegressionSettings(ModelSettings):
    """The `[regression]` table."""

    family: Family
    models: Mapping[_ModelName, Annotated[NamedRegression, BeforeValidator(_wrap_formula)]] = Field(
        default={}, max_length=MAX_NAMED_MODELS
    )
    positive: tuple[str, ...] = ()
    """The categories that count as the event, for an outcome that the formula names."""
    site_effects: bool = False
    ridge: float = Field(default=0.0, ge=0)
    threshold: float = Field(default=0.5, gt=0, lt=1)
    """The predicted risk from which a logistic model's prediction counts as positive."""
    subgroups: tuple[str, ...] = ()
    """The categorical columns by which the model's performance is also reported."""
    leave_one_site_out: bool = False


class SurvivalSettings(ModelSettings):
    """The `[survival]` table."""

    time: str
    event: str
    event_value: Annotated[tuple[_EventValue, ...], BeforeValidator(_wrap_single_value)] = ()
    """The values of the column `event` that mean an event. All others mean censoring."""
    interval: float = Field(gt=0)
    """The distance between two points of the time grid."""
    horizon: float = Field(gt=0)
    """The last point of the time grid. Longer follow-up is censored there."""
    times: tuple[Annotated[float, Field(gt=0)], ...] = Field(default=(), max_length=10)
    """The times at which the report gives the survival. They become points of the grid."""
    groups: str | None = None
    """The categorical column by which Kaplan-Meier curves are compared."""
    models: Mapping[_ModelName, _FormulaText] = Field(default={}, max_length=MAX_NAMED_MODELS)
    stratified: bool = True
    ties: Literal["efron", "breslow"] = "efron"
    ridge: float = Field(default=0.0, ge=0)


class AnalysisSettings(_Section):
    """The contents of `analysis.toml`."""

    version: Literal[1, 2, 3] = 1
    outcome: str | None = None
    """The outcome column. The default is the data dictionary's label."""
    positive: tuple[str, ...] = ()
    """The categories of the outcome that count as the event. The default is "yes", "1" or the second of two."""
    min_count: Annotated[int, Field(ge=3)] = MIN_CLASS_SIZE_TO_DISCLOSE
    """The smallest count that any output shows."""
    exact_counts: bool = False
    """Whether the report's main tables show large counts without rounding."""
    repeated_patients: Literal["refuse", "first", "cluster"] = "refuse"
    complete_cases: bool | tuple[str, ...] = False
    """The columns that a row needs for any analysis. True stands for all that a model, curve or grouping uses."""
    cohort: CohortSettings | None = None
    regression: RegressionSettings | None = None
    survival: SurvivalSettings | None = None

    @property
    def needs_version_2(self) -> bool:
        """Whether the file asks for version 2 or uses one of its keys."""
        keys = {"repeated_patients", "by", "formula", "models", "event_value"}
        tables = (table for table in (self, self.cohort, self.regression, self.survival) if table)
        return (
            self.version > 1
            or any(keys & table.model_fields_set for table in tables)
            or bool(self.regression and self.regression.positive)
        )

    def split(self) -> dict[str, "AnalysisSettings"]:
        """Return the settings of each analysis alone, under keys such as `cohort` and `regression:adjusted`."""
        tables: dict[str, _Section] = {"cohort": self.cohort} if self.cohort else {}
        if regression := self.regression:
            tables |= {"regression": regression} if regression.has_model else {}
            for name, model in regression.models.items():
                changes = {"predictors": (), **model.model_dump(exclude_unset=True)}
                tables[f"regression:{name}"] = regression.model_copy(update=changes)
        if survival := self.survival:
            tables["survival"] = survival
            for name, formula in survival.models.items():
                tables[f"survival:{name}"] = survival.model_copy(update={"predictors": (), "formula": formula})
        shared = {
            "version": max(self.version, 1 + self.needs_version_2),
            "cohort": None,
            "regression": None,
            "survival": None,
        }
        return {key: self.model_copy(update={**shared, key.partition(":")[0]: table}) for key, table in tables.items()}

    def list_models(self) -> dict[str, RegressionSettings | SurvivalSettings]:
        """Return the settings of each regression and Cox model, under the keys of `split`."""
        tables = {key: each.regression or each.survival for key, each in self.split().items()}
        return {key: table for key, table in tables.items() if table and table.has_model}


AskForEvent: TypeAlias = Callable[[str, Sequence[str]], str | None]
"""A function that gets a column's name and categories, and returns the event, or None if nobody can answer."""


def obvious_event(categories: Sequence[str]) -> str | None:
    """Return "yes" or "1" if the two categories are that one and its opposite, in any order."""
    return max(categories) if sorted(categories) in (["no", "yes"], ["0", "1"]) else None


def suggests_censoring(column: str) -> bool:
    """Return whether a column's name suggests that it marks the absence of an event, as CDISC's `CNSR` does."""
    return bool(re.search(r"cnsr|[cz]ens|alive|living|surviv|event.?free", column, re.IGNORECASE))
