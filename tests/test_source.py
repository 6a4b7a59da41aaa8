"""Import cycles that import-linter does not find."""

import re
from graphlib import TopologicalSorter

import grimp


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
