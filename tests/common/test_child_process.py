"""The restart rule, the end of a child program, and the import path that it inherits."""

import os
import signal
import subprocess
import sys

import pytest
import trio

from swarmp2p.common import child_process
from swarmp2p.common.child_environment import swarmp2p_command, with_import_path
from swarmp2p.common.child_process import MAX_FAILURES, STABLE_SECONDS, keep_running, open_child_process
from swarmp2p.core.errors import ChainUnreachable, ConfigError, QuotaExceeded

CRASH = ChainUnreachable("It has exited: signal 9.", "See its log.")


async def supervise(runs):
    """Let a program run for each (seconds, error), and return the reported errors unless the supervisor gives up."""
    reported, remaining = [], iter(runs)

    async def run_once():
        if (run := next(remaining, None)) is None:
            scope.cancel()
            await trio.sleep_forever()
        await trio.sleep(run[0])
        if run[1]:
            raise run[1]

    with trio.CancelScope() as scope:
        await keep_running("The chain", run_once, reported.append)
    return reported


async def test_repeated_failure_ends_with_the_cause(autojump_clock):
    assert len(await supervise([(1, CRASH)] * (MAX_FAILURES - 1))) == MAX_FAILURES - 1
    with pytest.raises(ChainUnreachable, match=r"The chain has failed 5 times.*signal 9.*See its log"):
        await supervise([(1, CRASH)] * MAX_FAILURES)
    with pytest.raises(ChainUnreachable, match="Permission denied"):
        await supervise([(0, PermissionError("Permission denied"))] * MAX_FAILURES)


@pytest.mark.parametrize(
    "run",
    [(STABLE_SECONDS, CRASH), (0, QuotaExceeded("The disk is full.")), (1, None)],
    ids=["rare crashes", "full disk", "requested restarts"],
)
async def test_what_passes_by_itself_never_ends_the_program(autojump_clock, run):
    assert len(await supervise([run] * 50)) == (50 if run[1] else 0)


async def test_a_frozen_child_is_killed():
    async with open_child_process(["cat"], stop_timeout=0.01) as process:
        process.send_signal(signal.SIGSTOP)
        await trio.to_thread.run_sync(os.waitid, os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
    assert process.returncode == -signal.SIGKILL
    assert child_process.describe_exit_code(process.returncode) == "signal 9"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_forked_worker_does_not_keep_a_child_alive():
    read, write = os.pipe()
    async with open_child_process(["cat"]) as process:
        if (worker := os.fork()) == 0:
            os.read(read, 1)
            os._exit(0)
        try:
            await process.stdin.aclose()  # The kernel does this when the parent dies.
            assert await process.wait() == 0
        finally:
            os.write(write, b"x")
            await trio.to_thread.run_sync(os.waitpid, worker, 0)
            os.close(read)
            os.close(write)


def test_a_child_imports_what_was_added_to_the_path_in_the_same_order(tmp_path, monkeypatch):
    for directory, module in [("first", "pytest"), ("last", "trio"), ("last", "bundled"), ("current", "numpy")]:
        (tmp_path / directory).mkdir(exist_ok=True)
        (tmp_path / directory / f"{module}.py").touch()
    monkeypatch.chdir(tmp_path / "current")
    monkeypatch.setattr(sys, "path", ["", str(tmp_path / "first"), *sys.path, "../last"])
    code = "import sys, importlib.util as u; print(*(u.find_spec(name).origin for name in sys.argv[1:]))"
    command = [sys.executable, "-P", "-c", code, "pytest", "trio", "bundled", "numpy"]
    origins = subprocess.check_output(command, env=with_import_path(), text=True).split()
    assert [origin.startswith(str(tmp_path)) for origin in origins] == [True, False, True, False]


def test_a_frozen_program_does_not_start_itself(monkeypatch):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    with pytest.raises(ConfigError, match="`rpc`"):
        swarmp2p_command("chain")
