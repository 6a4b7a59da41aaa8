"""The entry point of a training script's process, which runs `program/train.py` and reports failures to the peer.

The peer starts it as `python -m swarmp2p.sandbox.runner`.
"""

import atexit
import errno
import logging
import multiprocessing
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
from typing import NoReturn

from swarmp2p.adapters.script_host import OtherRankFailed
from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.common.tracebacks import strip_library_frames
from swarmp2p.core.errors import ConfigError, LearnerFailed, SwarmError
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR
from swarmp2p.sandbox.host_channel import ScriptFailure
from swarmp2p.sandbox.messages import Done, ReportFailure
from swarmp2p.sandbox.pretrained_errors import explain_unlisted_model, refuse_unlisted_models
from swarmp2p.sandbox.rank_processes import report_failure_to_supervisor, restart_as_only_rank_if_needed, run_ranks
from swarmp2p.sandbox.script_api import TrainingScriptContext, get_script_context
from swarmp2p.sandbox.signed_script_names import provide_signed_script_names

NETWORK_ERRNOS = (errno.ENETUNREACH, errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.EADDRNOTAVAIL)


def main() -> None:
    """Run the project's training script in one or several processes, and report any failure to the peer before exiting."""
    context = get_script_context()
    assert context is not None, "This module must be started by `swarmp2p run`"
    settings = context.peer_settings
    if "rank" in settings:
        _run_script(context)
        return
    _ = context.connection  # Take over the sockets before the script can close them.
    if settings["confined"]:
        atexit.register(_report_leftover_processes)
    else:
        threading.Thread(target=_exit_with_parent, args=(os.getppid(),), daemon=True).start()
    if settings.get("ranks", 1) == 1:
        _run_script(context)
    elif (failure := run_ranks(settings)) is not None:
        _exit_with_failure(context, failure)


def _run_script(context: TrainingScriptContext) -> None:
    settings, script = context.peer_settings, context.folder / TRAINING_SCRIPT_DIR / TRAINING_SCRIPT_FILE
    if settings["confined"]:
        _redirect_bytecode_cache(Path(settings["bytecode"]), script.parent)
    if settings["packages"]:
        _process_pth_files(settings["packages"])
    logging.basicConfig(format="%(levelname)s: %(message)s")
    provide_signed_script_names()
    _fork_workers_by_default()
    sys.argv = [str(script)]
    sys.path.insert(0, str(script.parent))
    try:
        refuse_unlisted_models(script.parent)
        try:
            runpy.run_path(str(script), run_name="__main__")
        except SystemExit as request:
            if request.code:
                raise
        context.require_connected_ranks()
        if "rank" in settings and not context.has_swarm_stopped:  # The other ranks may be waiting for this one.
            raise ConfigError(
                "The training script exited before the swarm finished training.",
                "Keep the training loop running on every rank until the callback's `stopped` attribute is True.",
            )
    except Exception as error:
        if not context.has_joined:
            restart_as_only_rank_if_needed(error, context.folder.path)
        failure = _explain_resource_limit_error(error, settings.get("limits", {})) or explain_training_script_error(
            error, sandboxed=settings["confined"]
        )
        if not isinstance(error, OtherRankFailed) and (not isinstance(error, SwarmError) or failure.retryable):
            traceback.print_exception(error.with_traceback(strip_library_frames(error.__traceback__, ("runpy",))))
        _exit_with_failure(context, failure, error)


def _exit_with_failure(
    context: TrainingScriptContext, failure: ScriptFailure, error: Exception | None = None
) -> NoReturn:
    if "rank" in context.peer_settings:
        report_failure_to_supervisor(context.peer_settings["supervisor"], failure, error)
    else:
        with suppress(SwarmError, ValueError):  # A killed rank 0 may have left half an answer in the socket.
            context.connection.request(ReportFailure(str(failure.problem), str(failure.hint), failure.retryable), Done)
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
                " A directory on PYTHONPATH is visible in the sandbox only if sandbox_paths in data/own.toml lists it."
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


def _fork_workers_by_default() -> None:
    """Let the script start workers, such as a `DataLoader`'s, in the same way with each site's version of Python.

    From Python 3.14 on, a worker would run the script again. `set_start_method` would keep the script from choosing.
    """
    if sys.platform == "linux":
        vars(multiprocessing.context._default_context)["_default_context"] = multiprocessing.get_context("fork")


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
