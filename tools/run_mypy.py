"""Run mypy, and let a fresh clone start from the cache of an earlier clone: `python -m tools.run_mypy`.

Clones never work in the same cache. One that has no `.mypy_cache` gets a copy from `tools/build_cache.py`, and stores
its own if mypy finds no error. mypy then checks every module that differs, as it does after an edit.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tomllib
from contextlib import suppress
from importlib.metadata import distributions
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.build_cache import Cache, make_key

LOCAL_CACHE = Path(".mypy_cache")
SCRATCH_DIR = Path(".cache")
SOURCES_FILE = "sources.json"
Sources = dict[str, list[str]]
"""The stamp and the hash of each source file, by path. A stamp consists of the modification time and the size."""


def describe_sources() -> Sources:
    """Describe the Python files below the current directory, except for hidden directories such as `.venv`."""
    sources = {}
    for directory, children, names in os.walk("."):
        children[:] = [name for name in children if not name.startswith(".") and name != "node_modules"]
        for path in (Path(directory, name) for name in names if name.endswith((".py", ".pyi"))):
            with suppress(FileNotFoundError):
                status = path.stat()
                stamp = f"{int(status.st_mtime)} {status.st_size}"
                sources[str(path)] = [stamp, hashlib.sha256(path.read_bytes()).hexdigest()]
    return sources


def could_hide_a_change(cached: Sources, current: Sources) -> bool:
    """Return whether a file has changed but kept its stamp, in which case mypy would not read it.

    This happens if two clones were made within the same second, or from archives with fixed times.
    """
    return any(
        cached[path][0] == stamp and cached[path][1] != digest
        for path, (stamp, digest) in current.items()
        if path in cached
    )


def compute_key() -> str:
    # The validator has no Python code, and only some targets install it.
    packages = sorted({f"{each.name} {each.version}" for each in distributions() if each.name != "swarmp2p-validator"})
    settings = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["tool"]["mypy"]
    return make_key(sys.version, packages, settings)


def run_mypy(cache_dir: Path) -> int:
    return subprocess.run([sys.executable, "-m", "mypy", "--cache-dir", cache_dir], check=False).returncode


def run_with_shared_cache(cache_dir: Path) -> int:
    """Run mypy in the new directory `cache_dir`, starting from the shared cache, and return its exit code."""
    cache = Cache("mypy")
    key = compute_key()
    sources = describe_sources()
    cached: Sources = json.loads((cache_dir / SOURCES_FILE).read_bytes()) if cache.restore(key, cache_dir) else {}
    if could_hide_a_change(cached, sources):
        shutil.rmtree(cache_dir)
        cached = {}
    code = run_mypy(cache_dir)
    if code == 0 and describe_sources() == sources:
        # mypy also keeps the results of files that this clone does not have.
        (cache_dir / SOURCES_FILE).write_text(json.dumps(cached | sources), encoding="utf-8")
        with cache.lock():
            cache.store(key, cache_dir)
    return code


def main() -> int:
    if LOCAL_CACHE.exists():
        return run_mypy(LOCAL_CACHE)
    SCRATCH_DIR.mkdir(exist_ok=True)
    with TemporaryDirectory(dir=SCRATCH_DIR) as scratch:
        cache_dir = Path(scratch, "mypy")
        code = run_with_shared_cache(cache_dir)
        with suppress(OSError):  # Another run in this clone may have created it.
            cache_dir.rename(LOCAL_CACHE)
    return code


if __name__ == "__main__":
    sys.exit(main())
