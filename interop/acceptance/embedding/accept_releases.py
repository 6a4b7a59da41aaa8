"""Four offices serve an intent classifier through a release, a rollout, a poisoned office, a rollback and a deletion.

The data is Banking77 by Casanueva, Temčinas, Gerz, Henderson and Vulić (2020), under CC BY 4.0. Set `BANKING77` to a
directory with `train.csv` and `test.csv` from `banking_data/` of https://github.com/PolyAI-LDN/task-specific-datasets.
The features are hashed words and pairs of words. Each office has about 70% of the sentences of a quarter of the intents.
"""

import csv
import json
import os
import re
import socket
import subprocess
import sys
import threading
import time
import zlib
from contextlib import ExitStack, suppress
from itertools import pairwise
from pathlib import Path

import httpx
import numpy as np
import pytest

from interop.acceptance.embedding.intent_office import predict
from interop.support.cli_runner import LIMIT, run_in_process, wait_until
from interop.support.kubo_node import kubo_node, needs_kubo
from interop.support.leftovers import find_traces, list_traces
from swarmp2p import FounderHome, SwarmError, load_merged_model
from swarmp2p.common.ports import free_ports
from tools.revisions import ROOT

OFFICES = ("north", "south", "east", "west")
FEATURES = 1024
NEW_INTENTS = 7
FIRST_ROUNDS = 20
SECONDS_BETWEEN_RESTARTS = float(os.environ.get("SECONDS_BETWEEN_RESTARTS", "120"))
MAX_SERVED_DROP = 0.02

pytestmark = [
    needs_kubo,
    pytest.mark.serial,
    pytest.mark.timeout(3600),
    pytest.mark.skipif("BANKING77" not in os.environ, reason="Set BANKING77 to the directory of that dataset."),
]


def read_sentences(name):
    with (Path(os.environ["BANKING77"]) / name).open(encoding="utf-8", newline="") as file:
        rows = [*csv.DictReader(file)]
    features = np.zeros((len(rows), FEATURES), np.float32)
    for vector, row in zip(features, rows, strict=True):
        words = re.findall(r"\w+", row["text"].lower())
        for term, value in [*((word, 1) for word in words), *((" ".join(pair), 0.5) for pair in pairwise(words))]:
            vector[zlib.crc32(term.encode()) % FEATURES] += value
    return features / np.linalg.norm(features, axis=1, keepdims=True), np.array([row["category"] for row in rows])


