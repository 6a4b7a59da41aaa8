"""Measures the error and latency of private inference: `python -m benchmarks.speed.private_predictions`.

Each member of a local swarm runs `swarmp2p answer`, and this process is the client. It compares the answers with
scikit-learn's predictions, or with the forward algorithm in NumPy for the synthetic hidden Markov model. Times cover a
whole call of `ask`, including reading the blockchain and starting the members' workers.
"""

import argparse
import json
import math
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import trio
from sklearn import datasets
from sklearn.base import is_classifier
from sklearn.linear_model import SGDClassifier, SGDRegressor
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from swarmp2p.adapters.sklearn import SklearnLearner
from swarmp2p.apps.private_inference.client import ask_async
from swarmp2p.common.home import KEY_FILE, key_of
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.ports import free_ports
from swarmp2p.control.admin.founding import join
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.ml.merge.tensors import write_weights
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

HOST = "127.0.0.1"
RECORDS = 10


@dataclass(frozen=True)
class Case:
    """A model, its options for `swarmp2p answer`, the records to query, and the expected fields of the `Answer`."""

    weights: Any
    options: Sequence[str]
    records: Any
    expected: dict[str, Any]


def sklearn_case(estimator: Any, data: Callable[..., Any]) -> Case:
    """Train `estimator` after a scaler, on all rows except those that will be queried."""
    x, y = data(return_X_y=True)
    model = make_pipeline(StandardScaler(), estimator)
    learner = SklearnLearner(model, x[RECORDS:], y[RECORDS:], classes=np.unique(y))
    learner.train(300)
    if is_classifier(estimator):
        output = "probabilities"
        expected = model.predict_proba(x[:RECORDS])
    else:
        output = "values"
        expected = model.predict(x[:RECORDS])[:, None]
    return Case(learner.get_weights(), ["--output", output, "--activation", "relu"], x[:RECORDS], {output: expected})


def markov_case(states: int = 5, symbols: int = 8, steps: int = 100) -> Case:
    rng = np.random.default_rng(0)
    start, *transition = rng.dirichlet(np.ones(states), 1 + states)
    emission = rng.dirichlet(np.ones(symbols), states)
    sequences = rng.integers(symbols, size=(RECORDS, steps))
    likelihood = np.zeros(RECORDS)
    state = start
    for step, observed in enumerate(sequences.T):
        state = (state @ transition if step else state) * emission.T[observed]
        likelihood += np.log(state.sum(axis=1))
        state /= state.sum(axis=1, keepdims=True)
    weights = {"start": start, "transition": np.array(transition), "emission": emission}
    return Case(
        weights, ["--output", "likelihood+state"], sequences, {"log_likelihood": likelihood, "probabilities": state}
    )


KINDS: dict[str, Callable[[], Case]] = {
    "linear": lambda: sklearn_case(SGDRegressor(random_state=0), datasets.load_diabetes),
    "logistic": lambda: sklearn_case(
        SGDClassifier(loss="log_loss", alpha=0.1, random_state=0), datasets.load_breast_cancer
    ),
    "network": lambda: sklearn_case(MLPClassifier((64,), random_state=0), datasets.load_digits),
    "markov": markov_case,
}


@contextmanager
def running_servers(swarm: LocalSwarm, ports: dict[str, int], case: Case, client: Key) -> Iterator[list[int]]:
    """Run `swarmp2p answer` for each member, and yield the process IDs."""
    write_weights(case.weights, swarm.folder / "model.safetensors")
    command = [sys.executable, "-m", "swarmp2p", "answer", "--model", "model.safetensors", *case.options]
    command += ["--allow", f"0x{client.address.hex()}:1000000", "--timeout", "600"]
    with ExitStack() as stack:
        processes = []
        for name, port in ports.items():
            own = [*command, "--home", name, "--listen", f"{HOST}:{port}"]
            processes.append(stack.enter_context(subprocess.Popen(own, cwd=swarm.folder, stdout=subprocess.PIPE)))
            stack.callback(processes[-1].terminate)
        if not all(process.stdout and process.stdout.readline() for process in processes):
            raise SystemExit("error: a member has not started.")
        yield [process.pid for process in processes]


