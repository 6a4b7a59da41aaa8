"""Record the signatures of all names that a released commit documented: `python tools/record_signatures.py COMMIT`.

The result is `tests/released/signatures_COMMIT.json`, which `interop/compatibility/test_released_programs.py` compares
with the current code. The code of the commit is imported in this environment. If it needs packages that have since been
dropped, install them in a separate directory and add that directory to `PYTHONPATH`.
"""

import ast
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from revisions import RELEASED, checkout, run_script

IMPORT = re.compile(r"from (swarmp2p[\w.]*) import (\([^)]*\)|[\w, ]+)")


def documented_names(tree: Path, commit: str) -> Iterator[str]:
    """Yield `module:name` for each name that the checkout in `tree` offers to programs."""
    exports = re.search(r"^__all__ = (\[[^]]*\])", (tree / "swarmp2p" / "__init__.py").read_text("utf-8"), re.MULTILINE)
    assert exports is not None
    yield from (f"swarmp2p:{name}" for name in ast.literal_eval(exports[1]))
    pages = [tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.md")]
    # A release's program, if it has one, also imports the names that its pages mention only in prose.
    for path in [*pages, *tree.glob("examples/**/*.py"), *RELEASED.glob(f"program_{commit}.py")]:
        text = path.read_text("utf-8")
        for module, names in IMPORT.findall(text):
            yield from (f"{module}:{name}" for name in re.findall(r"(?<!as )\b(?!as\b)\w+", re.sub("#.*", "", names)))
        # docs/reference/python.md
        for name, module in re.findall(r"^\| `(\w+)` \| `(swarmp2p[\w.]*)` \|", text, re.MULTILINE):
            yield f"{module}:{name}"
        for module, entries in re.findall(r"^## Names in (\S+)\n\n((?:\* .*\n)+)", text, re.MULTILINE):  # docs/api/
            yield from (f"{module}:{name}" for name in re.findall(r"^\* `(\w+)", entries, re.MULTILINE))
        # docs/guides/advanced/custom-backends.md
        for name, module in re.findall(r"implement `(\w+)` (?:\(|from )`(swarmp2p[\w.]+)`", text):
            yield f"{module}:{name}"
    # The reference documents these two modules as a whole.
    for module, pattern in (("timeouts", r"^([A-Z_]+) = "), ("core/errors", r"^class (\w+)")):
        if (path := tree / "swarmp2p" / f"{module}.py").exists():
            names = re.findall(pattern, path.read_text("utf-8"), re.MULTILINE)
            yield from (f"swarmp2p.{module.replace('/', '.')}:{name}" for name in names if name[0] != "_")


def record(commit: str) -> Path:
    """Write the description of `commit`, and return the path of the file."""
    with checkout(commit) as tree:
        names = sorted(set(documented_names(tree, commit)))
        output = run_script(RELEASED / "signatures.py", tree, json.dumps(names))
    description = json.loads(output)
    if missing := [name for name in names if name not in description]:
        sys.exit(f"These documented names of {commit} cannot be imported: {', '.join(missing)}")
    path = RELEASED / f"signatures_{commit}.json"
    path.write_text(json.dumps(description, indent=0, sort_keys=True) + "\n", encoding="utf-8")
    return path


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("Name one commit: python tools/record_signatures.py COMMIT")
    print(record(sys.argv[1]))
