"""The contract tools install with the oldest Node.js that `tools/system-packages` accepts."""

import json
from pathlib import Path


def test_the_native_programs_do_not_depend_on_the_node_version():
    """npm silently omits an optional package whose `engines` excludes the running Node.js, such as Debian 12's version 18."""
    packages = json.loads((Path(__file__).parents[1] / "contracts" / "package-lock.json").read_text())["packages"]
    programs = {name: entry for name, entry in packages.items() if "@foundry-rs/" in name and entry.get("optional")}
    assert programs
    restricted = [name for name, entry in programs.items() if "engines" in entry]
    assert not restricted, "Remove `engines` from these entries of contracts/package-lock.json."
