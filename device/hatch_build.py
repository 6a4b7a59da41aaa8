"""The build hook that takes the distribution's files from the full package's source."""

import runpy
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SharedSourceHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        here = Path(self.root)
        root = here if (here / "PKG-INFO").exists() else here.parent  # A source distribution has its own copy.
        modules = runpy.run_path(str(here / "contents.py"))["list_source_files"](root)
        if self.target_name == "sdist":
            targets = {root / name: name for name in (*modules, "LICENSE")}
        else:
            targets = {root / name: name.replace("swarmp2p", "swarmp2p_device", 1) for name in modules}
            targets[root / "LICENSE"] = "swarmp2p_device/LICENSE"
            targets[here / "loader.py"] = "swarmp2p.py"
            targets[here / "script.py"] = "swarmp2p_device_script.py"
        build_data["force_include"].update({str(source): target for source, target in targets.items()})
