"""A program that the tests' fork server runs behaves like one that is really started."""

import os
import signal
import subprocess
import sys

import pytest

from interop.support.fork_server.popen import REAL_POPEN, ForkedPopen, ForkServer

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks them.")]

IS_FORK = "import sys; print('trio' in sys.modules)"
PROGRAMS = {
    "arguments": "import sys; print(sys.argv, sys.orig_argv, __name__, sys.path[0])",
    "surroundings": "import os; print(os.getcwd(), os.environ['ADDED'], input())",
    "exit code": "raise SystemExit(3)",
    "exit message": "raise SystemExit('No.')",
    "exception": "print('before'); raise KeyError('missing')",
    "interrupt": "import signal; signal.raise_signal(signal.SIGINT)",
    "killed": "import os; os.kill(os.getpid(), 9)",
    "thread and atexit": (
        "import atexit, threading; atexit.register(print, 'last'); main = threading.main_thread()\n"
        "threading.Thread(target=lambda: (main.join(), print('thread'))).start()"
    ),
    "own session": "import os; print(os.getsid(0) == os.getpid())",
}


@pytest.fixture(scope="module")
def server():
    server = ForkServer(os.environ, os.getpgrp())
    yield server
    server.close()


def run(popen, folder, source, *, flags=(), **options):
    """Return a script's exit code, its output and the last line of its error output."""
    (folder / "program.py").write_text(source)
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with popen(
        [sys.executable, *flags, "program.py", "two words"], cwd=folder, text=True, **pipes, **options
    ) as process:
        output, errors = process.communicate("typed\n")
    return process.returncode, output, errors.splitlines()[-1:]


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_fork_gives_the_result_of_a_real_start(name, server, tmp_path):
    options = {"env": os.environ | {"ADDED": "1"}, "start_new_session": name == "own session"}
    forked = run(ForkedPopen, tmp_path, PROGRAMS[name], server=server, prepare=int, **options)
    assert forked == run(REAL_POPEN, tmp_path, PROGRAMS[name], **options)


def test_forks_draw_different_random_numbers(server, tmp_path):
    source = "import random, numpy; print(random.random(), numpy.random.random())"
    first, second = (run(ForkedPopen, tmp_path, source, server=server)[1].split() for _ in range(2))
    assert len({*first, *second}) == 4


def test_a_fork_forks_its_own_programs(server, tmp_path):
    (tmp_path / "inner.py").write_text(IS_FORK)
    source = "import subprocess, sys; subprocess.run([sys.executable, 'inner.py'])"
    assert run(ForkedPopen, tmp_path, source, server=server) == (0, "True\n", [])


@pytest.mark.parametrize(
    "options",
    [
        {"env": os.environ | {"PYTHONPATH": "/another/release"}},
        {"env": os.environ | {"PYTHONHASHSEED": "17"}},
        {"flags": ["-S"]},
        {"process_group": 0},
    ],
)
def test_what_a_fork_cannot_imitate_is_really_started(options, server, tmp_path):
    assert run(ForkedPopen, tmp_path, IS_FORK, server=server)[1] == "True\n"
    assert run(ForkedPopen, tmp_path, IS_FORK, server=server, **options)[1] == "False\n"


def test_a_script_beside_another_release_imports_that_release(server, tmp_path):
    (tmp_path / "swarmp2p").mkdir()
    (tmp_path / "swarmp2p/__init__.py").write_text("print('another release')")
    assert run(ForkedPopen, tmp_path, "import swarmp2p", server=server)[1] == "another release\n"


def test_a_program_that_waits_for_its_parent_is_a_real_child(server, tmp_path):
    (tmp_path / "program.py").write_text("import os; print(os.getppid())")
    command = [sys.executable, tmp_path / "program.py", "--with-parent"]
    with ForkedPopen(command, stdout=subprocess.PIPE, server=server) as process:
        assert int(process.stdout.read()) == os.getpid()


def test_a_fork_can_be_polled_and_signaled(server, tmp_path):
    (tmp_path / "program.py").write_text("input()")
    with ForkedPopen([sys.executable, tmp_path / "program.py"], stdin=subprocess.PIPE, server=server) as process:
        assert process.poll() is None
        process.terminate()
        assert process.wait() == process.poll() == -signal.SIGTERM


def test_an_integration_test_gets_forks(tmp_path, request):
    assert run(subprocess.Popen, tmp_path, IS_FORK)[1] == f"{not request.config.getoption('--real-starts')}\n"


@pytest.mark.real_start
def test_the_marker_turns_forking_off(tmp_path):
    assert run(subprocess.Popen, tmp_path, IS_FORK)[1] == "False\n"
