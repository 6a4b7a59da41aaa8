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
MAX_SHADOW_DROP = MAX_SERVED_DROP / 2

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
            "-m",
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


class Company:
    """The four offices with their data and IPFS node. Each public method is one step of the run, with its checks."""

    def __init__(self, stack, folder, kubo):
        self._folder, self._kubo = folder, kubo
        self._parts = split_sentences()
        self._classes = classes = sorted({*self._parts["test"][1]})
        new = classes[5 :: len(classes) // NEW_INTENTS]  # They sort between the others.
        self._earlier = sorted({*classes} - {*new})
        assert (len(classes), len(self._earlier)) == (77, 77 - NEW_INTENTS)
        self._offices = [Office(stack, folder, name) for name in OFFICES]
        self._north, self._south, self._east, self._west = self._offices
        self._released, self._contents = {}, {}
        self._traces = set()
        """The contracts and the files of the first experiment."""
        self._started_at = time.monotonic()

    def _note(self, text):
        print(f"{time.monotonic() - self._started_at:4.0f} s: {text}", flush=True)

    def _score(self, predicted, part):
        """Return the accuracy on the earlier and on the new intents."""
        intents = self._parts[part][1]
        is_right, is_earlier = predicted == intents, np.isin(intents, self._earlier)
        return is_right[is_earlier].mean(), is_right[~is_earlier].mean()

    def _shadow_test(self, model):
        return self._score(predict(model, self._parts["shadow"][0]), "shadow")

    def _test_earlier_intents(self, model):
        return self._shadow_test(model)[0]

    def _wait_for_latest(self, condition):
        def find():
            with suppress(SwarmError):
                return model if condition(model := load_merged_model(self._folder / "north", "latest")) else None

        return wait_until(find, lambda: "\n".join(office.log for office in self._offices), interval=1)

    def _fleet(self, *words):
        return run_in_process(self._folder, "fleet", "--home", "north", *words).strip()

    def _release(self, name):
        self._fleet("--release", name)
        self._released[name] = model = load_merged_model(self._folder / "north", name)
        kubo, cid = self._kubo, str(model.cid)
        self._contents[name] = wait_until(lambda: cid in kubo("pin", "ls") and kubo.raw("cat", cid), interval=1)
        for office in self._offices:
            office.until(f"Serving {name}")
        self._note(f"released {name} from round {model.training_round}")

    def start_with_the_earlier_intents(self):
        arrays = {
            f"{name}.{kind}": array
            for name, part in self._parts.items()
            for kind, array in zip(("features", "intents"), part, strict=True)
        }
        np.savez(self._folder / "rows.npz", **arrays)
        create = {"members": 4, "rounds": None, "every": 2, "sync_interval": 40, "metric": "accuracy", "public": True}
        create |= {"listen": f"127.0.0.1:{free_ports(1)[0]}", "ipfs": self._kubo.api}
        settings = {"classes": {"1": self._earlier, "2": self._classes}, "create": create}
        (self._folder / "settings.json").write_text(json.dumps(settings))
        self._north.start("1")
        self._north.until("Training")
        self._fleet(*OFFICES[1:])
        for office in self._offices[1:]:
            office.start("1")

    def release_and_serve_the_first_model(self):
        self._wait_for_latest(lambda model: model.training_round >= FIRST_ROUNDS)
        self._release("v1")
        for office in self._offices:
            office.start_asking()

    def restart_with_the_new_intents_minutes_apart(self):
        for office in (self._south, self._north, self._east, self._west):
            if office is not self._south:
                time.sleep(SECONDS_BETWEEN_RESTARTS)
            if office is self._west:
                office.until("follows once it is restarted with a learner that fits")
            office.stop()
            self._traces |= list_traces([self._folder / office.name])
            office.start("2")
            self._note(f"restarted {office.name} with {len(self._classes)} intents")
        self._north.until("These classes start untrained")

    def release_the_grown_model_once_it_is_better(self):
        """Seven further classes cost the earlier ones most of a point even with pooled data, which the operator accepts."""
        served = self._test_earlier_intents(self._released["v1"])

        def is_better(model):
            on_earlier, on_new = self._shadow_test(model)
            return on_earlier >= served - MAX_SHADOW_DROP and on_new >= on_earlier - 0.1

        self._wait_for_latest(is_better)
        self._release("v2")

    def poison_one_office(self):
        served = self._test_earlier_intents(self._released["v2"])
        (self._folder / "west.poisoned").touch()
        self._north.until("The best model is far worse than an earlier one for")
        ruined = self._wait_for_latest(lambda model: self._test_earlier_intents(model) < served - 0.25)
        self._note(
            f"west has ruined the model of round {ruined.training_round}: {self._test_earlier_intents(ruined):.1%}"
        )

    def revoke_it_go_back_and_train_ten_rounds(self):
        """Return the last of those rounds."""
        served = self._test_earlier_intents(self._released["v2"])
        self._note(self._fleet("--revoke", "west"))
        self._note(self._fleet("--rollback", "v2"))
        resumed = self._wait_for_latest(lambda model: self._test_earlier_intents(model) >= served - MAX_SERVED_DROP)
        seen = {resumed.cid}
        later = self._wait_for_latest(lambda model: seen.add(model.cid) or len(seen) > 10)
        self._note(f"ten rounds later, in round {later.training_round}: {self._test_earlier_intents(later):.1%}")
        return later.training_round

    def check_that_kubo_has_each_release_after_a_restart(self, last_round):
        north, kubo = self._north, self._kubo
        north.stop()
        kubo.stop()
        kubo.start()
        times_served = north.log.count("Serving v2")
        north.start("2")
        north.until("Serving v2", times=times_served + 1)
        self._wait_for_latest(lambda model: model.training_round > last_round + 2)
        kubo("repo", "gc")
        for name, model in self._released.items():
            held = (path.read_bytes() for path in (self._folder / "south/releases").iterdir())
            assert kubo.raw("cat", "--offline", str(model.cid)) == self._contents[name] in held
        self._note("after a restart, Kubo returns the bytes of each release")

    def delete_the_first_experiment_while_an_office_is_off(self):
        homes = [self._folder / office.name for office in (self._north, self._south, self._east)]
        assert all(find_traces(home, self._traces) for home in homes)
        self._east.stop_asking()
        self._east.stop()
        founder = FounderHome(self._folder / "north")
        founder.delete_experiment("default")
        wait_until(lambda: any(order.confirmed_by == ("founder", "south") for order in founder.orders()), interval=1)
        assert find_traces(self._folder / "east", self._traces)
        self._east.start("2")
        self._east.start_asking()
        self._note(self._fleet("--delete-experiment", "default"))
        assert [find_traces(home, self._traces) for home in homes] == [[], [], []]

    def check_that_kubo_has_only_the_second_release(self):
        kubo = self._kubo
        first, second = (str(self._released[name].cid) for name in ("v1", "v2"))
        kubo("repo", "gc")
        assert first not in kubo("pin", "ls")
        assert kubo.raw("cat", second) == self._contents["v2"]
        with pytest.raises(AssertionError, match=r"not found|could not find"):
            kubo.raw("cat", "--offline", first)

    def check_every_answer(self):
        for office in self._offices:
            accuracies = np.array([self._score(answer["intents"], "test") for answer in office.answers])
            drop = (np.maximum.accumulate(accuracies[:, 0]) - accuracies[:, 0]).max()
            self._note(
                f"{office.name}: {len(office.answers)} answers, {len(office.failures)} failures, largest drop {drop:.1%}; "
                f"earlier intents {accuracies[0, 0]:.1%} to {accuracies[-1, 0]:.1%}, new ones {accuracies[-1, 1]:.1%}"
            )
            assert office.failures == []
            assert [*dict.fromkeys(answer["release"] for answer in office.answers)] == ["v1", "v2"]
            assert drop <= MAX_SERVED_DROP
            assert "Traceback" not in office.log, office.log


def test_four_offices_serve_through_a_rollout_and_a_rollback_and_then_delete_an_experiment(tmp_path):
    with kubo_node(tmp_path / "ipfs") as kubo, ExitStack() as stack:
        company = Company(stack, tmp_path, kubo)
        company.start_with_the_earlier_intents()
        company.release_and_serve_the_first_model()
        company.restart_with_the_new_intents_minutes_apart()
        company.release_the_grown_model_once_it_is_better()
        company.poison_one_office()
        last_round = company.revoke_it_go_back_and_train_ten_rounds()
        company.check_that_kubo_has_each_release_after_a_restart(last_round)
        company.delete_the_first_experiment_while_an_office_is_off()
        company.check_that_kubo_has_only_the_second_release()
    company.check_every_answer()
