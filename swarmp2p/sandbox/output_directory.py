"""The private directory that a sandboxed script sees as `results/`, and its exchange with the real one.

Plain files are copied both ways while the script runs, so the script sees its earlier results and the user sees new ones.
If the node is killed, the private directory stays in the home, and the next start finishes the copying.
"""

import errno
import json
import logging
import os
import shutil
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.files import fsync_file, write_atomically
from swarmp2p.common.locks import locked, open_locked
from swarmp2p.core.errors import ConfigError, QuotaExceeded
from swarmp2p.sandbox.file_trees import open_directory, remove_tree, walk_tree
from swarmp2p.sandbox.untrusted_output import append_script_error_report

_log = logging.getLogger(__name__)

MAX_DIRECTORY_DEPTH = 40
MAX_FILE_COPY_WARNINGS = 10
SLOW_DIR_SYNC_THRESHOLD_SECONDS, SLOW_DIR_SYNC_THRESHOLD_CPU_SECONDS = 2.0, 0.1
"""The elapsed time and the processor time above which a sync is followed by a pause of nine times its duration."""
FILE_MTIME_RESOLUTION = 0.01
"""Seconds within which two writes may get the same modification time."""
_DIRECTORY_SYNC_STATE_FILE, _PARTIAL_FILE_PREFIX = "state.json", ".swarmp2p-partial-"
_MODULE_NAMES_AT_RISK_OF_SHADOWING = frozenset({"swarmp2p", "sitecustomize", "usercustomize", *sys.stdlib_module_names})

FileStatSignature = list[int]
"""The modification time, size and inode of a file. It is empty for a file that does not exist."""


@dataclass(slots=True)
class _FileSignaturesAtLastSync:
    """The modification time, size and inode that a file had in the sandbox's copy of `results/` and in the real
    directory when it was last copied.
    """

    private: FileStatSignature
    public: FileStatSignature
    by_script: bool


def _file_stat_signature(status: os.stat_result) -> FileStatSignature:
    return [status.st_mtime_ns, status.st_size, status.st_ino]


