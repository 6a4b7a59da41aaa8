#!/usr/bin/env python3
"""Run a build once for all clones, and keep the result in `${XDG_CACHE_HOME:-~/.cache}/swarmp2p-dev/builds`.

    tools/build_cache.py NAME DESTINATION [--go] [--input PATH]... -- COMMAND...

COMMAND must write its files into the directory that replaces `{out}` in its arguments. It runs only if the cache has no
result for the same inputs, command and platform, and with `--go` for the same Go toolchain. The files are then put into
the directory DESTINATION, and their paths are printed. The cache may be deleted at any time, and builds work without it.

This script needs only the standard library, because it also runs before `.venv` exists.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO

MAX_ENTRIES_PER_NAME = 3
MAX_UNUSED_SECONDS = 30 * 24 * 3600
GO_SETTINGS = (
    "GOVERSION GOTOOLCHAIN GOOS GOARCH GOAMD64 GOARM GOARM64 GOEXPERIMENT GOFIPS140 GOFLAGS "
    "CGO_ENABLED CC CGO_CFLAGS CGO_CPPFLAGS CGO_CXXFLAGS CGO_LDFLAGS"
)
"""The variables of `go env` that affect a program. The others include paths that differ between users and runs."""


class Cache:
    """The stored results of one kind of build. A cache that cannot be read or written behaves like an empty one.

    An entry is the archive `NAME.KEY.CHECKSUM.tar`. It appears by a rename and never changes, so readers need no lock.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_locked = False

    def restore(self, key: str, directory: Path) -> bool:
        """Unpack the entry for `key` into `directory`, and return whether there is an undamaged one."""
        for entry in self._find_entries(f"{self._name}.{key}.*.tar"):
            with ExitStack() as stack:
                try:
                    file = stack.enter_context(entry.open("rb"))
                    is_intact = entry.name == self._entry_name(key, file)
                except OSError:  # Another process may have removed it.
                    continue
                if not is_intact:
                    log(f"Ignoring the damaged cache entry {entry}.")
                    continue
                file.seek(0)
                with tarfile.open(fileobj=file) as archive:
                    archive.extraction_filter = getattr(tarfile, "data_filter", None)
                    archive.extractall(directory)
            with suppress(OSError):
                os.utime(entry)  # The modification time is the time of the last use.
            return True
        return False

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Wait until no other process writes entries of this name. The lock ends with the process that holds it."""
        with ExitStack() as stack:
            try:
                root = find_cache_root()
                root.mkdir(parents=True, exist_ok=True)
                file = stack.enter_context((root / f"{self._name}.lock").open("a"))
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    log(f"Waiting for another build of {self._name}.")
                    fcntl.flock(file, fcntl.LOCK_EX)
                self._is_locked = True
            except OSError as error:
                log(f"Cannot cache {self._name}: {error}. Set XDG_CACHE_HOME to a writable directory.")
            try:
                yield
            finally:
                self._is_locked = False

    def store(self, key: str, directory: Path) -> None:
        """Make the contents of `directory` the entry for `key`, and remove old entries. This does nothing without `lock`."""
        if not self._is_locked:
            return
        partial = find_cache_root() / f"{self._name}.partial"
        try:
            with partial.open("w+b") as file:
                with tarfile.open(fileobj=file, mode="w") as archive:
                    archive.add(directory, ".")
                file.seek(0)
                entry = partial.with_name(self._entry_name(key, file))
            partial.replace(entry)
            self._remove_old_entries(key, entry)
        except OSError as error:
            log(f"Cannot cache {self._name}: {error}.")
            with suppress(OSError):
                partial.unlink()

    def _entry_name(self, key: str, archive: BinaryIO) -> str:
        return f"{self._name}.{key}.{hash_file(archive)}.tar"

    def _remove_old_entries(self, key: str, newest: Path) -> None:
        for replaced in set(self._find_entries(f"{self._name}.{key}.*.tar")) - {newest}:
            replaced.unlink(missing_ok=True)
        for surplus in self._find_entries(f"{self._name}.*.tar")[MAX_ENTRIES_PER_NAME:]:
            surplus.unlink(missing_ok=True)
        for file in [*self._find_entries("*.tar"), *self._find_entries("*.partial")]:
            if _last_use(file) < time.time() - MAX_UNUSED_SECONDS:
                file.unlink(missing_ok=True)

    @staticmethod
    def _find_entries(pattern: str) -> list[Path]:
        """Return the matching files, starting with the most recently used."""
        try:
            return sorted(find_cache_root().glob(pattern), key=_last_use, reverse=True)
        except OSError:
            return []


def _last_use(entry: Path) -> float:
    try:
        return entry.stat().st_mtime
    except FileNotFoundError:
        return 0


def find_cache_root() -> Path:
    """Return the cache's directory, or raise `FileNotFoundError` if it would be in a home that does not exist."""
    base = Path(os.environ.get("XDG_CACHE_HOME", ""))
    if not base.is_absolute():  # The XDG specification says to ignore an empty or relative path.
        home = Path(os.path.expanduser("~"))
        if not home.is_dir():
            raise FileNotFoundError(f"The home directory {home} does not exist")
        base = home / ".cache"
    return base / "swarmp2p-dev" / "builds"


