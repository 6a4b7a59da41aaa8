"""The entry point of a training script's process, which runs `program/train.py` and reports failures to the peer.

The peer starts it as `python -m swarmp2p.adapters.sandbox.runner`.
"""

import atexit
import errno
import logging
import os
import runpy
import shutil
import signal
import site
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path

from swarmp2p.adapters.sandbox.host_channel import ScriptFailure
from swarmp2p.adapters.sandbox.pretrained_errors import explain_unlisted_model, refuse_unlisted_models
from swarmp2p.adapters.sandbox.script_api import get_script_context
from swarmp2p.common.project_dir import DATA_DIR, RESULTS_DIR, TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.common.tracebacks import strip_library_frames
from swarmp2p.core.errors import LearnerFailed, SwarmError

NETWORK_ERRNOS = (errno.ENETUNREACH, errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL)


def main() -> None:
    """Run the project's training script, and report any exception to the peer before exiting."""
    context = get_script_context()
    assert context is not None, "This module must be started by `swarmp2p run`"
    sandboxed, connection = context.peer_settings["confined"], context.connection
    if sandboxed:
        atexit.register(_report_leftover_processes)
        _redirect_bytecode_cache(Path(context.peer_settings["bytecode"]), context.folder / TRAINING_SCRIPT_DIR)
    else:
        threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    if context.peer_settings["packages"]:
        _process_pth_files(context.peer_settings["packages"])
    logging.basicConfig(format="%(levelname)s: %(message)s")
    script = context.folder / TRAINING_SCRIPT_DIR / TRAINING_SCRIPT_FILE
    sys.argv = [str(script)]
    sys.path.insert(0, str(script.parent))
    try:
        refuse_unlisted_models(script.parent)
        runpy.run_path(str(script), run_name="__main__")
    except Exception as error:
        failure = _explain_resource_limit_error(
            error, context.peer_settings.get("limits", {})
        ) or explain_training_script_error(error, sandboxed=sandboxed)
        if not isinstance(error, SwarmError) or failure.retryable:
            traceback.print_exception(error.with_traceback(strip_library_frames(error.__traceback__, ("runpy",))))
        with suppress(SwarmError):
            connection.request(failed=failure.problem, mend=failure.hint, again=failure.retryable)
        os._exit(1)  # Exit immediately, even if the script still has threads or workers.


def explain_training_script_error(error: Exception, *, sandboxed: bool) -> ScriptFailure:
    """Translate an exception that ended a training script into a problem and a hint for the site's operator."""
    if isinstance(error, SwarmError) and not isinstance(error, LearnerFailed):
        # Errors about a table have no separate hint. It follows their first sentence, so put it on a new line.
        problem = error.args[0] if error.hint else str(error.args[0]).replace(". ", ".\n", 1)
        return ScriptFailure(problem, error.hint, False)
    if isinstance(error, ModuleNotFoundError):
        hint = "Install the package in the same environment as swarmp2p, or add it to program/requirements.txt."
        if sandboxed:
            hint += (
                " A directory on PYTHONPATH is visible in the sandbox only if sandboxPaths in data/own.toml lists it."
            )
        return ScriptFailure(
            f"The training script imports a package that is not installed: {str(error).rstrip('.')}.", hint, False
        )
    if (unlisted := explain_unlisted_model(_exception_chain(error))) is not None:
        return ScriptFailure(*unlisted, False)
    for cause in _exception_chain(error) if sandboxed else ():
        if not isinstance(cause, OSError):
            continue
        if isinstance(cause, socket.gaierror) or cause.errno in NETWORK_ERRNOS:
            hint = (
                "The sandbox has no network access. Put the files that the script downloads in program/, or list "
                "a pretrained model with `swarmp2p pretrained add NAME`."
            )
            return ScriptFailure("The training script tried to access the network.", hint, False)
        if cause.errno == errno.EROFS:
            hint = f"In the sandbox, write output files to {RESULTS_DIR}/."
            return ScriptFailure(
                f"The training script tried to write {cause.filename or 'a file'}, but that location is read-only.",
                hint,
                False,
            )
        if cause.errno == errno.ENOENT and cause.filename is not None:
            hint = (
                f"Put the file in {TRAINING_SCRIPT_DIR}/, {DATA_DIR}/ or {RESULTS_DIR}/. The sandbox hides "
                f"private keys and your other files."
            )
            return ScriptFailure(
                f"The training script tried to read {cause.filename}, which does not exist in the sandbox.", hint, False
            )
    summary = str(error).strip().partition("\n")[0].rstrip(".")
    description = f"The training script raised {type(error).__name__}{summary and f': {summary}'}."
    return ScriptFailure(description, "See the traceback above; the swarm's model is not affected.")