class SyncedResultsDirectoryCopy:
    """A training script's own copy of the `results/` directory, which is synchronized with the real one.

    Create one with `create`, and `close` it after the script has ended.
    """

    def __init__(self, root: Path, lock: int, results: Path, copied: dict[str, _FileSignaturesAtLastSync]) -> None:
        self.path = root / "files"
        self._root, self._lock, self._results, self._copied = root, lock, results, copied
        self._directories = set[str]()
        self._mutex = threading.Lock()
        self._next_sync_time = 0.0
        self._warned = set[str]()

    @classmethod
    def create(cls, parent: Path, results: Path) -> "SyncedResultsDirectoryCopy":
        """Copy `results` to a new directory below `parent`, or raise `ConfigError` if a file cannot be copied."""
        recover_script_output_after_crash(parent)
        with ExitStack() as stack:
            stack.enter_context(locked(parent))
            root = Path(tempfile.mkdtemp(dir=parent))
            output = cls(root, open_locked(root, directory=True), results, {})
        try:
            output.path.mkdir()
            output._save_state()
            if failed := output._exchange():
                raise failed[0]
        except (OSError, QuotaExceeded) as error:
            output.close(export=False)
            raise ConfigError(
                f"{results} cannot be copied into the sandbox: {error}.",
                f"Free some space in {parent}, or move the files that the script does not need out of {results.name}/.",
            ) from None
        return output

    def sync(self, is_allowed: Callable[[], bool]) -> None:
        """Copy changed files in both directions between the training script's copy of `results/` and the real
        directory.

        Nothing is copied if a slow synchronization is under way or has just ended.

        Args:
            is_allowed: Called if the script has changed a file. If it returns false, nothing is copied.
        """
        if not self._mutex.acquire(timeout=1):
            return
        try:
            start, cpu_start = time.monotonic(), time.thread_time()
            if start < self._next_sync_time:
                return
            with suppress(OSError, QuotaExceeded):  # The next exchange tries again, and the last one reports errors.
                self._exchange(is_allowed=is_allowed)
            seconds = time.monotonic() - start
            if (
                seconds > SLOW_DIR_SYNC_THRESHOLD_SECONDS
                or time.thread_time() - cpu_start > SLOW_DIR_SYNC_THRESHOLD_CPU_SECONDS
            ):
                self._next_sync_time = time.monotonic() + 9 * seconds
        finally:
            self._mutex.release()

    def close(self, *, export: bool = True) -> None:
        """Copy the training script's last changes to the real `results/`, and remove the script's own copy. If copying
        fails, that copy stays for the next start.
        """
        with self._mutex:
            self._next_sync_time = float("inf")
            failed: list[Exception] = []
            try:
                failed += self._exchange(final=True) if export else []
            except (OSError, QuotaExceeded) as error:
                failed.append(error)
            if failed:
                problem = (
                    f"Some of the training script's output could not be copied to {self._results}, and remains "
                    f"in {self.path}:"
                )
                _log.warning("%s", append_script_error_report(problem, str(failed[0])).rstrip())
            else:
                # The state goes first, or a recovery would take the missing files for deletions by the script.
                (self._root / _DIRECTORY_SYNC_STATE_FILE).unlink(missing_ok=True)
                remove_tree(self._root)
            os.close(self._lock)

    def _exchange(self, *, final: bool = False, is_allowed: Callable[[], bool] = lambda: True) -> list[OSError]:
        """Synchronize the training script's copy of `results/` with the real directory, and return the errors of
        individual files.

        If a file was changed in both, the later change wins.
        """
        self._results.mkdir(parents=True, exist_ok=True)
        private, private_directories = self._list_entries(self.path, final=final)
        public, public_directories = self._list_entries(self._results, final=final)
        if private != {name: record.private for name, record in self._copied.items()} and not is_allowed():
            return []
        failed, changed = [], False
        # Deletions come first, because a file may have been replaced with a directory.
        for name in sorted({*private, *public, *self._copied}, key=lambda name: name in private):
            private_version, public_version = private.get(name, []), public.get(name, [])
            last = self._copied.get(name, _FileSignaturesAtLastSync([], [], by_script=False))
            try:
                # Writes through a memory map need not change the version, so the last exchange copies again.
                is_private_newer = private_version != last.private and (
                    public_version == last.public or private_version >= public_version
                )
                if is_private_newer or (final and last.by_script and public_version == last.public):
                    self._transfer(name, exists=bool(private_version), export=True, flush=final)
                elif public_version != last.public and not final:
                    # The copy is flushed, or a recovery after a power failure could take a damaged one for new output.
                    self._transfer(name, exists=bool(public_version), export=False, flush=True)
                else:
                    continue
                changed = True
            except OSError as error:
                failed.append(error)
        self._match_directories(private_directories, public_directories)
        if changed:
            self._save_state()
        return failed

    def _list_entries(self, root: Path, *, final: bool) -> tuple[dict[str, FileStatSignature], set[str]]:
        files, directories = {}, set()
        for _, parts, name, status in walk_tree(root, unlock=root == self.path):
            path = "/".join([*parts[:MAX_DIRECTORY_DEPTH], name])
            if len(parts) >= MAX_DIRECTORY_DEPTH:
                self._warn("/".join(parts[:MAX_DIRECTORY_DEPTH]), "is nested too deeply")
            elif stat.S_ISDIR(status.st_mode):
                directories.add(path)
            elif not stat.S_ISREG(status.st_mode):
                if final or root != self.path:
                    self._warn(path, "is a link, pipe, socket or device")
            elif _shadows_python_module(parts, name):
                self._warn(path, "has the name of a module that Python or swarmp2p would import")
            elif not name.startswith(_PARTIAL_FILE_PREFIX):
                files[path] = _file_stat_signature(status)
        return files, directories

    def _warn(self, path: str, reason: str) -> None:
        if path not in self._warned and len(self._warned) < MAX_FILE_COPY_WARNINGS:
            self._warned.add(path)
            problem = f"An entry of {self._results.name}/ {reason}, so it is not copied into or out of the sandbox:"
            _log.warning("%s", append_script_error_report(problem, path[:200]).rstrip())

    def _transfer(self, name: str, *, exists: bool, export: bool, flush: bool) -> None:
        *parts, file = name.split("/")
        source, target = (self.path, self._results) if export else (self._results, self.path)
        if not exists:
            with suppress(FileNotFoundError, NotADirectoryError), open_directory(target, parts) as parent:
                os.unlink(file, dir_fd=parent)
            self._copied.pop(name, None)
            return
        # The script must never see a partial file, or it could swap it for a link.
        staging, partial = (self._results if export else self._root), f"{_PARTIAL_FILE_PREFIX}{self._root.name}"
        with ExitStack() as stack:
            origin = stack.enter_context(open_directory(source, parts))
            handle = os.open(file, os.O_PATH | os.O_NOFOLLOW, dir_fd=origin)
            stack.callback(os.close, handle)
            stack.callback((staging / partial).unlink, missing_ok=True)
            read, written = _copy_regular_file(handle, staging / partial, unlock=export, flush=flush)
            parent = stack.enter_context(open_directory(target, parts, create=True))
            with suppress(OSError):
                os.rmdir(file, dir_fd=parent)
            os.replace(staging / partial, file, dst_dir_fd=parent)
        self._copied[name] = (
            _FileSignaturesAtLastSync(read, written, True)
            if export
            else _FileSignaturesAtLastSync(written, read, False)
        )

    def _match_directories(self, private: set[str], public: set[str]) -> None:
        """Mirror subdirectories between the script's copy of `results/` and the real one: create new ones, and remove
        empty ones that the other side deleted.
        """
        for name in sorted(private ^ public, reverse=True):
            *parts, last = name.split("/")
            present_root, missing_root = (self.path, self._results) if name in private else (self._results, self.path)
            with suppress(OSError):
                if name in self._directories:
                    with open_directory(present_root, parts) as parent:
                        os.rmdir(last, dir_fd=parent)
                else:
                    with open_directory(missing_root, [*parts, last], create=True):
                        pass
        self._directories = (private & public) | ((private | public) - self._directories)

    def _save_state(self) -> None:
        copied = {name: [record.private, record.public, record.by_script] for name, record in self._copied.items()}
        state = {"results": os.path.relpath(self._results, self._root), "copied": copied}
        write_atomically(self._root / _DIRECTORY_SYNC_STATE_FILE, json.dumps(state).encode(), flush=False)


