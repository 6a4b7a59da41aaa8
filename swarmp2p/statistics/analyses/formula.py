"""Model formulas, which come from another site and are never evaluated.

formulaic parses and expands the operators. The syntax tree of each function call must then match one of a few patterns.
"""

import ast
import math
import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import combinations, pairwise
from typing import Any

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition
from swarmp2p.statistics.analyses.analysis import AnalysisPlan
from swarmp2p.statistics.analyses.factors import (
    FUNCTIONS,
    Categorical,
    Effect,
    Factor,
    Numeric,
    Spline,
    is_nonlinear,
    name_effect,
    plain_factor,
)
from swarmp2p.statistics.analyses.outcome import DECLARE_CODES_HINT, find_category, find_column
from swarmp2p.statistics.analyses.settings import ModelSettings

MAX_EFFECTS, MAX_COEFFICIENTS, MAX_INTERACTION_ORDER = 200, 500, 3
MIN_KNOTS, MAX_KNOTS = 3, 7
MAX_TRANSFORMATIONS_PER_COLUMN = 3
MAX_CONSTANT = 1e12

_SYNTAX_HINT = (
    "Join terms with +, * or :. A term is a column, C(x, ref='A'), I(x / 10), I(x ** 2), log(x), log2(x), log10(x), "
    "sqrt(x), rcs(x, [40, 55, 70]), strata(x) or offset(log(x)). Put a column name "
    "with spaces or symbols in backticks."
)


@dataclass(frozen=True, slots=True)
class Formula:
    """A model's effects, with the main effects first."""

    effects: tuple[Effect, ...]
    offset: Numeric | None = None
    outcome: str | None = None
    """The column to the left of `~`, if there is one."""
    strata: tuple[ColumnDefinition, ...] = ()
    """The columns whose combinations each have their own baseline hazard."""


def read_formula(plan: AnalysisPlan, settings: ModelSettings, section: str) -> Formula:
    """Return the model that `formula` or `predictors` describes, or raise `ConfigError` if it is not allowed."""
    if settings.formula is None:
        columns = (find_column(plan, name, f"{section}.predictors") for name in settings.predictors)
        return Formula(tuple((plain_factor(column),) for column in columns))
    try:
        return _parse(plan, settings.formula)
    except ConfigError as error:
        problem = f"Invalid formula {settings.formula!r:.200} under [{section}]. {error.args[0]}"
        raise ConfigError(problem, error.hint) from None


@dataclass(frozen=True, slots=True)
class FormulaText:
    """The expanded terms of a valid formula, as they can be written. Offsets and strata are `fixed`."""

    outcome: str
    factors: list[list[str]]
    fixed: list[str]

    @property
    def terms(self) -> list[str]:
        """The main effects, followed by the interactions."""
        return [":".join(factors) for factors in self.factors]

    @property
    def has_lower_order_terms(self) -> bool:
        """True if no interaction lacks a lower-order term."""
        present = {frozenset(), *map(frozenset, self.factors)}
        return all(each - {factor} in present for each in present for factor in each)

    def write(self, terms: Iterable[str]) -> str:
        """Return the formula with only some of its terms."""
        return (f"{self.outcome} ~ " if self.outcome else "") + " + ".join([*terms, *self.fixed])


def split_formula(text: str) -> FormulaText:
    """Expand the operators of a formula."""

    def write(part: Any) -> str:
        needs_quotes = part.eval_method.value == "lookup" and not part.expr.isidentifier()
        return f"`{part.expr}`" if needs_quotes else str(part.expr)

    left, right = _expand_operators(text)
    terms = [[*map(write, parts)] for parts in sorted(right, key=len)]
    fixed = [term[0] for term in terms if term[0].startswith(("offset(", "strata("))]
    return FormulaText(write(left[0][0]) if left else "", [term for term in terms if term[0] not in fixed], fixed)


def require_few_transformations(formulas: Iterable[Formula]) -> None:
    """Raise `ConfigError` if models transform a column in so many ways that their differences could isolate a row."""
    by_column = defaultdict[str, set[Factor]](set)
    for formula in formulas:
        for factor in filter(is_nonlinear, (factor for effect in formula.effects for factor in effect)):
            by_column[factor.column.name].add(factor)
    for name, factors in by_column.items():
        if len(factors) > MAX_TRANSFORMATIONS_PER_COLUMN or sum(isinstance(each, Spline) for each in factors) > 1:
            raise ConfigError(
                f"The formulas transform the column {name!r} in several ways, whose differences could single out patients.",
                f"Use the same knots in all models, and at most {MAX_TRANSFORMATIONS_PER_COLUMN} functions of a column.",
            )