def _explain_resource_limit_error(
    error: Exception, limit_messages: Mapping[str, Sequence[str]]
) -> ScriptFailure | None:
    """Name the sandbox limit that the kernel enforced with `error`, if there is one."""
    for cause in _exception_chain(error) if limit_messages else ():
        # PyTorch and others pass the system's message on in errors of their own.
        keys = []
        if os.strerror(errno.EFBIG) in str(cause):
            keys = ["fileSize"]
        elif os.strerror(errno.ENOSPC) in str(cause):
            tmpfs_paths = {"tmp": "/tmp", "sharedMemory": "/dev/shm"}
            keys = [key for key, path in tmpfs_paths.items() if not os.statvfs(path).f_bavail]
            # The file may be gone already. Then either limit is the cause, unless the disk itself is full.
            keys = keys or [*tmpfs_paths] * (shutil.disk_usage(RESULTS_DIR).free > 1 << 20)
        elif "can't start new thread" in str(cause) or (
            isinstance(cause, BlockingIOError) and _is_error_raised_by_process_fork(cause)
        ):
            keys = ["processes"]
        if keys:
            return ScriptFailure(" Or: ".join(" ".join(limit_messages[key]) for key in keys), "", False)
    return None


def _is_error_raised_by_process_fork(error: BaseException) -> bool:
    return any("fork" in (frame.line or "") for frame in traceback.extract_tb(error.__traceback__)[-1:])


def _process_pth_files(packages: str) -> None:
    """Process the `.pth` files in the training script's package directory, which PYTHONPATH alone does not do, and pass
    the resulting import path on to child processes.
    """
    known = {*sys.path}
    site.addsitedir(packages)
    os.environ["PYTHONPATH"] += "".join(os.pathsep + path for path in sys.path if path not in known)


def _exception_chain(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(10):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def _redirect_bytecode_cache(folder: Path, program: Path) -> None:
    """Make Python cache the bytecode of packages in `folder`.

    Packages that uv installs have no bytecode, and a sandboxed script cannot write it beside them. Each start would
    compile them again, which takes ten seconds for scikit-learn. The files in `program` always run from their reviewed
    source.
    """
    read, write = SourceFileLoader.get_data, SourceFileLoader.set_data

    def is_reviewed(path: str) -> bool:
        return Path(os.path.abspath(path)).is_relative_to(program)

    def get_data(self: SourceFileLoader, path: str) -> bytes:
        is_cached = path.endswith(".pyc") and not os.path.exists(path) and not is_reviewed(path)
        return read(self, f"{folder}{path}" if is_cached else path)

    def set_data(self: SourceFileLoader, path: str, data: bytes, **mode: int) -> None:
        if not is_reviewed(path):
            write(self, f"{folder}{path}", data, **mode)

    SourceFileLoader.get_data, SourceFileLoader.set_data = get_data, set_data  # type: ignore[method-assign, assignment]


def _report_leftover_processes() -> None:
    """Print how many processes the script leaves behind. In a sandbox, all other processes are its own and end with it."""
    leftover = 0
    for entry in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (entry / "cmdline").read_bytes()
            leftover += int(entry.name) not in (1, os.getpid()) and bool(command) and b"resource_tracker" not in command
    if leftover:
        print(
            f"Terminating {leftover} process{'es' * (leftover > 1)} that the training script left running.",
            file=sys.stderr,
        )


def _exit_with_parent(parent: int) -> None:
    """Kill this process group once the parent process is gone, because a killed peer cannot stop its script."""
    while os.getppid() == parent:
        time.sleep(1)
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main()
