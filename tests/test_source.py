"""Checks of the source that the linters do not make: import cycles, and comments that cite missing files."""

import re
import subprocess
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[1]


def test_package_has_no_import_cycles() -> None:
    """This includes type-checking imports and cycles through a package's `__init__`, which import-linter ignores."""
    graph = grimp.build_graph("swarmp2p", exclude_type_checking_imports=False, cache_dir=None)
    for importer in graph.modules:
        for imported in graph.find_modules_directly_imported_by(importer):
            details = graph.get_import_details(importer=importer, imported=imported)
            # grimp does not see C extensions, and counts their import as an import of their package.
            if all(re.search(r" import _(leaves|receiving|steps)\b", each["line_contents"]) for each in details):
                graph.remove_import(importer=importer, imported=imported)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert len(imports) > 200
    TopologicalSorter(imports).prepare()  # A CycleError lists the cycle.


def test_comments_and_docstrings_cite_only_source_files_that_exist() -> None:
    """A path may start at the checkout, the package or the citing file. One with the placeholder NAME is skipped."""
    directories = ["swarmp2p", "tests", "interop", "benchmarks", "examples", "tools", "contracts", "validator"]
    packages = [path.parent.name for path in ROOT.glob("swarmp2p/*/__init__.py")]
    starts = "|".join(directories + packages)
    citation = re.compile(rf"(?<![\w./-])(?:(?:{starts})/[\w./-]+\.(?:py|sol|go)|docs/[\w/-]+\.md)\b")
    comment = re.compile(r'"{3}.*?"{3}|(?:#|//) [^\n]*', re.DOTALL)
    files = subprocess.check_output(["git", "ls-files", "*.py", "*.sol", "*.go"], cwd=ROOT, text=True).splitlines()
    citations = [
        (path, cited)
        for path in map(ROOT.joinpath, files)
        if path.exists()
        for text in comment.findall(path.read_text(encoding="utf-8"))
        if "/" in text
        for cited in citation.findall(text)
        if "NAME" not in cited
    ]
    assert len(citations) > 50
    assert not [
        f"{path.relative_to(ROOT)} cites {cited}"
        for path, cited in citations
        if not any((base / cited).exists() for base in (ROOT, ROOT / "swarmp2p", path.parent))
    ]
