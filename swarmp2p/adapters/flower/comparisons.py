"""Finds app code in which a comparison of clients, such as a filter for outliers, decides what is aggregated.

A strategy receives equal copies of the local reply, so such code would drop nothing and pass the checks at run time.
This module therefore follows the replies through the source of each method. Any function that receives values of all
clients is assumed to compare them. Code that judges each reply alone is left to the checks at run time.
"""

import ast
import inspect
from collections.abc import Iterable
from enum import IntEnum
from types import FunctionType

from swarmp2p.adapters.flower.strategies import AGGREGATION_METHODS, changed_aggregation_error

_SOURCES_OF_REPLIES = {"send_and_receive", "fit_clients"}
_INDEPENDENT_OF_UPDATES = {"len", "has_error", "has_content", "aggregate_evaluate", *AGGREGATION_METHODS}
_ELEMENTWISE = {"list", "tuple", "sorted", "enumerate", "zip", "filter", "copy", "deepcopy", "items", "values"}
_MUTATORS = {"append", "extend", "insert", "add", "update", "remove", "pop", "clear"}


class _Origin(IntEnum):
    """The replies on which a value depends. `EACH` is a collection with one entry for each reply."""

    NONE = 0
    ONE = 1
    EACH = 2
    COMBINED = 3


def require_no_client_comparison(owner: object, aggregation_method: str) -> None:
    """Check the methods that the app has added to a strategy or server, as far as their source is available.

    Raises:
        ConfigError: If the aggregation depends on a value that combines several replies.
    """
    for cls in (cls for cls in type(owner).__mro__ if not cls.__module__.startswith("flwr.")):
        for name, method in vars(cls).items():
            if inspect.isfunction(method) and (function := _parse(method)) and compares_clients(function):
                raise changed_aggregation_error(
                    f"{cls.__name__}.{name}",
                    "lets a value computed from several clients' replies decide the aggregation",
                    aggregation_method,
                )


def _parse(method: FunctionType) -> ast.FunctionDef | None:
    try:
        source = inspect.getsource(method)
        # Removing the indentation would fail if a comment or a string starts further left.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, SyntaxError, TypeError):
        return None
    return next((node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)), None)


def compares_clients(function: ast.FunctionDef) -> bool:
    """Return whether a value that combines replies reaches a method's call of the aggregation, or the returned model."""
    flow = _ReplyFlow(function)
    flow.follow(function.body, _Origin.NONE)
    return flow.decides_aggregation


