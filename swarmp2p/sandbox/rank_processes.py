"""The processes (ranks) of a training script that runs with `--ranks`, which start and end together.

The process that the peer has started becomes their supervisor, as `torchrun` would be. It passes the peer's sockets only
to rank 0. Each rank reports its failure to the supervisor through a pipe, and the supervisor tells the peer the cause.
"""

import json
import os
import queue
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarmp2p.adapters.script_host import OtherRankFailed
from swarmp2p.common.child_environment import PEER_CONNECTION_ENV_VAR
from swarmp2p.common.platform_support import usable_cpu_count
from swarmp2p.sandbox.host_channel import MAX_SCRIPT_ERROR_LENGTH, ScriptFailure

ROOT_CAUSE_TIMEOUT = 3.0
"""Seconds to wait for another rank's failure after a rank has only reported a lost connection."""
_LOST_CONNECTION_PATTERN = re.compile(r"Connection (closed|reset) by peer|Broken pipe|remote process exited")
"""The words with which Gloo, NCCL and PyTorch's store report that another rank is gone."""


def torchrun_variables(rank: int, ranks: int, port: int) -> dict[str, str]:
    """Return the environment variables that `torchrun` sets for one of `ranks` processes on a single machine."""
    return {
        **dict.fromkeys(("RANK", "LOCAL_RANK", "ROLE_RANK"), str(rank)),
        **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE"), str(ranks)),
        "GROUP_RANK": "0",
        "GROUP_WORLD_SIZE": "1",
        "ROLE_NAME": "default",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "TORCHELASTIC_RUN_ID": "swarmp2p",
        "TORCHELASTIC_RESTART_COUNT": "0",
        "TORCHELASTIC_MAX_RESTARTS": "0",
    }


def restart_as_only_rank_if_needed(error: Exception, working_dir: Path) -> None:
    """Start the script again in this process with `torchrun`'s variables, if it has failed for lack of one of them.

    A script for several ranks then also runs at a site with one. The variables cannot always be set, because they change
    what other scripts do. With them, Lightning no longer starts its own processes.
    """
    match = re.search(r"environment variable (\w+) expected", str(error)) if isinstance(error, ValueError) else None
    name = str(error.args[0]) if isinstance(error, KeyError) and error.args else match and match[1]
    if name in torchrun_variables(0, 1, 0) and name not in os.environ:
        os.chdir(working_dir)
        variables = os.environ | torchrun_variables(0, 1, _find_free_port())
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], variables)


def _find_free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def report_failure_to_supervisor(pipe: int, failure: ScriptFailure, error: Exception | None = None) -> None:
    """Send a rank's failure through its `pipe`, and say whether `error` only follows from another rank's failure."""
    is_consequence = isinstance(error, OtherRankFailed) or (
        isinstance(error, RuntimeError) and bool(_LOST_CONNECTION_PATTERN.search(str(error)))
    )
    texts = [text[:MAX_SCRIPT_ERROR_LENGTH] for text in (failure.problem, failure.hint)]
    with suppress(OSError):
        os.write(pipe, json.dumps([*texts, failure.retryable, is_consequence]).encode())


@dataclass(frozen=True, slots=True)
class _Rank:
    number: int
    process: "subprocess.Popen[bytes]"
    failure_pipe: int

    def diagnose(self) -> tuple[ScriptFailure, bool]:
        """Return why this rank has failed, and whether that only follows from another rank's failure."""
        with suppress(OSError, ValueError):
            problem, hint, retryable, is_consequence = json.loads(os.read(self.failure_pipe, 1 << 16))
            return ScriptFailure(f"Rank {self.number} failed. {problem}", hint, retryable), is_consequence
        if (code := self.process.returncode) > 0:
            return ScriptFailure(f"Rank {self.number} exited with code {code}.", "See its output above."), False
        hint = "See its output above."
        if code == -signal.SIGKILL:
            hint = "Check its memory usage. The operating system kills processes when memory runs out."
        name = signal.Signals(-code).name if -code in {*signal.Signals} else f"signal {-code}"
        return ScriptFailure(f"Rank {self.number} was killed ({name}).", hint), False


def run_ranks(settings: Mapping[str, Any]) -> ScriptFailure | None:
    """Run this process's command once for each rank, until all ranks have finished or one has failed.

    Args:
        settings: The settings that the peer passed in the environment.

    Returns:
        The failure that ended the ranks, or `None` if all of them finished.
    """
    port, ranks = _find_free_port(), list[_Rank]()
    exited: queue.SimpleQueue[_Rank] = queue.SimpleQueue()

    def wait_for_exit(rank: _Rank) -> None:
        rank.process.wait()
        exited.put(rank)

    try:
        for number in range(settings["ranks"]):
            ranks.append(_start_rank(number, port, settings))
            threading.Thread(target=wait_for_exit, args=(ranks[-1],), daemon=True).start()
        return _wait_for_root_cause(exited, len(ranks))
    finally:
        for rank in ranks:
            rank.process.kill()
        for rank in ranks:
            rank.process.wait()


def _start_rank(number: int, port: int, settings: Mapping[str, Any]) -> _Rank:
    failure_pipe, rank_end = os.pipe()
    os.set_blocking(failure_pipe, False)  # The rank's data loader workers may hold the other end open.
    sockets = settings["sockets"] if number == 0 else []
    variables = {
        "OMP_NUM_THREADS": str(max(1, usable_cpu_count() // settings["ranks"])),
        **os.environ,
        **torchrun_variables(number, settings["ranks"], port),
        PEER_CONNECTION_ENV_VAR: json.dumps({**settings, "sockets": sockets, "rank": number, "supervisor": rank_end}),
    }
    try:
        process = subprocess.Popen([sys.executable, *sys.orig_argv[1:]], env=variables, pass_fds=[rank_end, *sockets])
    finally:
        os.close(rank_end)
    return _Rank(number, process, failure_pipe)


def _wait_for_root_cause(exited: "queue.SimpleQueue[_Rank]", count: int) -> ScriptFailure | None:
    """Wait until `count` ranks have exited or one has failed, and return the failure that caused any others."""
    consequence: ScriptFailure | None = None
    deadline = 0.0
    with suppress(queue.Empty):
        for _ in range(count):
            rank = exited.get(timeout=None if consequence is None else max(0.0, deadline - time.monotonic()))
            if rank.process.returncode:
                failure, is_consequence = rank.diagnose()
                if not is_consequence:
                    return failure
                if consequence is None:
                    consequence, deadline = failure, time.monotonic() + ROOT_CAUSE_TIMEOUT
    return consequence
