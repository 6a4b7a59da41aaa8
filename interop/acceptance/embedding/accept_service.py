"""The FastAPI example in a real uvicorn process: it answers while it trains, and stops promptly."""

import os
import signal
import sys
import time
from contextlib import ExitStack

import httpx
import numpy as np

from examples.node.learner import predict_probabilities
from examples.node.simulate_readings import readings
from examples.service.__main__ import trial_swarm
from examples.service.app import STATES
from interop.support.cli_runner import LIMIT, Command
from swarmp2p import load_weights
from swarmp2p.common.ports import free_ports
from tools.revisions import ROOT

ROUNDS = 20
MAX_SHUTDOWN_SECONDS = 3.0
RESPONSE_TIMEOUT = 5.0
"""Seconds after which a request fails. Response times depend on the machine's load, so they are only printed."""
READINGS = np.loadtxt(readings(2, physical=True), delimiter=",")
"""The readings of a device that is not in the swarm."""


def start_service(stack, settings):
    (port,) = free_ports(1)
    words = [sys.executable, "-m", "uvicorn", "examples.service.app:app", "--port", str(port), "--no-access-log"]
    service = Command(words, ROOT, "", os.environ | settings)
    stack.callback(service.kill)
    service.until("Uvicorn running on")
    return service, stack.enter_context(
        httpx.Client(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=RESPONSE_TIMEOUT)
    )


def predict(http, row):
    return http.post("/predict", json={"sensors": row[:-1].tolist()}).raise_for_status().json()


def serve_until(http, rounds):
    """Send requests until the swarm has merged `rounds` rounds. Return each one's seconds and the rounds seen."""
    seconds, merged, deadline = [], [0], time.monotonic() + LIMIT
    while merged[-1] < rounds:
        assert time.monotonic() < deadline
        started_at = time.monotonic()
        predict(http, READINGS[0])
        seconds.append(time.monotonic() - started_at)
        merged.append(http.get("/training").raise_for_status().json()["merged_rounds"])
        time.sleep(0.005)
    return seconds, merged


def terminate(service):
    """Send SIGTERM, check that the shutdown is clean and prompt, and return its seconds."""
    started_at = time.monotonic()
    service.process.terminate()
    output = service.ends(-signal.SIGTERM)  # uvicorn raises the signal again after its shutdown.
    seconds = time.monotonic() - started_at
    assert "Application shutdown complete" in output
    assert "Traceback" not in output, output
    assert seconds < MAX_SHUTDOWN_SECONDS
    return seconds


def test_the_service_answers_throughout_twenty_rounds_stops_on_sigterm_and_resumes(tmp_path):
    with trial_swarm(tmp_path, rounds=1000) as settings, ExitStack() as stack:
        service, http = start_service(stack, settings)
        seconds, merged = serve_until(http, ROUNDS + 1)
        answers = [predict(http, row) for row in READINGS[:50]]
        failed_measurement = http.post("/predict", json={"sensors": [65535, *READINGS[0, 1:-1]]})
        shutdown = terminate(service)

        service, http = start_service(stack, settings)
        serve_until(http, 1)
        serve_until(http, http.get("/training").json()["merged_rounds"] + 2)
        terminate(service)

    median, p99, longest = 1000 * np.percentile(seconds, [50, 99, 100])
    print(f"{len(seconds)} predictions: median {median:.0f} ms, 99th percentile {p99:.0f} ms, longest {longest:.0f} ms")
    print(f"shutdown: {shutdown:.2f} s")
    assert set(merged) >= set(range(ROUNDS + 1)), "a request was answered during every round"
    assert failed_measurement.status_code == 422
    assert "temperature is outside" in failed_measurement.text
    assert all(
        answer["release"] == f"round-{answer['round']}" and answer["cid"].startswith("baf") for answer in answers
    )
    states = [STATES.index(max(STATES, key=answer["probabilities"].get)) for answer in answers]
    assert np.mean(states == READINGS[:50, -1]) > 0.5, "the untrained model is right for one reading in twenty"


def test_the_service_answers_with_its_stored_model_while_the_swarm_is_unreachable(tmp_path):
    with ExitStack() as stack:
        with trial_swarm(tmp_path, rounds=2) as settings:
            service, http = start_service(stack, settings)
            while not predict(http, READINGS[0])["round"]:
                time.sleep(0.05)
            service.kill()
        (expected,) = predict_probabilities(load_weights(settings["SWARMP2P_HOME"], "release"), READINGS[:1, :-1])
        del settings["TICKET"]
        _, http = start_service(stack, settings)
        answer = [*predict(http, READINGS[0])["probabilities"].values()]
    np.testing.assert_allclose(answer, expected, rtol=1e-4)
    assert len(set(answer)) == 3


def test_the_service_keeps_answering_after_training_has_failed(tmp_path):
    with ExitStack() as stack:
        service, http = start_service(stack, {"SWARMP2P_HOME": str(tmp_path), "TICKET": "not a ticket"})
        service.until("Training has failed")
        assert predict(http, READINGS[0])["round"] == 0
        assert http.get("/training").status_code == 503
        assert http.post("/predict", json={"sensors": [1.0]}).status_code == 422