def recover_script_output_after_crash(parent: Path) -> None:
    """Finish copying to `results/` the output files that training scripts left below `parent` when their node process
    was killed.
    """
    parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    with ExitStack() as stack:
        stack.enter_context(locked(parent))
        for root in parent.iterdir():
            try:
                lock = open_locked(root, wait=False, directory=True)
            except OSError:
                continue  # Its script is still running.
            try:
                state = json.loads((root / _DIRECTORY_SYNC_STATE_FILE).read_bytes())
            except FileNotFoundError:
                remove_tree(root)
                os.close(lock)
            except ValueError:
                _log.warning(
                    "Could not recover the output of an interrupted training script, because the state file in "
                    "%s is corrupted. Copy any files you need from that directory, then delete it.",
                    root,
                )
                os.close(lock)
            else:
                # The folder may have been moved since, so the path is kept relative to the home.
                copied = {name: _FileSignaturesAtLastSync(*record) for name, record in state["copied"].items()}
                SyncedResultsDirectoryCopy(root, lock, Path(os.path.normpath(root / state["results"])), copied).close()


def _copy_regular_file(
    handle: int, target: Path, *, unlock: bool, flush: bool
) -> tuple[FileStatSignature, FileStatSignature]:
    """Copy the regular file behind the `O_PATH` file descriptor `handle`, and return the modification time, size and
    inode of the original and of the copy.
    """
    status, source = os.fstat(handle), f"/proc/self/fd/{handle}"
    if not stat.S_ISREG(status.st_mode):
        raise OSError(errno.EINVAL, "The file to copy is no longer a regular file")
    if unlock and not status.st_mode & stat.S_IRUSR:
        os.chmod(source, 0o600)
    if abs(time.time() - status.st_mtime) < FILE_MTIME_RESOLUTION:
        time.sleep(FILE_MTIME_RESOLUTION)  # Any write after this gives the original a new version.
    target.unlink(missing_ok=True)
    os.close(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
    shutil.copyfile(source, target)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
    if flush:
        fsync_file(target)
    return _file_stat_signature(status), _file_stat_signature(target.stat())


def _shadows_python_module(parts: list[str], name: str) -> bool:
    """Return whether `python -m swarmp2p`, typed in the file's directory or the one above, would run the file."""
    module = name.partition(".")[0]
    if module in ("__init__", "__main__") and parts:
        module = parts[-1]
    return name.endswith((".py", ".pyc", ".so")) and module in _MODULE_NAMES_AT_RISK_OF_SHADOWING
