"""Formats the signatures of functions and classes as Python source."""

import ast
from collections.abc import Iterable, Iterator

import griffe

_MAX_LINE_LENGTH = 88
_SHOWN_DECORATORS = ("classmethod", "staticmethod", "contextmanager", "asynccontextmanager", "abstractmethod")
_Kind = griffe.ParameterKind


def format_value(value: str | griffe.Expr, scope: griffe.Object) -> str:
    """Return a value's source. The name of a constant is replaced by its literal, which a reader could not look up."""
    if not isinstance(value, griffe.ExprName | griffe.ExprAttribute):
        return str(value)
    try:
        constant = scope.modules_collection[value.canonical_path]
        if not constant.is_attribute or not constant.parent.is_module or constant.value is None:
            return str(value)
        literal = format_value(constant.value, scope)
        ast.literal_eval(literal)
    except (KeyError, ValueError, SyntaxError, griffe.AliasResolutionError):
        return str(value)
    return literal


def _format_parameters(parameters: Iterable[griffe.Parameter], scope: griffe.Object) -> Iterator[str]:
    previous = None
    for parameter in parameters:
        kind = parameter.kind
        if previous is _Kind.positional_only and kind is not previous:
            yield "/"
        if kind is _Kind.keyword_only and previous not in (kind, _Kind.var_positional):
            yield "*"
        stars = {_Kind.var_positional: "*", _Kind.var_keyword: "**"}.get(kind, "")
        text = stars + parameter.name
        if parameter.annotation is not None:
            text += f": {parameter.annotation}"
        if parameter.default is not None and not stars:
            text += f" = {format_value(parameter.default, scope)}"
        yield text
        previous = kind
    if previous is _Kind.positional_only:
        yield "/"


def _format_call(start: str, function: griffe.Function, end: str) -> str:
    shown = [parameter for parameter in function.parameters if parameter.name not in ("self", "cls")]
    parameters = [*_format_parameters(shown, function)]
    line = f"{start}({', '.join(parameters)}){end}"
    if len(line) <= _MAX_LINE_LENGTH or not parameters:
        return line
    return "\n".join([f"{start}(", *(f"    {parameter}," for parameter in parameters), f"){end}"])


def format_function(name: str, function: griffe.Function) -> str:
    """Return a function's signature, with the decorators that change how it is called."""
    decorators = [decorator.callable_path.rpartition(".")[2] for decorator in function.decorators]
    lines = [f"@{decorator}" for decorator in decorators if decorator in _SHOWN_DECORATORS]
    keyword = "async def" if "async" in function.labels else "def"
    returns = "" if function.returns is None else f" -> {function.returns}"
    return "\n".join([*lines, _format_call(f"{keyword} {name}", function, returns)])


def format_constructor(name: str, constructor: griffe.Function) -> str:
    """Return a class's signature."""
    return _format_call(f"class {name}", constructor, "")
