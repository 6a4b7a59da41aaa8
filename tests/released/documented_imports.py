"""Find the import paths that a release showed to its users. Every other module and name of the package is private."""

import re
import subprocess
from collections.abc import Iterator

from tests.reader.blocks import ROOT

PUBLISHED_FILES = ("*README.md", "SECURITY.md", "docs", "examples", "swarmp2p/*templates/*")
"""Git path specifications of the manual, the examples and the templates of new projects."""
FROM_IMPORT = re.compile(r"\bfrom (swarmp2p[\w.]*) import (\([^)]*\)|\w+(?: as \w+)?(?:, *\w+(?: as \w+)?)*)")
DOTTED_PATH = re.compile(r"(?<![\w./-])swarmp2p(?:[.:]\w+)+")
NOT_IMPORT_PATHS = re.compile(
    r"swarmp2p\.(adapter|auto|base|chat_template|classes|columns|complex|constants|crc32|frozen|inputs|instructions\.1"
    r"|labels|lookups|masks|pretrained|state|tied|tokenizer|untrained|vocabulary|wrapped|xgboost)"
    r"|swarmp2p\.merge_rules|swarmp2p:(latest|\d.*)"
)
"""The metadata keys and tensor names in model files, a group of entry points, and the tags of container images."""


def find_import_paths(text: str) -> Iterator[str]:
    """Yield the dotted path of each module and name of the package that `text` imports or mentions."""
    for module, names in FROM_IMPORT.findall(text):
        for name in re.findall(r"\w+", re.sub(r"#.*| as \w+", "", names)):
            yield f"{module}.{name}"
    for path in DOTTED_PATH.findall(text):
        if not NOT_IMPORT_PATHS.fullmatch(path):
            yield path.replace(":", ".")


def documented_import_paths(commit: str) -> set[str]:
    """Return the dotted paths in the published files of `commit`."""
    command = ["git", "grep", "-h", "-I", "", commit, "--", *PUBLISHED_FILES]
    return set(find_import_paths(subprocess.check_output(command, cwd=ROOT, encoding="utf-8")))


def module_paths(commit: str) -> set[str]:
    """Return the paths of all modules and packages that `commit` has files for, including the private ones."""
    command = ["git", "ls-tree", "-r", "--name-only", commit, "swarmp2p"]
    files = subprocess.check_output(command, cwd=ROOT, text=True).split()
    sources = (name.removesuffix(".py") for name in files if name.endswith(".py"))
    return {name.removesuffix("/__init__").replace("/", ".") for name in sources}
