"""One start of a program, as a process of its own."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from swarmp2p.folder import DATA, HOME, PROGRAM, RESULTS, Folder
from swarmp2p.program import confinement
from swarmp2p.program.lines import VARIABLE
from swarmp2p.program.link import Export, Failure, Ledgers, Link, shown

LAST_WORDS = 10.0
"""Seconds that a program which has hung up gets to say why."""
KEPT = 30
"""Lines of what it has printed."""


@dataclass(frozen=True, slots=True)
class Setting:
    """How a member's program is run."""

    folder: Folder
    files: Path
    """What it finds as program/: a copy that nobody edits."""
    bytecode: Path
    """Where it keeps what it compiles, if it is confined. No other program reads that."""
    packages: Path | None = None
    confined: bool = True
    home: Path | None = None
    """The peer's, if it is not the folder's own."""
    say: Callable[[str], None] | None = None
    """Gets each line that it prints; None: they are shown only if it fails."""
    warns: bool = False
    """Then its warnings are shown all the same."""
    part: Mapping[str, Any] | None = None
    """In a simulation: which part of the data it has."""
    results: Path | None = None
    """What it finds as results/, if not the folder's own."""
    variables: Mapping[str, str] = field(default_factory=dict)
    """For its environment, unless the peer's has them."""


class Process(Link):
    """Starts the program. The other arguments are as for a `Link`."""

    def __init__(self, setting: Setting, folder: Path, terms: str, ledgers: Ledgers, export: Export) -> None:
        super().__init__(folder, terms, ledgers, export)
        self._setting = setting
        self._printed: deque[str] = deque(maxlen=KEPT)
        self._ended = threading.Event()
        started: Future[subprocess.Popen[bytes]] = Future()
        # bubblewrap ends with the thread that has started it, so that is one which stays.
        threading.Thread(target=self._keep, args=(started,), name="swarmp2p-keeper", daemon=True).start()
        try:
            self._process = started.result()
        except BaseException:
            super().close()
            raise

    def _keep(self, started: "Future[subprocess.Popen[bytes]]") -> None:
        try:
            process = self._start()
        except BaseException as error:
            started.set_exception(error)
            return
        finally:
            for end in self.theirs:
                end.close()
        started.set_result(process)
        listener = threading.Thread(target=self._listen, args=(process.stdout,), name="swarmp2p-printed", daemon=True)
        listener.start()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)  # its number stays its own until the workers are gone
        _kill(process.pid)
        process.wait()
        listener.join(1.0)
        self.lines.hang_up()
        self._ended.set()

    def _start(self) -> "subprocess.Popen[bytes]":
        setting, numbers = self._setting, [end.fileno() for end in self.theirs]
        folder, results = setting.folder, setting.results or setting.folder / RESULTS
        for path in (folder / DATA, folder / RESULTS, results, setting.bytecode):
            path.mkdir(parents=True, exist_ok=True)
        told = {"sockets": numbers, "read": str(self.read), "written": str(self.written), "part": setting.part}
        paths = [setting.packages, *(Path(each) for each in sys.path if Path(each) in confinement.python_paths())]
        variables = {**setting.variables, **confinement.environment()} | {
            VARIABLE: json.dumps(told | {"confined": setting.confined, "bytecode": str(setting.bytecode)}),
            "PYTHONPATH": os.pathsep.join(map(str, [*filter(None, paths), confinement.PACKAGE.parent])),
            "HOME": "/tmp" if setting.confined else str(self.written),
        }
        command = [sys.executable, "-P", "-m", "swarmp2p.program.start"]
        if setting.confined:
            command, here = self._confined(command, results), folder.path
        else:
            here = self.folder / "folder"
            here.mkdir()
            for name, path in {PROGRAM: setting.files, DATA: folder / DATA, RESULTS: results}.items():
                (here / name).symlink_to(path)
        return subprocess.Popen(
            command, cwd=here, env=variables, pass_fds=numbers, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def _confined(self, command: list[str], results: Path) -> list[str]:
        setting, folder = self._setting, self._setting.folder
        # The member may have its data elsewhere, and links to them in data/.
        links = [path for path in (folder / DATA).iterdir() if path.is_symlink() and path.exists()]
        named = {Path(os.path.normpath(path.parent / path.readlink())): path.resolve() for path in links}
        read = {place: path for place, path in named.items() if not place.is_relative_to(folder / DATA)}
        read |= {path: path for path in (self.read, *filter(None, [setting.packages]))}
        read |= {folder / PROGRAM: setting.files, folder / DATA: folder / DATA}
        written = {folder / RESULTS: results, self.written: self.written, setting.bytecode: setting.bytecode}
        homes = {(folder / HOME).resolve(), (setting.home or folder / HOME).resolve()}
        return confinement.confined(command, folder.path, read, written, homes)

    def _listen(self, output: IO[bytes]) -> None:
        with output:
            while data := output.readline(1 << 14):
                # Of a progress bar, what a terminal would show in the end.
                line = shown(data.decode(errors="replace").rstrip("\r\n").rpartition("\r")[2], 1 << 14)
                self._printed.append(line)
                with suppress(OSError, ValueError):  # nobody reads it any more
                    if self._setting.say is not None:
                        self._setting.say(line)
                    elif self._setting.warns and line.startswith("WARNING: "):
                        print(line, file=sys.stderr, flush=True)

    def wait(self, seconds: float) -> bool:
        return self._ended.wait(seconds)

    def why_gone(self) -> Failure:
        self.wait(LAST_WORDS)
        code, failure = self._process.returncode, self.failure
        if failure is not None and not failure.again:
            return failure
        if self._setting.say is None:
            print(*self._printed, sep="\n", file=sys.stderr, flush=True)
        if failure is not None:
            return failure
        if not code:
            mend = "Have it train with SwarmCallback(model=…), or call take_part(learner): docs/program.md."
            return Failure("The program has ended without taking part to the end.", mend, code is None)
        if code in (-signal.SIGKILL, 128 + signal.SIGKILL):
            return Failure("The program was killed.", "The system does that when memory runs out.")
        return Failure(f"The program has ended with exit code {code}.", "What it has printed is above.")

    def close(self) -> None:
        if self._process.returncode is None:
            _kill(self._process.pid)
        self._ended.wait()
        super().close()


def _kill(group: int) -> None:
    """Confined, the end of bubblewrap is that of all within."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signal.SIGKILL)