def log(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def hash_file(file: BinaryIO) -> str:
    digest = hashlib.sha256()
    while block := file.read(1 << 20):
        digest.update(block)
    return digest.hexdigest()


def make_key(*inputs: object) -> str:
    """Return a key for the JSON values `inputs` on this platform."""
    description = [platform.system(), platform.machine(), platform.libc_ver(), *inputs]
    return hashlib.sha256(json.dumps(description, sort_keys=True).encode()).hexdigest()


def hash_sources(source: Path) -> dict[str, str]:
    """Hash a file, or all files below a directory, under names that are the same in every clone."""
    files = [path for path in source.rglob("*") if path.is_file()] if source.is_dir() else [source]
    hashes = {}
    for path in files:
        name = path.relative_to(source)
        if "__pycache__" not in name.parts:
            with path.open("rb") as file:
                hashes[str(name)] = hash_file(file)
    return hashes


def build_once(
    name: str, destination: Path, inputs: Sequence[Path], command: Sequence[str], *, go: bool, cwd: Path | None = None
) -> list[Path]:
    """Put the files that `command` writes to `{out}` into `destination`, from the cache if possible.

    Args:
        name: The name of the result, without dots.
        destination: The directory for the files. Each file replaces an earlier one atomically.
        inputs: Every file and directory that the result depends on.
        command: The build command. It is part of the key, so it should contain no absolute paths.
        go: Whether the result also depends on the version and the settings of Go.
        cwd: The directory in which the command runs.

    Returns:
        The paths of the files in `destination`.

    Raises:
        CalledProcessError: If the command fails.
        FileNotFoundError: If Go or an input is missing, or the command writes no file.
    """
    # In a module's directory, this command might first download the toolchain that go.mod names.
    toolchain = subprocess.check_output(["go", "env", *GO_SETTINGS.split()], cwd="/", text=True) if go else None

    def compute_key() -> str:
        return make_key(toolchain, command, [hash_sources(source) for source in inputs])

    cache = Cache(name)
    key = compute_key()
    with TemporaryDirectory() as temporary:
        output = Path(temporary)
        if not cache.restore(key, output):
            with cache.lock():
                if not cache.restore(key, output):  # The lock's previous holder may have built it.
                    _run_build(name, command, output, cwd)
                    if compute_key() == key:  # An input may have been edited during the build.
                        cache.store(key, output)
        return [_install(file, destination) for file in sorted(output.iterdir())]


def _run_build(name: str, command: Sequence[str], output: Path, cwd: Path | None) -> None:
    log(f"Building {name}, which can take several minutes.")
    arguments = [argument.replace("{out}", str(output)) for argument in command]
    subprocess.run(arguments, cwd=cwd, stdout=2, check=True)
    if not any(output.iterdir()):
        raise FileNotFoundError(f"The build of {name} wrote no file to {{out}}.")


def _install(file: Path, destination: Path) -> Path:
    destination.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=destination, prefix=".") as staging:
        return Path(shutil.copy(file, staging)).replace(destination / file.name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name")
    parser.add_argument("destination", type=Path)
    parser.add_argument("--go", action="store_true", help="the command uses Go")
    parser.add_argument("--input", type=Path, action="append", default=[], help="a source file or directory")
    separator = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    options = parser.parse_args(sys.argv[1:separator])
    command = sys.argv[separator + 1 :]
    if not command:
        parser.error("Give the build command after --.")
    try:
        files = build_once(options.name, options.destination, options.input, command, go=options.go)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    print(*files, sep="\n")


if __name__ == "__main__":
    main()
