"""Measure the memory, disk space and CPU time of three members that merge a large model.

With `--learner torch`, they use `create`, `join` and `TorchLearner`, and memory counts from
just before the peer is opened. With `--learner process` (part of `make accept-content`), they run on anvil with their
learners in separate processes, and all of a peer's memory counts.

Memory is RssAnon, sampled every 20 ms. Disk use is the space allocated to the peer's home.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from operator import attrgetter
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.support.peers import on_anvil
from interop.acceptance.resource_bounds_peer import read_anonymous_memory
from interop.support.process_learner import layers
from swarmp2p.core.config import PeerSettings
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.testing.local_swarm import local_swarm

NAMES = ("alice", "bob", "carol")
MOST_ANONYMOUS = 150_000 * 1024
"""The limit on a peer's anonymous memory in bytes, for any model size."""
MAX_GROWTH_BYTES = 20e6
"""The bytes by which the peak memory or disk space of a later round may exceed that of the first two."""
MAX_CPU_GROWTH = 1.5
"""The factor by which the CPU time per round and byte may rise with the rounds or the size, which allows for noise."""
DURING, AFTER = len(NAMES) + 2, len(NAMES) + 1
"""The disk limits in model sizes: during a merge, and from then until the next round is sealed."""
SLACK = 0.02
"""The allowance for the journal, leaf lists and partial blocks, in model sizes."""
LOOK = 0.02
PEER_SETTINGS = PeerSettings(leader_timeout=120, fetch_timeout=60, slack=2, stagger=0.5, announce_interval=1, linger=5)


@dataclass
class Sample:
    """One measurement of a process's memory and disk use."""

    time: float
    anonymous: int
    """Bytes above the peer's baseline."""
    files: dict[str, int]
    """The allocated bytes of each file in the home."""

    @property
    def disk(self) -> int:
        """Bytes that the home takes."""
        return sum(self.files.values())

    def shown(self, size: float) -> str:
        """List the large files, with their sizes as multiples of `size`."""
        large = sorted((taken, name) for name, taken in self.files.items() if taken > 0.01 * size)
        return ", ".join(f"{name} {taken / size:.2f}" for taken, name in reversed(large))


@dataclass
class Peer:
    """A peer's process, with its samples and events."""

    name: str
    process: "subprocess.Popen[str]"
    home: Path
    samples: list[Sample] = field(default_factory=list)
    events: list[dict[str, Any]] = field(default_factory=list)
    baseline: int | None = 0
    """The bytes of memory that do not count, or None until the process has built its model."""
    has_created: bool = False
    """Whether the peer has used `create`, so that its home also holds the initial model."""
    tickets: dict[str, str] = field(default_factory=dict)
    head: str = ""

    def listen(self) -> None:
        """Collect the process's events until it exits."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            said = json.loads(line)
            if said["kind"] == "stopped":
                self.head = said["head"]
            elif said["kind"] == "baseline":
                self.baseline = said["anonymous"]
            elif said["kind"] == "tickets":
                self.tickets = said["tickets"]
            else:
                self.events.append(said)

    def look(self) -> None:
        """Take a sample."""
        if self.baseline is not None and (anonymous := read_anonymous_memory(self.process.pid)):
            self.samples.append(Sample(time.time(), anonymous - self.baseline, on_disk(self.home)))

    def merges(self) -> list[dict[str, Any]]:
        """Return the events at which the peer had loaded a merged model."""
        return [event for event in self.events if event["kind"] == "applied" and event["round"]]

    def cpu_by_round(self) -> list[float]:
        """Return the CPU seconds of each round but the first, which includes the start."""
        return [later["cpu"] - earlier["cpu"] for earlier, later in pairwise(self.merges())]

    def phases(self) -> Iterator[tuple[str, list[Sample]]]:
        """Yield each phase's name and samples. A round ends for a peer when it applies the merge."""
        marks = [(0.0, "start")]
        for event in self.events:
            if event["kind"] == "phase" and event["data"]["phase"] == "merging":
                marks.append((event["time"], f"merging {event['round']}"))
            elif event["kind"] == "applied" and event["round"]:
                marks.append((event["time"], f"after {event['round']}"))
        for (begin, name), (end, _) in zip(marks, [*marks[1:], (float("inf"), "")], strict=True):
            within = [sample for sample in self.samples if begin <= sample.time < end]
            if within:
                yield name, within


