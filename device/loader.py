"""The module `swarmp2p` of swarmp2p-device, which replaces itself with the package in the directory `swarmp2p_device`.

Installers let two distributions overwrite and delete each other's files. This one therefore has no module in the full
package's directory. If the full package is installed too, `import swarmp2p` gives that one.
"""

import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path


class _MissingModuleFinder:
    """The last finder, which explains why a module of the full package is missing."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        if name.startswith("swarmp2p."):
            raise ModuleNotFoundError(sys.modules["swarmp2p"]._FULL_PACKAGE_ERROR.format(name), name=name)


def _find_full_package() -> ModuleSpec | None:
    """Python itself prefers a package in this directory, but not one that is later on the path or is editable."""
    specs = [PathFinder.find_spec("swarmp2p", [entry]) for entry in sys.path]
    specs += [finder.find_spec("swarmp2p", None) for finder in sys.meta_path if hasattr(finder, "find_spec")]
    return next((spec for spec in specs if spec and spec.origin and spec.submodule_search_locations), None)


def _load_package() -> None:
    if (spec := _find_full_package()) is None:
        spec = spec_from_file_location("swarmp2p", Path(__file__).with_name("swarmp2p_device") / "__init__.py")
        sys.meta_path.append(_MissingModuleFinder)
    assert spec is not None
    assert spec.loader is not None
    sys.modules["swarmp2p"] = package = module_from_spec(spec)
    spec.loader.exec_module(package)


if __name__ == "__main__":
    from swarmp2p_device_script import main

    sys.exit(main())
else:
    _load_package()
