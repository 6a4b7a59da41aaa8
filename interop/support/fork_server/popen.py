"""A `subprocess.Popen` that asks the fork server for the processes that it can provide."""

import atexit
import inspect
import os
import pickle
import select
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from multiprocessing import forkserver
from pathlib import Path
from typing import Any

from interop.support.fork_server.program import AUTH_KEY, ForkedProgram, PythonCommand

ROOT = Path(__file__).parents[3]
REAL_POPEN = subprocess.Popen
OWN_MOUNT_NAMESPACE = "/proc/thread-self/ns/mnt"
STARTUP_VARIABLES = ("PYTHON", "LANG", "LC_", "LD_", "TZ", "OMP_", "OPENBLAS_", "MKL_", "NPY_", "LIBP2P_")
"""The prefixes of the environment variables that the interpreter or a library reads only at its start."""
UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "pass_fds", "shell", "uid", "gid", "gids")


class ForkServer(forkserver.ForkServer):
    """A server that starts on first use with `environment`, and ends at `close` or with its last client.

    A `light` server preloads less, which suits one that serves a single test.
    """

    def __init__(self, environment: Mapping[str, str], process_group: int, *, light: bool = False) -> None:
        super().__init__()
        self._forkserver_authkey = AUTH_KEY
        self._options = ["--light"] if light else []
        self.environment = dict(environment)
        self.process_group = process_group
        self.mount_namespace: str | None = None
        self._process: subprocess.Popen[bytes] | None = None

    def ensure_running(self) -> None:
        with self._lock:
            if self._forkserver_address is not None:
                return
            directory = tempfile.mkdtemp(prefix="fork-server-", dir=self.environment.get("TMPDIR", "/tmp"))
            atexit.register(shutil.rmtree, directory, ignore_errors=True)
            alive, self._forkserver_alive_fd = os.pipe()
            with socket.socket(socket.AF_UNIX) as listener:
                listener.bind(address := f"{directory}/socket")
                listener.listen()
                descriptors = listener.fileno(), alive
                self._process = REAL_POPEN(
                    [
                        sys.executable,
                        "-m",
                        "interop.support.fork_server.server",
                        *map(str, descriptors),
                        *self._options,
                    ],
                    cwd=ROOT,
                    env=self.environment,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    pass_fds=descriptors,
                )
            os.close(alive)
            self._forkserver_address = address
            self.mount_namespace = os.readlink(OWN_MOUNT_NAMESPACE)

    def close(self) -> None:
        """Stop the server, if this process has started it. Its forks are not stopped."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            os.close(self._forkserver_alive_fd)
            self._process = self._forkserver_address = None

    def can_provide(self, environment: Mapping[str, str]) -> bool:
        """Return whether a program would start in `environment` as the server has."""
        return _startup_settings(environment) == _startup_settings(self.environment)


def _startup_settings(environment: Mapping[str, str]) -> dict[str, str]:
    settings = {name: value for name, value in environment.items() if name.startswith(STARTUP_VARIABLES)}
    if settings.get("PYTHONPATH") == str(ROOT):  # The server has imported the same code.
        del settings["PYTHONPATH"]
    if settings.get("OPENBLAS_NUM_THREADS") == settings.get("OMP_NUM_THREADS"):  # OpenBLAS falls back on the latter.
        settings.pop("OPENBLAS_NUM_THREADS", None)
    return settings


class ForkedPopen(REAL_POPEN):
    """A process that is forked if its command and options permit, and that starts as usual otherwise.

    Args:
        server: The server to ask, instead of that of the current `forking` block.
        prepare: A picklable function that the fork calls before its program. The process must then be a fork.
    """

    server: ForkServer | None = None
    _exit_pipe: int | None = None

    def __init__(
        self, *args: Any, server: ForkServer | None = None, prepare: Callable[[], None] | None = None, **options: Any
    ) -> None:
        self.server = server or self.server
        self._prepare = prepare
        super().__init__(*args, **options)

    def _execute_child(self, *values: Any) -> None:
        options = inspect.signature(super()._execute_child).bind(*values).arguments
        if (program := self._plan_fork(options)) is None:
            assert self._prepare is None, f"{self.args} cannot be forked."
            super()._execute_child(*values)
            return
        given = options["p2cread"], options["c2pwrite"], options["errwrite"]
        streams = [inherited if descriptor == -1 else descriptor for inherited, descriptor in enumerate(given)]
        ready_reader, ready_writer = os.pipe()
        with open(ready_reader, "rb") as ready:
            with ExitStack() as stack:
                stack.callback(os.close, ready_writer)
                namespace = stack.enter_context(open(program.command.network_namespace, "rb"))
                self._exit_pipe, request = self.server.connect_to_new_process(
                    [*streams, namespace.fileno(), ready_writer]
                )
            with open(request, "wb") as file:
                file.write(pickle.dumps({}) + pickle.dumps(program))
            self.pid = forkserver.read_signed(self._exit_pipe)
            self._child_created = True
            ready.read()
        self._close_pipe_fds(
            *(options[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"))
        )

    def _plan_fork(self, options: Mapping[str, Any]) -> ForkedProgram | None:
        server = self.server
        if server is None or not isinstance(self.args, list | tuple):
            return None
        if any(options[name] for name in UNSUPPORTED_OPTIONS):
            return None
        if options["umask"] != -1 or options["process_group"] != -1:
            return None
        if server.mount_namespace not in (None, os.readlink(OWN_MOUNT_NAMESPACE)):
            return None
        if not options["start_new_session"] and os.getpgrp() != server.process_group:
            return None
        environment = dict(os.environ if options["env"] is None else options["env"])
        command = PythonCommand.parse([*map(os.fsdecode, self.args)])
        if command is None or not server.can_provide(environment):
            return None
        directory = os.path.abspath(options["cwd"] or ".")
        if not os.path.isdir(directory) or "--with-parent" in command.argv:  # That option waits for the parent to end.
            return None
        first = command.first_import_directory(directory)
        if first is not None and first.resolve() != ROOT.resolve() and (first / "swarmp2p").exists():
            return None
        prepare = partial(_prepare_fork, server.environment, server.process_group, self._prepare)
        return ForkedProgram(command, directory, environment, options["start_new_session"], prepare)

    def _try_wait(self, wait_flags: int) -> tuple[int, int]:
        if self._exit_pipe is None:
            return super()._try_wait(wait_flags)
        poller = select.poll()
        poller.register(self._exit_pipe, select.POLLIN)
        if not poller.poll(0 if wait_flags & os.WNOHANG else None):
            return 0, 0
        try:
            code = forkserver.read_signed(self._exit_pipe)
        except EOFError:  # The server has ended, so the exit code is unknown. multiprocessing reports the same value.
            code = 255
        os.close(self._exit_pipe)
        return self.pid, -code if code < 0 else code << 8

    def _internal_poll(self, *args: Any, **options: Any) -> int | None:
        if self._exit_pipe is None:
            return super()._internal_poll(*args, **options)
        if self.returncode is None and self._waitpid_lock.acquire(blocking=False):
            try:
                if self.returncode is None and (result := self._try_wait(os.WNOHANG))[0]:
                    self._handle_exitstatus(result[1])
            finally:
                self._waitpid_lock.release()
        return self.returncode


def _prepare_fork(environment: Mapping[str, str], process_group: int, prepare: Callable[[], None] | None) -> None:
    """Let the programs that a fork starts, such as its chain, come from the same server."""
    server = ForkedPopen.server = ForkServer(environment, process_group)
    server._forkserver_address = forkserver._forkserver._forkserver_address
    server._forkserver_alive_fd = forkserver._forkserver._forkserver_alive_fd
    server.mount_namespace = os.readlink(OWN_MOUNT_NAMESPACE)
    subprocess.Popen = ForkedPopen
    if prepare is not None:
        prepare()


@contextmanager
def forking(server: ForkServer) -> Iterator[None]:
    """Make `subprocess` and trio start their Python programs from `server` during the block."""
    ForkedPopen.server = server
    subprocess.Popen = ForkedPopen
    try:
        yield
    finally:
        subprocess.Popen = REAL_POPEN


@contextmanager
def separate_fork_server(**variables: str) -> Iterator[None]:
    """Fork from a new server during the block, which starts with the given environment `variables`.

    This pays off from about three programs that need them. It has no effect on a test that uses real starts.
    """
    shared = ForkedPopen.server
    with closing(ForkServer(os.environ | variables, os.getpgrp(), light=True)) as server:
        ForkedPopen.server = server
        try:
            yield
        finally:
            ForkedPopen.server = shared
