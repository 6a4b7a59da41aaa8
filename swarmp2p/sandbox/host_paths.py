"""Finds the parts of this machine that a Python script needs: system files, the interpreter, packages and libraries."""

import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from glob import glob
from pathlib import Path
from urllib.parse import unquote, urlsplit

SWARMP2P_PACKAGE_DIRECTORY = Path(__file__).parents[1]
MOUNT_TABLE = Path("/proc/self/mountinfo")
SYSTEM_DIRECTORIES = ("/usr", "/bin", "/sbin", "/lib", "/lib32", "/lib64")
SYSTEM_CONFIG_PATHS = {
    "/etc/alternatives": "The system's links to its default programs and libraries",
    "/etc/fonts": "The font configuration",
    "/etc/ld.so.cache": "The index of shared libraries",
    "/etc/localtime": "The time zone",
    "/etc/OpenCL": "The list of OpenCL drivers",
    "/etc/os-release": "The name and version of the operating system",
    "/sys/devices/system/cpu": "Information about the CPUs",
}
_PYTHON_INSTALL_SUBPATHS_TO_MOUNT = (
    "bin", "include", "lib", "lib64", "libexec", "nvvm", "pyvenv.cfg", "share", "ssl", "targets", "*-conda-linux-gnu",
)  # fmt: skip
"""The parts of a Python installation that scripts use. The rest may hold index passwords or other environments."""


def python_prefixes() -> list[Path]:
    """Return the root directories of this Python installation and of its virtual environment."""
    return [Path(prefix) for prefix in dict.fromkeys((sys.base_prefix, sys.base_exec_prefix, sys.prefix))]


def interpreter_paths() -> Iterator[Path]:
    """Yield the paths of the Python interpreter and of the parts of its installation, as Python reports them."""
    for prefix in python_prefixes():
        # The share directory of ~/.local holds the user's own data.
        parts = [part for part in _PYTHON_INSTALL_SUBPATHS_TO_MOUNT if (prefix.name, part) != (".local", "share")]
        yield from (path for part in parts for path in sorted(prefix.glob(part)))
    yield Path(sys.executable)


def site_packages_directories() -> list[Path]:
    """Return the site-packages directories on the import path. Other entries of PYTHONPATH are left out."""
    paths = map(Path, dict.fromkeys(sys.path))
    return [path for path in paths if path.name in ("site-packages", "dist-packages") and path.is_absolute()]


def editable_packages() -> Iterator[Path]:
    """Yield the packages and modules that were installed with `pip install -e`, without the projects around them."""
    for directory in site_packages_directories():
        for origin in sorted(directory.glob("*.dist-info/direct_url.json")):
            with suppress(OSError, ValueError, KeyError):
                source = json.loads(origin.read_bytes())
                if source["dir_info"]["editable"] and not origin.parent.name.startswith("swarmp2p-"):
                    yield from _top_level_modules(origin.parent, Path(unquote(urlsplit(source["url"]).path)))


def _top_level_modules(metadata: Path, project: Path) -> Iterator[Path]:
    top_level_file = metadata / "top_level.txt"
    names = top_level_file.read_text().split() if top_level_file.exists() else [metadata.name.partition("-")[0]]
    for name in filter(str.isidentifier, names):
        candidates = (project / root / file for root in ("", "src", "lib", "python") for file in (name, f"{name}.py"))
        yield from filter(Path.exists, candidates)


def mount_points() -> set[Path]:
    """Return the paths at which file systems are mounted, including those that a later mount covers."""
    fields = (line.split(b" ")[4] for line in MOUNT_TABLE.read_bytes().split(b"\n") if line)
    return {
        Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), field))) for field in fields
    }


def shared_library_directories() -> Iterator[Path]:
    """Yield the directories with shared libraries that the dynamic linker is told to search, and ROCm's installation."""
    candidates = os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)
    for file in ("/etc/ld.so.conf", *sorted(glob("/etc/ld.so.conf.d/*.conf"))):
        with suppress(OSError, ValueError):
            candidates += [line.partition("#")[0].strip() for line in Path(file).read_text().splitlines()]
    for path in map(Path, candidates):
        with suppress(OSError):
            if path.is_absolute() and any(path.glob("*.so*")):
                yield path
    yield from filter(Path.is_dir, [Path("/opt/rocm")])