def split_sentences():
    """Return the rows of each office, those of the operator's shadow test, and the test set, which decides nothing."""
    features, intents = read_sentences("train.csv")
    rng = np.random.default_rng(0)
    order = rng.permutation(len(intents))
    features, intents = features[order], intents[order]
    usual = np.unique(intents, return_inverse=True)[1] % len(OFFICES)
    owners = np.where(rng.random(len(intents)) < 0.6, usual, rng.integers(len(OFFICES), size=len(intents)))
    owners[: len(intents) // 10] = len(OFFICES)
    parts = {
        name: (features[owners == index], intents[owners == index]) for index, name in enumerate((*OFFICES, "shadow"))
    }
    return parts | {"test": read_sentences("test.csv")}


class Office:
    """A supervised process, and a client that asks it to classify the whole test set once a second."""

    def __init__(self, stack, folder, name):
        self.name, self._folder = name, folder
        self._socket = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._process = None
        self._is_asking = False
        self.answers, self.failures = [], []
        stack.callback(self.stop)
        stack.callback(self.stop_asking)

    @property
    def log(self):
        return (self._folder / f"{self.name}.log").read_text()

    def start(self, version):
        descriptor = self._socket.fileno()
        words = [
            sys.executable,
            "-um",
            "interop.acceptance.embedding.intent_office",
            self.name,
            version,
            str(descriptor),
        ]
        variables = os.environ | {"PYTHONPATH": str(ROOT), "OPENBLAS_NUM_THREADS": "1"}
        with (self._folder / f"{self.name}.log").open("a") as log:
            self._process = subprocess.Popen(
                words, cwd=self._folder, env=variables, pass_fds=[descriptor], stdout=log, stderr=log
            )

    def stop(self):
        if self._process is not None:
            self._process.terminate()
            self._process.wait()

    def restart(self, version):
        self.stop()
        self.start(version)

    def until(self, text, times=1):
        wait_until(lambda: self.log.count(text) >= times or self._process.poll() is not None, lambda: self.log)
        assert self.log.count(text) >= times, self.log

    def start_asking(self):
        def ask():
            with httpx.Client(trust_env=False, timeout=LIMIT) as client:
                while self._is_asking:
                    try:
                        response = client.get(f"http://127.0.0.1:{self._socket.getsockname()[1]}")
                        answer = response.raise_for_status().json()
                        self.answers.append(answer | {"intents": np.array(answer["intents"])})
                        if len(self.answers) > 1 and self.answers[-2]["cid"] == answer["cid"]:
                            assert (self.answers[-1]["intents"] == self.answers[-2]["intents"]).all()
                            self.answers[-1] = self.answers[-2]
                    except Exception as error:
                        self.failures.append(repr(error))
                    time.sleep(1)

        self._is_asking = True
        self._client = threading.Thread(target=ask, daemon=True)
        self._client.start()

    def stop_asking(self):
        if self._is_asking:
            self._is_asking = False
            self._client.join()


def test_four_offices_serve_through_a_rollout_and_a_rollback_and_then_delete_an_experiment(tmp_path):
    parts = split_sentences()
    classes = sorted({*parts["test"][1]})
    earlier = sorted(
        {*classes} - {*classes[5 :: len(classes) // NEW_INTENTS]}
    )  # The new intents sort between the others.
    assert (len(classes), len(earlier)) == (77, 77 - NEW_INTENTS)
    arrays = {
        f"{name}.{kind}": array
        for name, part in parts.items()
        for kind, array in zip(("features", "intents"), part, strict=True)
    }
    np.savez(tmp_path / "rows.npz", **arrays)
    started_at = time.monotonic()

    def note(text):
        print(f"{time.monotonic() - started_at:4.0f} s: {text}", flush=True)

    def score(predicted, part):
        """Return the accuracy on the earlier and on the new intents."""
        is_right, is_earlier = predicted == parts[part][1], np.isin(parts[part][1], earlier)
        return is_right[is_earlier].mean(), is_right[~is_earlier].mean()

    def shadow_test(model):
        return score(predict(model, parts["shadow"][0]), "shadow")

    def wait_for_latest(condition):
        def find():
            with suppress(SwarmError):
                return model if condition(model := load_merged_model(tmp_path / "north", "latest")) else None

        return wait_until(find, lambda: "\n".join(office.log for office in offices), interval=1)

    def fleet(*words):
        return run_in_process(tmp_path, "fleet", "--home", "north", *words)

    def release(name):
        fleet("--release", name)
        released[name] = model = load_merged_model(tmp_path / "north", name)
        contents[name] = wait_until(
            lambda: str(model.cid) in kubo("pin", "ls") and kubo.raw("cat", str(model.cid)), interval=1
        )
        for office in offices:
            office.until(f"Serving {name}")
        note(f"released {name} from round {model.training_round}")
        return model

    released, contents = {}, {}
    with kubo_node(tmp_path / "ipfs") as kubo, ExitStack() as stack:
        create = {"members": 4, "rounds": None, "every": 2, "sync_interval": 40, "metric": "accuracy", "public": True}
        create |= {"listen": f"127.0.0.1:{free_ports(1)[0]}", "ipfs": kubo.api}
        (tmp_path / "settings.json").write_text(json.dumps({"classes": {"1": earlier, "2": classes}, "create": create}))
        north, south, east, west = offices = [Office(stack, tmp_path, name) for name in OFFICES]
        north.start("1")
        north.until("Training")
        fleet(*OFFICES[1:])
        for office in offices[1:]:
            office.start("1")
        wait_for_latest(lambda model: model.training_round >= FIRST_ROUNDS)
        first = release("v1")
        for office in offices:
            office.start_asking()

        traces = set()
        for office in (south, north, east, west):
            if office is not south:
                time.sleep(SECONDS_BETWEEN_RESTARTS)
            if office is west:
                west.until("follows once it is restarted with a learner that fits")
            office.stop()
            traces |= list_traces([tmp_path / office.name])
            office.start("2")
            note(f"restarted {office.name} with {len(classes)} intents")
        north.until("These classes start untrained")

        def is_better(model):
            on_earlier, on_new = shadow_test(model)
            return on_earlier >= shadow_test(first)[0] and on_new >= on_earlier - 0.1

        wait_for_latest(is_better)
        second = release("v2")

        (tmp_path / "west.poisoned").touch()
        north.until("The best model is far worse than an earlier one for")
        ruined = wait_for_latest(lambda model: shadow_test(model)[0] < shadow_test(second)[0] - 0.25)
        note(f"west has ruined the model of round {ruined.training_round}: {shadow_test(ruined)[0]:.1%}")
        note(fleet("--revoke", "west").strip())
        note(fleet("--rollback", "v2").strip())
        resumed = wait_for_latest(lambda model: shadow_test(model)[0] >= shadow_test(second)[0] - MAX_SERVED_DROP)
        rounds = {resumed.cid}
        later = wait_for_latest(lambda model: rounds.add(model.cid) or len(rounds) > 10)
        note(f"ten rounds later, in round {later.training_round}: {shadow_test(later)[0]:.1%}")

        north.stop()
        kubo.stop()
        kubo.start()
        north.start("2")
        north.until("Serving v2", times=north.log.count("Serving v2") + 1)
        wait_for_latest(lambda model: model.training_round > later.training_round + 2)
        kubo("repo", "gc")
        for name, model in released.items():
            held = (path.read_bytes() for path in (tmp_path / "south/releases").iterdir())
            assert kubo.raw("cat", "--offline", str(model.cid)) == contents[name] in held
        note("after a restart, Kubo returns the bytes of each release")

        homes = [tmp_path / office.name for office in (north, south, east)]
        assert all(find_traces(home, traces) for home in homes)
        east.stop_asking()
        east.stop()
        founder = FounderHome(tmp_path / "north")
        founder.delete_experiment("default")
        wait_until(lambda: any(order.confirmed_by == ("founder", "south") for order in founder.orders()), interval=1)
        assert find_traces(tmp_path / "east", traces)
        east.start("2")
        east.start_asking()
        note(fleet("--delete-experiment", "default").strip())
        assert [find_traces(home, traces) for home in homes] == [[], [], []]
        kubo("repo", "gc")
        assert (str(first.cid) in kubo("pin", "ls"), kubo.raw("cat", str(second.cid))) == (False, contents["v2"])
        with pytest.raises(AssertionError, match=r"not found|could not find"):
            kubo.raw("cat", "--offline", str(first.cid))

    for office in offices:
        accuracies = np.array([score(answer["intents"], "test") for answer in office.answers])
        drop = (np.maximum.accumulate(accuracies[:, 0]) - accuracies[:, 0]).max()
        note(
            f"{office.name}: {len(office.answers)} answers, {len(office.failures)} failures, largest drop {drop:.1%}; "
            f"earlier intents {accuracies[0, 0]:.1%} to {accuracies[-1, 0]:.1%}, new ones {accuracies[-1, 1]:.1%}"
        )
        assert office.failures == []
        assert [*dict.fromkeys(answer["release"] for answer in office.answers)] == ["v1", "v2"]
        assert drop <= MAX_SERVED_DROP
        assert "Traceback" not in office.log, office.log