def _parse(plan: AnalysisPlan, text: str) -> Formula:
    left, right = _expand_operators(text)
    if left and (len(left) > 1 or len(left[0]) > 1 or left[0][0].eval_method.value != "lookup"):
        raise ConfigError(
            "Only one column may precede `~`.",
            "For a Cox model, write only the predictors, and set `time` and `event`."
            if "surv(" in text.lower()
            else "To model a transformed outcome, add it as a column to each site's table.",
        )
    effects, offsets = list[Effect](), list[Numeric]()
    strata: list[ColumnDefinition] = []
    for parts in sorted(right, key=len):
        if len(parts) == 1 and parts[0].expr.startswith("offset("):
            offsets.append(_CallReader(plan, parts[0].expr).read_offset())
        elif len(parts) == 1 and parts[0].expr.startswith("strata("):
            strata += _CallReader(plan, parts[0].expr).read_strata()
        else:
            effects.append(tuple(_read_factor(plan, part) for part in parts))
    if not effects or len(offsets) > 1:
        raise ConfigError("A model needs at least one predictor, and can have at most one offset.", _SYNTAX_HINT)
    if len({*strata}) > MAX_INTERACTION_ORDER:
        raise ConfigError(f"It has strata of more than {MAX_INTERACTION_ORDER} columns.", "Use fewer columns.")
    _require_valid_interactions(effects)
    outcome = find_column(plan, left[0][0].expr, "formula").name if left else None
    return Formula(tuple(effects), offsets[0] if offsets else None, outcome, (*dict.fromkeys(strata),))


def _expand_operators(text: str) -> tuple[list[Any], list[Any]]:
    """Return formulaic's factors for each term to the left and to the right of `~`."""
    require_package_extra_installed("statistics", "formulaic")
    from formulaic.parser import DefaultFormulaParser

    parser = DefaultFormulaParser(include_intercept=False)
    try:
        if _count_terms(parser.get_ast(text)) > MAX_EFFECTS:
            raise ConfigError(f"It has more than {MAX_EFFECTS} terms.", "Use fewer interactions.")
        sides: Any = parser.get_terms(text)
        left, right = (sides.lhs, sides.rhs) if hasattr(sides, "lhs") else ((), sides.root)
        return [term.factors for term in left], [term.factors for term in right]
    except ConfigError:
        raise
    except Exception as error:  # For malformed text, formulaic also passes on various built-in errors.
        reason = str(error).partition("\n")[0]
        raise ConfigError(f"It cannot be parsed: {reason!r:.200}.", _SYNTAX_HINT) from None


def _count_terms(node: Any) -> int:
    """Bound the number of terms before they are expanded, which takes exponential time."""
    if not hasattr(node, "operator"):
        return 1
    symbol, counts = node.operator.symbol, [*map(_count_terms, node.args)]
    if symbol == "-" and str(node.args[-1]) == "1":  # formulaic also rewrites `+ 0` to this.
        raise ConfigError("The intercept cannot be removed.", "Delete `+ 0` or `- 1` from the formula.")
    if symbol not in ("~", "+", "*", ":"):
        raise ConfigError(f"The operator {symbol!r} is not supported between terms.", _SYNTAX_HINT)
    return (0 if symbol == ":" else sum(counts)) + (math.prod(counts) if symbol in "*:" else 0)


def _require_valid_interactions(effects: list[Effect]) -> None:
    present = {frozenset(effect) for effect in effects}
    for effect in (effect for effect in effects if len(effect) > 1):
        if not len({factor.column for factor in effect}) == len(effect) <= MAX_INTERACTION_ORDER:
            raise ConfigError(
                f"The interaction {name_effect(effect)!r} repeats a column or has more than {MAX_INTERACTION_ORDER}.",
                "Remove a column from it.",
            )
        if any(frozenset(lower) not in present for lower in combinations(effect, len(effect) - 1)):
            raise ConfigError(
                f"The interaction {name_effect(effect)!r} lacks one of its lower-order terms.",
                "Write it with * instead of :, and write each predictor in the same way everywhere.",
            )
    if sum(math.prod(len(factor.terms()) for factor in effect) for effect in effects) > MAX_COEFFICIENTS:
        raise ConfigError(f"It has more than {MAX_COEFFICIENTS} coefficients.", "Use fewer interactions or categories.")


def _read_factor(plan: AnalysisPlan, part: Any) -> Factor:
    if part.eval_method.value == "lookup":
        return plain_factor(find_column(plan, part.expr, "formula"))
    return _CallReader(plan, part.expr).read_factor()