class _ReplyFlow:
    """The origins of a method's variables. A *guard* is `COMBINED` if such a value decides whether a statement runs."""

    def __init__(self, function: ast.FunctionDef) -> None:
        self._returns_model = function.name in AGGREGATION_METHODS
        self._origins = {replies.arg: _Origin.EACH for replies in function.args.args[2:3] if self._returns_model}
        self._containers = dict[str, set[str]]()
        """The variables that change when the object in a variable changes."""
        self.decides_aggregation = False

    def follow(self, nodes: Iterable[ast.AST], guard: _Origin) -> None:
        for node in nodes:
            match node:
                case ast.If(test, body, orelse) | ast.While(test, body, orelse):
                    inner = _Origin.COMBINED if self._trace(test, guard) is _Origin.COMBINED else guard
                    self.follow([*body, *orelse], inner)
                    if any(isinstance(each, ast.Continue | ast.Break | ast.Return) for each in [*body, *orelse]):
                        guard = inner
                case ast.For(target, iterable, body, orelse):
                    self._iterate(target, iterable, guard)
                    self.follow([*body, *body, *orelse], guard)  # One pass may use a value of the previous one.
                case ast.Assign(targets, value):
                    for target in targets:
                        self._assign(target, value, guard)
                case ast.AnnAssign(target, value=ast.expr() as value):
                    self._assign(target, value, guard)
                case ast.AugAssign(target, value=value):
                    if isinstance(target, ast.Name):  # It usually holds a number, which is replaced and not changed.
                        self._containers.pop(target.id, None)
                    self._change(target, _Origin.COMBINED if self._trace(value, guard) else guard)
                case ast.Delete(targets):
                    for target in targets:
                        self._change(target, self._trace(target, guard))
                case ast.Expr(ast.Call(ast.Attribute(target, name), arguments)) if name in _MUTATORS:
                    self._change(target, self._trace_all(arguments, guard))
                case ast.Return(ast.Tuple([model, _])) if self._returns_model:
                    discards = guard if isinstance(model, ast.Constant) else _Origin.NONE
                    self.decides_aggregation |= self._trace(model, discards) is _Origin.COMBINED
                case ast.expr():
                    self._trace(node, guard)
                case ast.FunctionDef(name):
                    self._origins[name] = self._trace(node, guard)
                case _:
                    self.follow(ast.iter_child_nodes(node), guard)

    def _trace_all(self, nodes: Iterable[ast.AST], guard: _Origin) -> _Origin:
        return max([guard, *(self._trace(node, guard) for node in nodes)])

    def _trace(self, node: ast.AST, guard: _Origin) -> _Origin:
        match node:
            case ast.Name() | ast.Attribute(ast.Name("self")):
                return max(guard, self._origins.get(ast.unparse(node), guard))
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                outer = max(self._iterate(each.target, each.iter, guard) for each in node.generators)
                parts = [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]
                inner = self._trace_all([*parts, *(test for each in node.generators for test in each.ifs)], guard)
                return inner and max(inner, outer)
            case ast.Subscript(value, index) if self._trace(value, guard) is _Origin.EACH:
                if isinstance(index, ast.Slice):
                    return max(_Origin.EACH, self._trace(index, guard))
                return _Origin.ONE if self._trace(index, guard) is _Origin.ONE else _Origin.COMBINED
        origin = self._trace_all(ast.iter_child_nodes(node), guard)
        if not isinstance(node, ast.Call):
            return origin
        name = ast.unparse(node.func).rpartition(".")[2]
        self.decides_aggregation |= name in AGGREGATION_METHODS and origin is _Origin.COMBINED
        if name in _SOURCES_OF_REPLIES:
            return _Origin.EACH
        if name in _INDEPENDENT_OF_UPDATES and origin is not _Origin.COMBINED:
            return guard
        return _Origin.COMBINED if origin is _Origin.EACH and name not in _ELEMENTWISE else origin

    def _iterate(self, target: ast.expr, iterable: ast.expr, guard: _Origin) -> _Origin:
        origin = self._trace(iterable, guard)
        for name in _names(target):
            self._origins[name] = _Origin.ONE if origin is _Origin.EACH else origin
            self._containers[name] = self._with_containers(_names(iterable))
        return origin

    def _assign(self, target: ast.expr, value: ast.expr, guard: _Origin) -> None:
        origin = self._trace(value, guard)
        for part in target.elts if isinstance(target, ast.Tuple | ast.List) else [target]:
            if (name := _variable(part)) != ast.unparse(part):
                self._change(part, origin)
            elif name != "_":
                self._origins[name] = max(origin, self._origins.get(name, origin))
                self._containers[name] = self._with_containers({_variable(value)})

    def _change(self, target: ast.expr, origin: _Origin) -> None:
        name = _variable(target)
        if origin is _Origin.COMBINED:
            holders = filter(self._origins.get, self._containers.get(name, ()))
            self._origins |= dict.fromkeys([name, *holders], origin)
        elif origin and not self._origins.get(name):
            self._origins[name] = _Origin.EACH

    def _with_containers(self, names: set[str]) -> set[str]:
        return names.union(*(self._containers.get(name, ()) for name in names))


def _names(node: ast.expr) -> set[str]:
    return {each.id for each in ast.walk(node) if isinstance(each, ast.Name)}


def _variable(node: ast.expr) -> str:
    """Return `a` for `a.b[0]`, and `self.a` for `self.a.b[0]`."""
    while isinstance(node, ast.Attribute | ast.Subscript) and ast.unparse(node.value) != "self":
        node = node.value
    return ast.unparse(node)
