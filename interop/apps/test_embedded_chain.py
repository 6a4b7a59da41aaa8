"""The chain's process in apps that fork workers or bundle their packages."""

import site
import subprocess
import sys
from contextlib import ExitStack, suppress

import psutil
import pytest

from interop.support.cli_runner import Site, wait_until
from interop.support.namespaces import ROOT
from swarmp2p.control.devchain.embedded.process import is_chain_running

pytestmark = pytest.mark.real_start

APP = """
import multiprocessing, sys, threading
sys.path += sys.argv[1:]
from interop.support.mean_learner import MeanLearner
from swarmp2p import BlockingSwarmPeer

with BlockingSwarmPeer.create(home="home", learner=MeanLearner(), members=2, listen="127.0.0.1:0"):
    worker = multiprocessing.get_context("fork").Process(target=threading.Event().wait)
    worker.start()
    print("worker", worker.pid, flush=True)
    threading.Event().wait()
"""


def kill(process):
    with suppress(psutil.NoSuchProcess):
        process.kill()


def test_a_killed_bundled_app_with_a_forked_worker_resumes(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    with ExitStack() as stack:
        terminal = Site(stack, tmp_path, tmp_path / "bare/bin/python")
        terminal.variables.pop("PYTHONPATH", None)
        for _ in range(2):
            app = terminal.start("python", "-c", APP, ROOT, *site.getsitepackages())
            worker = psutil.Process(int(app.until(r"worker (\d+)\n")[1]))
            stack.callback(kill, worker)
            assert is_chain_running(tmp_path / "home/chain")
            app.kill()
            wait_until(lambda: not is_chain_running(tmp_path / "home/chain"))
            assert worker.is_running()