class _CallReader:
    """A matcher of one function call against the allowed patterns."""

    def __init__(self, plan: AnalysisPlan, text: str) -> None:
        self._plan, self._text = plan, text
        self._unsupported = ConfigError(f"The term {text!r:.100} is not supported.", _SYNTAX_HINT)
        try:
            self._call = ast.parse(re.sub("`([^`]*)`", lambda quoted: repr(quoted[1]), text), mode="eval").body
        except (SyntaxError, ValueError):
            raise self._unsupported from None

    def read_offset(self) -> Numeric:
        match self._call:
            case ast.Call(ast.Name("offset"), [ast.Call(ast.Name("log"), [argument], [])], []):
                if not (factor := self._rescaled(argument)).shift:
                    return replace(factor, function="log")
        raise self._unsupported

    def read_strata(self) -> list[ColumnDefinition]:
        match self._call:
            case ast.Call(ast.Name("strata"), [_, *_] as columns, []):
                return [self._categorical(column).column for column in columns]
        raise self._unsupported

    def read_factor(self) -> Factor:
        match self._call:
            case ast.Call(ast.Name("C"), [column], []):
                return self._categorical(column)
            case ast.Call(ast.Name("C"), [column], [ast.keyword("ref", ast.Constant(str() | int() as reference))]):
                factor = self._categorical(column)
                return replace(factor, reference=find_category(factor.column, reference, "ref"))
            case ast.Call(ast.Name("I"), [ast.BinOp(argument, ast.Pow(), ast.Constant(2))], []):
                return replace(self._rescaled(argument), function="square")
            case ast.Call(ast.Name("I"), [argument], []):
                return self._rescaled(argument)
            case ast.Call(ast.Name(function), [argument], []) if function in FUNCTIONS:
                return replace(self._rescaled(argument), function=function)
            case ast.Call(ast.Name("rcs"), [column, knots], []) | ast.Call(
                ast.Name("rcs"), [column], [ast.keyword("knots", knots)]
            ):
                return Spline(self._numeric_column(column), self._knots(knots))
        raise self._unsupported

    def _column(self, node: ast.expr) -> ColumnDefinition:
        match node:
            case ast.Constant(str(name)):
                return find_column(self._plan, name, "formula")
            case ast.Name() | ast.Attribute():  # R's column names often have dots.
                return find_column(self._plan, ast.unparse(node), "formula")
        raise self._unsupported

    def _categorical(self, node: ast.expr) -> Categorical:
        if not isinstance(factor := plain_factor(self._column(node)), Categorical):
            raise ConfigError(f"The column {factor.name!r} has no categories.", DECLARE_CODES_HINT)
        return factor

    def _numeric_column(self, node: ast.expr) -> ColumnDefinition:
        if not (column := self._column(node)).is_numeric:
            raise ConfigError(f"The column {column.name!r} is not numeric.", "Use it without a function.")
        return column

    def _rescaled(self, node: ast.expr) -> Numeric:
        """Read `x`, `x + a` or `x - a`, which may be divided or multiplied by a positive number."""
        shift, step = 0.0, 1.0
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div | ast.Mult):
            if (number := self._number(node.right)) < 1 / MAX_CONSTANT:
                raise self._unsupported
            step, node = number if isinstance(node.op, ast.Div) else 1 / number, node.left
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add | ast.Sub):
            shift, node = self._number(node.right) * (1 if isinstance(node.op, ast.Add) else -1), node.left
        return Numeric(self._numeric_column(node), self._text, shift, step)

    def _knots(self, node: ast.expr) -> tuple[float, ...]:
        knots = tuple(map(self._number, node.elts)) if isinstance(node, ast.List) else ()
        gaps = [high - low for low, high in pairwise(knots)]
        if not MIN_KNOTS <= len(knots) <= MAX_KNOTS or min(gaps) <= max(1e-4 * sum(gaps), 1 / MAX_CONSTANT):
            raise ConfigError(
                f"A spline needs a list of {MIN_KNOTS} to {MAX_KNOTS} clearly distinct knots in ascending order.",
                "Write it as rcs(age, [40, 55, 70]). The quartiles in the cohort table can guide your choice.",
            )
        return knots

    def _number(self, node: ast.expr) -> float:
        match node:
            case ast.Constant(int() | float() as number) if number <= MAX_CONSTANT:
                return float(number)
            case ast.UnaryOp(ast.USub(), ast.Constant() as operand):
                return -self._number(operand)
        raise self._unsupported