async def delay_connection(port: int, seconds: float, near: trio.SocketStream) -> None:
    """Forward a connection to `port`, with a delay of `seconds` in each direction."""

    async def forward(source: trio.SocketStream, target: trio.SocketStream) -> None:
        sender, receiver = trio.open_memory_channel[tuple[float, bytes]](math.inf)

        async def read() -> None:
            with sender, suppress(trio.BrokenResourceError):
                async for data in source:
                    sender.send_nowait((trio.current_time() + seconds, bytes(data)))

        nursery.start_soon(read)
        with suppress(trio.BrokenResourceError):
            async for due, data in receiver:
                await trio.sleep_until(due)
                await target.send_all(data)
        nursery.cancel_scope.cancel()

    async with await trio.open_tcp_stream(HOST, port) as far, trio.open_nursery() as nursery:
        nursery.start_soon(forward, near, far)
        nursery.start_soon(forward, far, near)


async def cpu_seconds(processes: Sequence[int]) -> float:
    """Wait until the workers of `processes` have exited, and return the CPU time of both."""
    while True:
        with suppress(OSError):  # A thread has exited since it was listed.
            if not any(file.read_text() for pid in processes for file in Path(f"/proc/{pid}").glob("task/*/children")):
                break
        await trio.sleep(0.01)
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15] for pid in processes]
    return sum(int(ticks) for each in fields for ticks in each) / os.sysconf("SC_CLK_TCK")


async def measure(swarm: LocalSwarm, case: Case, processes: Sequence[int], repeats: int) -> dict[str, float]:
    """Measure the median latency for one record, and the latency and largest error for all records in one query."""
    ask = partial(
        ask_async, swarm.folder / "members.toml", manifest=swarm.manifest, home=swarm.home("asker"), timeout=600
    )
    seconds = []
    before = await cpu_seconds(processes)
    for records in [case.records[:1]] * repeats:
        started_at = time.perf_counter()
        await ask(records)
        seconds.append(time.perf_counter() - started_at)
    cpu = await cpu_seconds(processes) - before
    started_at = time.perf_counter()
    answer = await ask(case.records)
    return {
        "seconds": statistics.median(seconds),
        "cpu_seconds_of_a_member": cpu / repeats / len(processes),
        f"seconds_for_{RECORDS}": time.perf_counter() - started_at,
        "error": max(float(np.abs(getattr(answer, name) - own).max()) for name, own in case.expected.items()),
    }


async def run(swarm: LocalSwarm, names: Sequence[str], args: argparse.Namespace) -> None:
    client = Key.generate()
    free = free_ports(2 * len(names))
    save_key(client, swarm.home("asker") / KEY_FILE)
    ports = dict(zip(names, free, strict=False))
    lines = []
    async with trio.open_nursery() as nursery:
        for name, proxy_port in zip(names, free[len(names) :], strict=True):
            key = key_of(swarm.home(name))
            await join(load_manifest(swarm.manifest), key, Invitation.load(swarm.invitation(name)))
            lines.append(f'0x{key.address.hex()} = "{HOST}:{proxy_port if args.round_trip else ports[name]}"\n')
            await nursery.start(
                partial(
                    trio.serve_tcp, partial(delay_connection, ports[name], args.round_trip / 2), proxy_port, host=HOST
                )
            )
        (swarm.folder / "members.toml").write_text("".join(lines), encoding="utf-8")
        for kind in args.kinds:
            with running_servers(swarm, ports, case := KINDS[kind](), client) as processes:
                results = await measure(swarm, case, processes, args.repeats)
            summary = ", ".join(f"{name.replace('_', ' ')} {value:.3g}" for name, value in results.items())
            print(json.dumps({"kind": kind} | results) if args.json else f"{kind}: {summary}", flush=True)
        nursery.cancel_scope.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kinds", nargs="+", choices=list(KINDS), default=list(KINDS))
    parser.add_argument(
        "--f", type=int, default=1, help="the number of colluding members tolerated; 2f + 1 members answer"
    )
    parser.add_argument(
        "--round-trip", type=float, default=0.0, help="the added round-trip time between any two parties, in seconds"
    )
    parser.add_argument("--repeats", type=int, default=3, help="the number of single-record queries")
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each kind of model")
    args = parser.parse_args()
    names = [f"member-{number}" for number in range(2 * args.f + 1)]
    with local_swarm({"unused": np.zeros(1, np.float32)}, names, f=args.f) as swarm:
        trio.run(run, swarm, names, args)


if __name__ == "__main__":
    main()