def on_disk(folder: Path) -> dict[str, int]:
    """Return the allocated bytes by shortened file name. Hard links count once."""
    found: dict[str, int] = {}
    seen: set[tuple[int, int]] = set()
    for where, _, names in os.walk(folder):
        for name in names:
            try:
                stat = os.lstat(os.path.join(where, name))
            except FileNotFoundError:  # gone meanwhile
                continue
            if (stat.st_dev, stat.st_ino) in seen:
                continue
            seen.add((stat.st_dev, stat.st_ino))
            taken = stat.st_blocks * 512
            short = "/".join(piece[:16] for piece in Path(where, name).relative_to(folder).parts)
            found[short] = found.get(short, 0) + taken
    return found


def start_peer(stack: ExitStack, name: str, home: Path, **options: Any) -> Peer:
    """Run a peer until `stack` is closed."""
    options |= {"home": home, "step": NAMES.index(name) + 1}
    command = [sys.executable, "-m", "interop.acceptance.resource_bounds_peer", json.dumps(options, default=str)]
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    peer = Peer(name, process, home, baseline=0 if "manifest" in options else None, has_created="create" in options)
    listener = threading.Thread(target=peer.listen, daemon=True)
    listener.start()
    stack.callback(listener.join)
    stack.callback(process.terminate)
    return peer


def sample_peers(running: list[Peer], seconds: float, until: Callable[[], object] = lambda: False) -> None:
    """Take samples until all peers have ended, one has failed, `seconds` have passed, or `until` returns true."""
    ends = time.monotonic() + seconds
    while (began := time.monotonic()) < ends and not until():
        codes = [peer.process.poll() for peer in running]
        if any(codes) or None not in codes:
            return
        for peer in running:
            peer.look()
        time.sleep(max(0.0, LOOK - (time.monotonic() - began)))


def run(megabytes: int, rule: str, rounds: int, seconds: float, folder: Path, url: str) -> list[Peer]:
    """Run a swarm with learners in separate processes to its end, while sampling its peers."""
    with (
        local_swarm(
            layers(megabytes), NAMES, rounds=rounds, folder=folder, rpc=url, settings=PEER_SETTINGS,
            collect_timeout=600, merge_timeout=600, grace=300, rule=rule, metric="accuracy",
        ) as swarm,
        ExitStack() as stack,
    ):  # fmt: skip
        start = partial(start_peer, stack, manifest=swarm.manifest, megabytes=megabytes)
        running = [
            start(name, swarm.home(name), invitation=swarm.invitation(name), learner=folder / f"{name}.learner")
            for name in NAMES
        ]
        sample_peers(running, seconds)
    return running


def run_with_torch(megabytes: int, rule: str, rounds: int, seconds: float, folder: Path) -> list[Peer]:
    """Run a swarm of `TorchLearner`s with default timeouts to its end, while sampling its peers."""
    create = {"members": len(NAMES), "rounds": rounds, "sync_interval": 1, "metric": "accuracy", "rule": rule}
    with ExitStack() as stack:
        start = partial(start_peer, stack, megabytes=megabytes)
        founder = start(NAMES[0], folder / NAMES[0], create=create, invites=NAMES[1:])
        sample_peers([founder], seconds, until=lambda: founder.tickets)
        running = [founder, *(start(name, folder / name, ticket=ticket) for name, ticket in founder.tickets.items())]
        sample_peers(running, seconds)
    return running


