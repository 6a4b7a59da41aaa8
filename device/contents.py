"""The source files of swarmp2p that a light device needs, as their imports determine them."""

import ast
from collections.abc import Iterator
from pathlib import Path

ENTRY_MODULES = ("swarmp2p/device/**/*.py", "swarmp2p/adapters/row_minimum.py")
"""The modules that a device's program imports. Learners such as the example node's count their rows with the second."""


def list_source_files(root: Path) -> list[str]:
    """Return `ENTRY_MODULES` and all that they import, as paths relative to the checkout `root`."""
    pending = [path for pattern in ENTRY_MODULES for path in root.glob(pattern)]
    found: set[Path] = set()
    while pending:
        if (path := pending.pop()) not in found:
            found.add(path)
            for module in _list_imports(ast.parse(path.read_bytes(), path)):
                pending += _find_files(root, module)
    return sorted(path.relative_to(root).as_posix() for path in found)


def _list_imports(node: ast.AST) -> Iterator[str]:
    """Yield every name that may be an imported module, also in functions, unless only type checkers import it."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
        for statement in node.orelse:
            yield from _list_imports(statement)
    else:
        for child in ast.iter_child_nodes(node):
            yield from _list_imports(child)


def _find_files(root: Path, module: str) -> Iterator[Path]:
    """Yield the files that importing `module` executes, if it belongs to swarmp2p."""
    names = module.split(".")
    if names[0] != "swarmp2p":
        return
    path = root
    for name in names:
        path /= name
        # Windows and macOS would find `home.py` for the class `Home`.
        if name.islower():
            yield from filter(Path.is_file, (path / "__init__.py", path.with_suffix(".py")))
