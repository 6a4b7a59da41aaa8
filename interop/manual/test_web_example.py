"""examples/web under gunicorn and Flask's reloader, while this process trains in the same home."""

import os
import signal
import sys
import threading
import time
from contextlib import ExitStack, suppress

import httpx
import numpy as np
import psutil
import pytest

from examples.node import learner, simulate_readings
from interop.support.cli_runner import LIMIT, Command
from swarmp2p import BlockingSwarmPeer, load_weights
from swarmp2p.common.ports import free_ports
from tests.reader.blocks import ROOT

pytestmark = pytest.mark.real_start

READING = [62.5, 3.5, 11.0, 5.0, 1510, 76.5]


class Server:
    """A web server's command, in which `{port}` is replaced, with `workers` processes that answer requests."""

    def __init__(self, stack, home, command, workers):
        (self.port,), self.workers = free_ports(1), workers
        variables = os.environ | {"SWARMP2P_HOME": str(home), "REFRESH_SECONDS": "0.05"}
        variables |= dict.fromkeys(("HOME", "XDG_RUNTIME_DIR"), str(home.parent))  # For gunicorn's control socket.
        self.command = Command([sys.executable, "-m", *command.format(port=self.port).split()], ROOT, "", variables)
        stack.callback(self.kill)
        self.client = stack.enter_context(httpx.Client(trust_env=False, headers={"Connection": "close"}))

    def kill(self):
        with suppress(psutil.Error):
            parent = psutil.Process(self.command.process.pid)
            parent.suspend()  # It would replace its workers.
            for worker in parent.children(recursive=True):
                worker.kill()
        self.command.kill()

    def responses(self):
        deadline, query = time.monotonic() + LIMIT, dict(zip(learner.SENSORS, READING, strict=True))
        while time.monotonic() < deadline and self.command.process.poll() is None:
            try:
                response = self.client.get(f"http://127.0.0.1:{self.port}/predict", params=query)
            except httpx.TransportError:
                time.sleep(0.05)
            else:
                yield response
        pytest.fail(self.command.said)

    def wait_for_model(self, home, other_than=frozenset()):
        """Wait until all workers predict with the home's default model, and return their process IDs."""
        (expected,) = learner.predict_probabilities(load_weights(home), np.array([READING]))
        workers = set()
        for response in self.responses():
            assert response.status_code in (200, 503), self.command.said
            if response.json().get("probabilities") == dict(zip(learner.STATES, expected.tolist(), strict=True)):
                workers |= {response.json()["worker"]} - other_than
            if len(workers) == self.workers:
                break
        return workers


def test_all_workers_get_each_new_model_also_after_a_reload(tmp_path, chain_url):
    home, readings, watched = tmp_path / "home", tmp_path / "readings.csv", tmp_path / "watched.txt"
    readings.write_text("\n".join([simulate_readings.CSV_HEADER, *simulate_readings.readings(0, physical=True), ""]))
    watched.touch()
    model, permits = learner.MachineState(readings), threading.Semaphore(0)
    train = model.train
    model.train = lambda interval: permits.acquire(timeout=LIMIT) and train(interval)
    settings = {"members": 1, "rounds": 2, "sync_interval": 1, "rpc": chain_url, "listen": "127.0.0.1:0"}
    gunicorn = "gunicorn --workers 2 --bind 127.0.0.1:{port} examples.web.app:app"
    flask = f"flask --app examples.web.app run --reload --extra-files {watched} --port {{port}}"
    with ExitStack() as stack:
        servers = [Server(stack, home, *row) for row in [(gunicorn, 2), (f"{gunicorn} --preload", 2), (flask, 1)]]
        peer = stack.enter_context(BlockingSwarmPeer.create(home=home, learner=model, **settings))
        models = peer.models()
        assert [next(server.responses()).status_code for server in servers] == [503] * 3
        for wait_for_round in (models.__next__, peer.run):  # The second model becomes the default once it is judged.
            permits.release()
            wait_for_round()
            workers = [server.wait_for_model(home) for server in servers]
        for server in servers[:2]:
            server.command.process.send_signal(signal.SIGHUP)
        watched.write_text("changed")
        for server, earlier in zip(servers, workers, strict=True):
            server.wait_for_model(home, other_than=earlier)