def report(running: list[Peer], size: float, *, plain: bool, by_phase: bool = True) -> list[str]:
    """Print the measurements, and return the failures.

    `plain` means that updates are uncompressed. Otherwise the disk also holds residuals, and its use is not checked.
    Without `by_phase`, only the peak is limited, because a quick learner loads a model before its updates are deleted.
    """
    wrong = []
    if len({peer.head for peer in running}) > 1:
        wrong.append("the peers ended with different models")
    for peer in running:
        highest = max(sample.anonymous for sample in peer.samples)
        print(f"{peer.name}: at most {highest / 1e6:.0f} MB anonymous ({highest / size:.2f} models)")
        print("  CPU seconds from round 2 on:", *(f"{seconds:.1f}" for seconds in peer.cpu_by_round()))
        if highest > MOST_ANONYMOUS:
            wrong.append(f"{peer.name} had {highest / 1e6:.0f} MB of anonymous memory")
        for phase, samples in peer.phases():
            fullest = max(samples, key=lambda sample: sample.disk)
            memory, models = max(sample.anonymous for sample in samples) / 1e6, fullest.disk / size
            print(
                f"  {phase:10s} {samples[-1].time - samples[0].time:6.1f} s, {memory:4.0f} MB anonymous, "
                f"{models:.2f} models on disk, {samples[-1].disk / size:.2f} at last"
            )
            bound = peer.has_created + (AFTER if by_phase and not phase.startswith("merging") else DURING)
            if plain and models > bound + SLACK:
                wrong.append(f"{peer.name} had {models:.2f} models on disk in phase {phase}, {bound} are allowed")
                print(f"             {fullest.time - samples[0].time:.1f} s on: {fullest.shown(size)}")
    return wrong


def find_growth(runs: dict[int, list[Peer]]) -> Iterator[str]:
    """Describe the costs that rise with the rounds or faster than the model. `runs` has the peers by model size."""
    cpu_per_megabyte = {}
    for megabytes, running in sorted(runs.items()):
        for peer in running:
            if len(cpu := peer.cpu_by_round()) < 4:
                return  # Fewer rounds show no trend.
            second_merge = peer.merges()[1]["time"]
            early = [sample for sample in peer.samples if sample.time <= second_merge]
            for cost, read in {"memory": attrgetter("anonymous"), "disk space": attrgetter("disk")}.items():
                if max(map(read, peer.samples)) > max(map(read, early)) + MAX_GROWTH_BYTES:
                    yield f"the {cost} of {peer.name} grew with the rounds at {megabytes} MB"
            if sum(cpu[-2:]) > MAX_CPU_GROWTH * sum(cpu[:2]):
                yield f"the CPU time of {peer.name} grew with the rounds at {megabytes} MB"
        cpu_per_megabyte[megabytes] = median(each for peer in running for each in peer.cpu_by_round()) / megabytes
    for smaller, larger in pairwise(cpu_per_megabyte):
        if cpu_per_megabyte[larger] > MAX_CPU_GROWTH * cpu_per_megabyte[smaller]:
            yield f"the CPU time grew faster than the model from {smaller} to {larger} MB"


def main() -> int:
    """Return 0 if all bounds hold."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--learner", choices=("process", "torch"), default="process")
    parser.add_argument("--mb", type=int, nargs="+", default=[1000], help="sizes of the float32 model in megabytes")
    parser.add_argument("--rule", default="weighted_mean", help="as in a draft, e.g. weighted_mean;wire=int4")
    parser.add_argument("--rounds", type=int, default=3, help="five or more also check for growth")
    parser.add_argument("--seconds", type=float, default=900, help="after which the run has failed")
    parser.add_argument("--json", type=Path, help="a file for all samples and events of the last size")
    args = parser.parse_args()
    rule = rule_from_draft(args.rule)
    runs: dict[int, list[Peer]] = {}
    wrong: list[str] = []
    for megabytes in args.mb:
        print(f"A model of {megabytes} MB", flush=True)
        with tempfile.TemporaryDirectory(prefix="swarmp2p-bounds-") as folder:
            settings = megabytes, rule.id, args.rounds, args.seconds, Path(folder)
            running = run_with_torch(*settings) if args.learner == "torch" else on_anvil(0.25, partial(run, *settings))
        if unfinished := [peer.name for peer in running if not peer.head]:
            wrong.append(f"{', '.join(unfinished)} crashed, or did not finish within --seconds")
            break
        runs[megabytes] = running
        wrong += report(running, megabytes * 1e6, plain=rule.wire.plain, by_phase=args.learner == "process")
    if args.json:
        found = {
            peer.name: {"samples": [vars(each) for each in peer.samples], "events": peer.events} for peer in running
        }
        args.json.write_text(json.dumps(found), encoding="utf-8")
    wrong += find_growth(runs)
    for each in wrong:
        print(f"FAILED  {each}")
    print(f"{len(wrong)} bounds broken" if wrong else "passed")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
