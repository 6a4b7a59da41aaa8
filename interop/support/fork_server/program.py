"""A Python command line, and how a fork of the server runs it."""

import atexit
import ctypes
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing import forkserver
from pathlib import Path
from types import ModuleType
from typing import Self

OWN_NETWORK_NAMESPACE = "/proc/thread-self/ns/net"
OWN_PACKAGES = ("swarmp2p", "examples", "interop", "tests")
WITH_HOSTS_FILE = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/hosts; exec "$@"']
"""The command prefix that gives a program its own /etc/hosts. The path of that file follows it."""
CLONE_NEWNS = 0x20000
AUTH_KEY = bytes(32)
"""The key that `multiprocessing` insists on. It need not be secret, because the socket is in a private directory."""


@dataclass(frozen=True)
class PythonCommand:
    """A command of the form `[nsenter --net=PATH] [WITH_HOSTS_FILE PATH] python [-P] (-m MODULE | SCRIPT.py) ARGUMENT...`."""

    network_namespace: str
    options: list[str]
    """The interpreter's options, which are `-P` and `-m`, one of them or neither."""
    argv: list[str]
    """The module or script, and its arguments."""
    hosts_file: str | None = None

    @classmethod
    def parse(cls, command: Sequence[str]) -> Self | None:
        """Return None for any other command, such as `python -c`, `python -m pip` or one for another interpreter."""
        words = list(command)
        namespace = OWN_NETWORK_NAMESPACE
        if len(words) > 2 and words[0] == "nsenter" and words[1].startswith("--net="):
            namespace = words[1].removeprefix("--net=")
            del words[:2]
        hosts_file = None
        if words[: len(WITH_HOSTS_FILE)] == WITH_HOSTS_FILE:
            hosts_file, *words = words[len(WITH_HOSTS_FILE) :]
        if words[:1] != [sys.executable]:
            return None
        options = ["-P"] if words[1:2] == ["-P"] else []
        match words[1 + len(options) :]:
            case ["-m", module, *arguments] if module.partition(".")[0] in OWN_PACKAGES:
                return cls(namespace, [*options, "-m"], [module, *arguments], hosts_file)
            case [script, *arguments] if script.endswith(".py"):
                return cls(namespace, options, [script, *arguments], hosts_file)
        return None

    @property
    def is_module(self) -> bool:
        return "-m" in self.options

    def first_import_directory(self, working_directory: str) -> Path | None:
        """Return the directory that Python puts at the front of `sys.path`, if any."""
        if "-P" in self.options:
            return None
        return Path(working_directory) if self.is_module else Path(working_directory, self.argv[0]).resolve().parent


@dataclass(frozen=True)
class ForkedProgram:
    """What the fork server unpickles in a new process, in place of a `multiprocessing.Process`.

    The fork inherits five descriptors: its standard streams, its network namespace, and a pipe that it closes when it
    is ready for signals.
    """

    command: PythonCommand
    directory: str
    environment: dict[str, str]
    new_session: bool
    prepare: Callable[[], None]
    """Called in the fork just before the program."""

    def _bootstrap(self, parent_sentinel: int) -> int:
        os.close(parent_sentinel)
        *streams, namespace, ready = forkserver.get_inherited_fds()
        for target, source in enumerate(streams):
            os.dup2(source, target)
            os.close(source)
        _enter_network_namespace(namespace)
        self._imitate_start()
        self.prepare()
        if self.command.hosts_file is not None:
            _use_hosts_file(self.command.hosts_file)
        os.close(ready)
        code = self._run()
        threading._shutdown()
        atexit._run_exitfuncs()
        for stream in (sys.stdout, sys.stderr):
            with suppress(OSError, ValueError):
                stream.flush()
        if code == -signal.SIGINT:
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
        return code

    def _imitate_start(self) -> None:
        if self.new_session:
            os.setsid()
        os.chdir(self.directory)
        os.environ.clear()
        os.environ.update(self.environment)
        tempfile.tempdir = None
        sys.modules["numpy"].random.seed()  # Unlike `random`, it keeps its state in a fork.
        sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
        sys.stdout.reconfigure(line_buffering=os.isatty(1))

        command = self.command
        sys.argv = list(command.argv)
        sys.orig_argv = [sys.executable, *command.options, *command.argv]
        sys.path[:0] = filter(None, self.environment.get("PYTHONPATH", "").split(os.pathsep))
        if (first := command.first_import_directory(os.getcwd())) is not None:
            sys.path.insert(0, str(first))
        if command.is_module and not hasattr(sys.modules.get(sys.argv[0]), "__path__"):
            sys.modules.pop(sys.argv[0], None)  # runpy warns about a module that is already imported.

    def _run(self) -> int:
        main = sys.modules["__main__"] = ModuleType("__main__")
        try:
            if self.command.is_module:
                runpy._run_module_as_main(sys.argv[0])  # What `python -m` calls.
            else:
                main.__file__ = os.path.abspath(sys.argv[0])
                exec(compile(Path(main.__file__).read_bytes(), main.__file__, "exec", dont_inherit=True), vars(main))
        except SystemExit as error:
            if error.code is None or isinstance(error.code, int):
                return (error.code or 0) % 256
            print(error.code, file=sys.stderr)
            return 1
        except BaseException as error:
            sys.excepthook(*sys.exc_info())
            return -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
        return 0


def _use_hosts_file(path: str) -> None:
    """Do what `WITH_HOSTS_FILE` does, for this process."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "Could not create a mount namespace")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)  # Other processes must not see the next mount.
    subprocess.run(["mount", "--bind", path, "/etc/hosts"], check=True)


def _enter_network_namespace(descriptor: int) -> None:
    is_elsewhere = not os.path.samestat(os.fstat(descriptor), os.stat(OWN_NETWORK_NAMESPACE))
    if is_elsewhere and ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
        raise OSError(ctypes.get_errno(), "Could not enter the network namespace")
    os.close(descriptor)
