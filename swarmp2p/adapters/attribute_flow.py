"""The attributes on which a layer's predictions depend, according to the source code of its methods.

A value matters if it reaches a layer's input, or the result of a method that predicts. It is followed backward through
local variables and the class's other methods, but not through a loss or a branch that runs only in training:

    def training_step(self, x, y):
        x = x - self.mean  # `mean` matters, because `x` is the model's input.
        logits = self(x) + self.prior  # `prior` does not, because only the loss reads `logits`.
        return cross_entropy(logits, y, self.alpha)
"""

import ast
import dis
import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from functools import cache
from types import FunctionType

LOSS_NAME = re.compile(r"(?i)loss|criteri|entropy|kl_div|(^|_)(b?ce|mse|nll|dice|focal|crit|cost|objective)($|_)")
METRIC_NAME = re.compile(r"metric|accuracy|(^|_)(acc|auc|auroc|f1|log|logger|val|test)($|[_.])")
PREDICTION_NAME = re.compile(
    r"forward|predict|infer|generate|(en|de)code|embed|transform|process|normali[sz]e|_transfer"
)
"""The names of methods whose results a program passes to the model, or takes for its output."""
FRAMEWORK_PACKAGES = ("builtins", "torch", "keras", "lightning", "pytorch_lightning", "transformers", "peft")


def list_methods(kind: type, name: str) -> list[FunctionType]:
    """Return the functions of a method or property in a class and in its bases."""
    methods = (getattr(vars(base).get(name), "fget", vars(base).get(name)) for base in kind.__mro__)
    return [inspect.unwrap(method) for method in methods if inspect.isfunction(method)]


@cache
def list_applied_attributes(kind: type, entry: str) -> frozenset[str]:
    """Return the attributes that matter to the method `entry`, as `self.NAME`, or as `.NAME` for another object's."""
    found: set[str] = set()
    pending = [entry]
    while pending:
        for method in list_methods(kind, pending.pop()):
            new = _trace(method, kind, includes_result=True) - found
            pending += [name.removeprefix("self.") for name in new if name.startswith("self.")]
            found |= new
    return frozenset(found)


@cache
def list_attributes_around_model(kind: type) -> dict[str, frozenset[str]]:
    """Return the attributes that each of a user's own methods applies to the model's input or to predictions.

    Those that a method passes to a layer as they are, or as indexed rows, are left out, because they hold data.
    """
    own = (base for base in kind.__mro__ if base.__module__.partition(".")[0] not in FRAMEWORK_PACKAGES)
    found = {}
    for name in {name for base in own for name in vars(base) if not name.startswith("__")}:
        is_prediction = bool(PREDICTION_NAME.search(name)) and not LOSS_NAME.search(name)
        attributes = {
            attribute
            for method in list_methods(kind, name)
            if method.__code__.co_argcount > 1 and _parse(method)
            for attribute in _trace(method, kind, includes_result=is_prediction, skips_data=True)
        }
        helpers = (each.removeprefix("self.") for each in attributes if each.startswith("self."))
        found[name] = frozenset(attributes.union(*(list_applied_attributes(kind, helper) for helper in helpers)))
    return found


def _parse(method: FunctionType) -> list[ast.AST]:
    """Return the nodes of a method, without the branches for training. There are none if its source is not available."""
    try:
        return [*_walk(ast.parse(textwrap.dedent(inspect.getsource(method))), enters_losses=True)]
    except (OSError, SyntaxError, TypeError):
        return []


def _trace(method: FunctionType, kind: type, *, includes_result: bool, skips_data: bool = False) -> set[str]:
    """Return the attributes that reach a layer's input, and optionally the result. Without source code, all may."""
    nodes = _parse(method)
    if not nodes:
        return {f"self.{each.argval}" for each in dis.get_instructions(method) if each.opname == "LOAD_ATTR"}
    sinks: list[ast.AST] = []
    sources: dict[str, list[ast.AST]] = {}
    for node in nodes:
        if isinstance(node, ast.Return | ast.Yield | ast.If | ast.While) and includes_result:
            sinks.append(getattr(node, "test", node))
        elif isinstance(node, ast.Call) and _is_layer(node.func, kind):
            inputs = [*node.args, *(keyword.value for keyword in node.keywords)]
            sinks += [each for each in inputs if not (skips_data and isinstance(each, ast.Attribute))]
        for target, value in _list_assignments(node):
            for name in _list_names(_walk(target)):
                sources.setdefault(name, []).append(value)
    names: set[str] = set()
    while sinks:
        new = _list_names(_walk(sinks.pop(), skips_data=skips_data)) - names
        names |= new
        sinks += [value for name in new if not LOSS_NAME.search(name) for value in sources.get(name, ())]
    return {name for name in names if "." in name}


def _list_assignments(node: ast.AST) -> list[tuple[ast.AST, ast.AST]]:
    if isinstance(node, ast.Assign):
        first = node.targets[0]
        if (
            isinstance(first, ast.Tuple)
            and isinstance(node.value, ast.Tuple)
            and len(first.elts) == len(node.value.elts)
        ):
            return [*zip(first.elts, node.value.elts, strict=True)]
        return [(target, node.value) for target in node.targets]
    if isinstance(node, ast.AugAssign | ast.AnnAssign | ast.NamedExpr) and node.value:
        return [(node.target, node.value)]
    if isinstance(node, ast.For):
        return [(node.target, node.iter)]
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and isinstance(node.value.func, ast.Attribute):
        return [(node.value.func.value, node.value)]  # As in `x.sub_(self.mean)` and `parts.append(…)`.
    return []


def _is_layer(function: ast.expr, kind: type) -> bool:
    """Return whether a call's function is the model, its forward pass or one of its layers."""
    owner, _, name = ast.unparse(function).partition(".")
    is_method = hasattr(kind, name) and name not in ("forward", "call")
    return owner == "self" and not (is_method or METRIC_NAME.search(name) or LOSS_NAME.search(name))


def _list_names(nodes: Iterable[ast.AST]) -> set[str]:
    names: set[str] = set()
    called: set[ast.AST] = set()
    for node in nodes:
        if isinstance(node, ast.Call):
            called.add(node.func)
        elif isinstance(node, ast.Name) and node.id != "self":
            names.add(node.id)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) in ("self", "super()"):
            names.add(f"self.{node.attr}")
        elif isinstance(node, ast.Attribute) and node not in called:  # `x.mean()` reads no array.
            names.add(f".{node.attr}")
    return names


def _walk(node: ast.AST, *, enters_losses: bool = False, skips_data: bool = False) -> Iterator[ast.AST]:
    """Yield a node and those inside it, apart from branches for training, and optionally calls of losses and data."""
    if isinstance(node, ast.Call) and not enters_losses and LOSS_NAME.search(_name_function(node)):
        return
    children: Iterable[ast.AST] = ast.iter_child_nodes(node)
    if isinstance(node, ast.If | ast.IfExp) and _requires_training(node.test):
        children = node.orelse if isinstance(node.orelse, list) else [node.orelse]
    elif skips_data and isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Name):
        return
    yield node
    for child in children:
        yield from _walk(child, enters_losses=enters_losses, skips_data=skips_data)


def _name_function(call: ast.Call) -> str:
    return getattr(call.func, "attr", getattr(call.func, "id", ""))


def _requires_training(test: ast.expr) -> bool:
    conditions = test.values if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And) else [test]
    return any(ast.unparse(condition) in ("self.training", "training") for condition in conditions)
