"""The demo's driver, which sets up the swarm, starts the peers, follows their events, and prints the results."""

import json
import random
import shlex
import signal
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median, quantiles
from typing import IO, Any

import trio
from rich.console import Console
from rich.live import Live
from rich.table import Table

from swarmp2p.apps.demo.data import digit_classes_for_peer
from swarmp2p.apps.demo.founding import create_demo_chain_and_swarm, peer_crash_instruction, run_demo_module, start_peer
from swarmp2p.apps.demo.options import DemoOptions
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import SwarmError
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.testing.local_swarm import LocalSwarm

TIMED_ROUND_PHASES = ("train", "seal", "merge", "attest", "finalize", "apply")
"""The phases among which a round's time is divided.

They end, in order, when the last update is sent, the seal is seen, the last claim is made, the last attestation is
made, the next round is seen open, and the last peer has applied the model.
"""
ROUND_PHASE_BOUNDARY_EVENTS: dict[str, Callable[[list[float]], float]] = {
    "collecting": min, "submit": max, "merging": min, "claim": max, "attest": max, "ended": min, "applied": max,
}  # fmt: skip
"""The events that delimit the `TIMED_ROUND_PHASES`, each with the function that selects its earliest or latest time."""

PROGRESS_EVENTS = {"started", "phase", "train", "submitted", "held", "applied", "killed", "stopped"}
"""The event kinds that indicate progress. A peer that is stuck keeps emitting other kinds."""


@dataclass
class DemoPeerStatus:
    """The latest known state of one demo peer."""

    pid: int | None = None
    """The peer's operating system process ID."""
    id: str | None = None
    """The peer's libp2p peer ID, once it has joined."""
    round: int = 0
    state: str = "starting"
    applied_round: int = 0
    accuracy: float | None = None
    head: str | None = None
    """The CID of the model with which the peer stopped."""


@dataclass
class CollectedPeerEvents:
    """The data collected from all peers' events during a demo run."""

    peers: list[DemoPeerStatus]
    rounds: dict[int, defaultdict[str, list[float]]] = field(default_factory=dict)
    """The Unix times of each round's events, by event kind or, for phase events, by phase name."""
    k: int = 0
    """The number of slices into which the latest merge was divided."""
    leaders: dict[int, list[str]] = field(default_factory=dict)
    """The address of each slice's leader, for each round that has been sealed."""
    phase: str = "starting"
    merged: dict[int, str] = field(default_factory=dict)
    accuracy: dict[int, float] = field(default_factory=dict)
    best_accuracy: float | None = None
    """The accuracy of the best model, as a peer has read it from its home after the stop."""
    gas: list[int] = field(default_factory=list)
    killed: dict[str, Any] | None = None
    """Details of the killed peer, in the form that `--json` writes."""
    killed_at: float = 0.0
    errors: list[str] = field(default_factory=list)
    progress_count: int = 0
    """The number of events that indicated progress."""

    def add_event(self, index: int, event: dict[str, Any]) -> None:
        """Update the record with one event from the peer with the given index."""
        kind, number, peer = event["kind"], event.get("round", 0), self.peers[index]
        self.rounds.setdefault(number, defaultdict(list))[event.get("phase", kind)].append(event["time"])
        peer.round = max(peer.round, number)
        self.progress_count += kind in PROGRESS_EVENTS
        if kind == "started":
            peer.id = event["peer_id"]
        elif kind == "phase":
            self._add_phase_event(event)
        elif kind == "submitted":
            if event["gas"]:  # The peer has had the receipt.
                self.gas.append(event["gas"])
            if self.killed and self.killed["peer"] == peer.id and self.killed["rejoined_round"] is None:
                self.killed["rejoined_round"] = number
        elif kind == "tested":
            peer.applied_round = number
            if event["accuracy"] is not None:
                peer.accuracy = self.accuracy[number] = event["accuracy"]
        elif kind == "killed":
            details = {name: event[name] for name in ("round", "step", "rank")}
            self.killed = {"peer": peer.id, **details, "recovered_seconds": None, "rejoined_round": None}
            self.killed_at = event["time"]
        elif kind == "stopped":
            peer.head = event["head"]
            self.best_accuracy = event["best_accuracy"]
        elif kind == "error":
            self.errors.append(f"peer {index}: {event['message']}")
        if kind in ("train", "submit", "fetch", "claim", "attest", "finalize", "apply", "killed"):
            peer.state = kind

    def _add_phase_event(self, event: dict[str, Any]) -> None:
        self.phase = event["phase"]
        if self.phase == "merging":
            self.k = event["k"]
            self.leaders[event["round"]] = event["leaders"]
        else:
            self.merged[event["round"] - (self.phase == "collecting")] = event["head"]

    def round_seconds(self) -> list[float]:
        """Return the seconds from each round's opening to that of the next round."""
        opened = [min(times["collecting"]) for _, times in sorted(self.rounds.items()) if times["collecting"]]
        return [later - earlier for earlier, later in pairwise(opened)]

    def phases(self) -> dict[str, float]:
        """Return the median duration in seconds of each phase of a training round, over the rounds after the first that
        have complete data.
        """
        spans = []
        for number, current in self.rounds.items():
            following = self.rounds.get(number + 1)
            times = {**current, "ended": current["stopped"] or (following["collecting"] if following else [])}
            if number > 1 and all(times.get(kind) for kind in ROUND_PHASE_BOUNDARY_EVENTS):
                marks = [choose(times[kind]) for kind, choose in ROUND_PHASE_BOUNDARY_EVENTS.items()]
                spans.append([max(0.0, later - earlier) for earlier, later in pairwise(marks)])
        if not spans:
            return {}
        return {
            phase: median(seconds) for phase, seconds in zip(TIMED_ROUND_PHASES, zip(*spans, strict=True), strict=True)
        }

    def latencies(self) -> list[float]:
        """Return the seconds from the last submitted model update until the last peer loaded the merged model, for each
        round in which all peers took part.
        """
        peer_count = len(self.peers)
        return [
            max(times["applied"]) - max(times["submit"])
            for number, times in sorted(self.rounds.items())
            if number and len(times["applied"]) == len(times["submit"]) == peer_count
        ]

    def recovered_seconds(self) -> float | None:
        """Return the seconds from the demo's simulated crash of a peer until every other peer had loaded the next
        merged model, or None.

        That model is from the round of the crash, or from a later round if that one was aborted.
        """
        for number, times in sorted(self.rounds.items()):
            survivors = [time for time in times["applied"] if time > self.killed_at]
            if self.killed and number >= self.killed["round"] and survivors:
                return max(survivors[: len(self.peers) - 1]) - self.killed_at
        return None


def build_demo_results(
    options: DemoOptions, record: CollectedPeerEvents, baseline: dict[str, Any], head: str, transactions: int
) -> dict[str, Any]:
    """Return the demo's results in the form that `--json` writes."""
    last = max(record.accuracy, default=0)
    return {
        "peers": options.peers,
        "rounds": last,
        "k": record.k,
        "accuracy": {
            "alone": baseline["alone"],
            "swarm": record.best_accuracy,
            "latest": record.accuracy.get(last),
            "central": baseline["central"],
        },
        "head": {peer.id: peer.head for peer in record.peers},
        "contract_head": head,
        "round_seconds": record.round_seconds(),
        "phases": record.phases(),
        "killed": record.killed and record.killed | {"recovered_seconds": record.recovered_seconds()},
        "transactions": transactions,
        "gas_per_submit": record.gas,
    }


def print_report(
    options: DemoOptions, result: dict[str, Any], record: CollectedPeerEvents, setup_seconds: float, run_seconds: float
) -> None:
    """Print the demo's results in human-readable form."""
    console = Console()
    accuracy = result["accuracy"]
    table = Table(
        title="accuracy on a held-out set of all ten digits", caption="These images neither train nor select a model."
    )
    for heading in ("model", "trained on", "accuracy"):
        table.add_column(heading)
    for index, alone in enumerate(accuracy["alone"]):
        digits = " ".join(map(str, digit_classes_for_peer(index, options.peers)))
        table.add_row(f"peer {index} alone", digits, f"{alone:.3f}")
    for label, name, style in (("the swarm", "swarm", "bold"), ("its last round", "latest", None)):
        value = "-" if accuracy[name] is None else f"{accuracy[name]:.3f}"
        table.add_row(label, "all peers' digits (federated)", value, style=style)
    if accuracy["central"] is not None:
        table.add_row("central", "all data pooled", f"{accuracy['central']:.3f}")
    console.print(table)
    print_line = partial(console.print, soft_wrap=not console.is_terminal)  # Do not wrap redirected output.
    holders = [*result["head"].values()].count(result["contract_head"])
    print_line(
        f"final model {result['contract_head']}: recorded on the blockchain, held by {holders} of {options.peers} peers"
    )
    if result["phases"]:
        phase_text = ", ".join(f"{phase} {seconds * 1000:.0f}" for phase, seconds in result["phases"].items())
        print_line(f"median time per round phase (ms): {phase_text}")
    latencies = record.latencies()
    if len(latencies) > 1:
        p90 = quantiles(latencies, n=10, method="inclusive")[8]
        print_line(
            f"latency from last update sent to model loaded by all peers: p50 {median(latencies):.3f} s, p90 "
            f"{p90:.3f} s ({len(latencies)} rounds)"
        )
    gas = result["gas_per_submit"]
    gas_text = f", median gas per submitted update {median(gas):.0f}" if gas else ""
    print_line(
        f"{result['rounds']} rounds, {result['k']} model slices, {result['transactions']} transactions{gas_text}"
    )
    if result["killed"]:
        killed = result["killed"]
        seconds, rejoined_round = killed["recovered_seconds"], killed["rejoined_round"]
        recovery_text = (
            "no round completed afterward"
            if seconds is None
            else f"the other peers had the next global model after {seconds:.2f} s"
        )
        print_line(
            f"peer killed at step {killed['step']} in round {killed['round']}: {recovery_text}"
            + (f"; the peer rejoined in round {rejoined_round}" if rejoined_round else "")
        )
    print_line(f"set up in {setup_seconds:.0f} s, ran for {run_seconds:.0f} s")


@contextmanager
def open_progress_display(
    options: DemoOptions, addresses: Sequence[str]
) -> Iterator[Callable[[CollectedPeerEvents], None]]:
    """Yield a function that displays the demo's progress, as a live table in a terminal and as plain lines elsewhere.

    `addresses` are the peers' Ethereum addresses, by which leaders are identified.
    """
    console = Console()
    if not console.is_terminal:
        yield PlainTextProgressDisplay(addresses).show
        return
    with Live(console=console, refresh_per_second=8) as live:
        yield lambda record: live.update(_status_table(options, addresses, record))


class PlainTextProgressDisplay:
    """A progress display for output that is not a terminal. It prints each new fact once, as a line."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses
        self._printed: set[str] = set()
        self._rounds = 0

    def show(self, record: CollectedPeerEvents) -> None:
        """Print the peers and rounds in `record` that have not been printed yet."""
        for index, peer in enumerate(record.peers):
            if peer.pid is not None:
                self._print_once(f"peer {index} started as process {peer.pid}")
            if peer.id is not None:
                self._print_once(f"peer {index} has joined")
        done = min((peer.applied_round for peer in record.peers if peer.state != "killed"), default=0)
        for number in range(self._rounds + 1, done + 1):
            accuracy = record.accuracy.get(number)
            accuracy_text = "" if accuracy is None else f"accuracy {accuracy:.3f}"
            merge_text = self._describe_merge(record.leaders.get(number, []))
            print(
                f"round {number:3}  {merge_text}  model {record.merged.get(number, '?')}  {accuracy_text}", flush=True
            )
        self._rounds = max(self._rounds, done)

    def _describe_merge(self, leaders: Sequence[str]) -> str:
        if not leaders:  # With secure aggregation, every other round only fixes the participants.
            return "no leaders"
        peers = ", ".join(str(self._addresses.index(leader)) for leader in leaders)
        return f"slices {len(leaders)}  led by {'peer' if len(leaders) == 1 else 'peers'} {peers}"

    def _print_once(self, line: str) -> None:
        if line not in self._printed:
            self._printed.add(line)
            print(line, flush=True)


def _status_table(options: DemoOptions, addresses: Sequence[str], record: CollectedPeerEvents) -> Table:
    newest = max(record.rounds, default=0)
    title = f"round {newest} of {options.rounds}, {record.phase}, {record.k} model slices"
    table = Table(title=title, caption=record.merged.get(newest - 1, ""), min_width=80)
    for heading in ("peer", "process", "digits", "round", "activity", "leads slices", "global model accuracy"):
        table.add_column(heading)
    leaders = record.leaders[max(record.leaders)] if record.leaders else []
    for index, peer in enumerate(record.peers):
        digits = " ".join(map(str, digit_classes_for_peer(index, options.peers)))
        accuracy = "" if peer.accuracy is None else f"{peer.accuracy:.3f} {'█' * round(peer.accuracy * 20)}"
        process = "" if peer.pid is None else str(peer.pid)
        leads = ",".join(str(slice_) for slice_, leader in enumerate(leaders) if leader == addresses[index])
        table.add_row(str(index), process, digits, str(peer.round), peer.state, leads, accuracy)
    return table


EXIT_GLOBAL_MODELS_DIFFER, EXIT_SIMULATED_CRASH_NOT_REACHED = 3, 4
"""The exit codes for peers that hold different models, and for a requested kill whose step was never reached."""
NO_PROGRESS_TIMEOUT = 240.0
"""Seconds without any progress after which the demo gives up."""
MAX_PEER_RESTART_DELAY = 60.0
"""Seconds after which a killed peer is restarted even if the others have made no progress."""


async def run_demo(options: DemoOptions) -> int:
    """Run the complete demo, and return its exit code."""
    # Keys are derived from the seed so that a run is repeatable. This is acceptable only in a demo.
    keys = [Key.from_seed(f"digits {options.seed} {index}") for index in range(options.peers)]
    with ExitStack() as stack, unwrapped():
        folder = options.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="digits-")))
        started = time.monotonic()
        print(
            f"setting up a blockchain, the swarm's contract, and home directories for {options.peers} peers", flush=True
        )
        async with create_demo_chain_and_swarm(options, folder.absolute(), keys) as swarm:
            ready = time.monotonic()
            print(
                f"to watch in a browser, run: swarmp2p dashboard {shlex.quote(str(folder / 'swarm.toml'))}", flush=True
            )
            with open_progress_display(options, [f"0x{key.address.hex()}" for key in keys]) as show:
                demo = DemoRunner(options, swarm, show)
                baseline = await demo.run()
            head, transactions = await read_model_cid_and_transaction_count(swarm, keys)
        result = build_demo_results(options, demo.record, baseline, head, transactions)
        print_report(options, result, demo.record, ready - started, time.monotonic() - ready)
        if options.json is not None:
            options.json.write_text(json.dumps(result, indent=1) + "\n")
        return determine_exit_code(options, result)


class DemoRunner:
    """A supervisor that runs the demo's peer processes and collects their events."""

    def __init__(self, options: DemoOptions, swarm: LocalSwarm, show: Callable[[CollectedPeerEvents], None]) -> None:
        self._options, self._swarm, self._show = options, swarm, show
        self.record = CollectedPeerEvents([DemoPeerStatus() for _ in range(options.peers)])

    async def run(self) -> dict[str, Any]:
        """Run the peers until all have stopped, and return the accuracies of the local-only and centralized baselines."""
        order = list(range(self._options.peers))
        random.Random(self._options.seed).shuffle(order)
        baseline: dict[str, Any] = {}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watchdog)
            async with trio.open_nursery() as busy:
                busy.start_soon(self._run_baselines, baseline)
                for index in order:
                    busy.start_soon(self._supervise_peer, index)
                    await trio.sleep(random.Random(index).random() * 0.2)
            nursery.cancel_scope.cancel()
        return baseline

    async def _watchdog(self) -> None:
        steps = -1
        while steps < self.record.progress_count:
            steps = self.record.progress_count
            await trio.sleep(NO_PROGRESS_TIMEOUT)
        problems = [f"no progress for {NO_PROGRESS_TIMEOUT:.0f} s", *self.record.errors]
        raise SwarmError(
            f"The demo did not finish: {'; '.join(problems)}.",
            "Run the demo again with --folder, and read the peers' logs in that directory.",
        )

    async def _run_baselines(self, result: dict[str, Any]) -> None:
        options = self._options
        if options.swarm_only:
            result.update(alone=[], central=None)
            return
        output = await run_demo_module(
            "baseline", self._swarm.folder, options.peers, options.rounds, options.hidden, options.seed, options.learner
        )
        result.update(json.loads(output))

    async def _supervise_peer(self, index: int) -> None:
        """Run one peer's process until the swarm stops. If the demo kills it, it is restarted two rounds later with the
        same home directory.
        """
        options, folder, peer = self._options, self._swarm.folder, self.record.peers[index]
        config = {
            "manifest": self._swarm.manifest,
            "options": self._swarm.options(f"peer{index}"),
            "folder": folder,
            "learner": options.learner,
            "hidden": options.hidden,
            "seed": options.seed,
            "index": index,
            "kill": peer_crash_instruction(options, index),
        }
        path = folder / f"peer{index}.log"
        while peer.head is None:
            with path.open("ab") as log:
                code = await self._run_peer_process(index, json.dumps(config, default=str), log)
            if code == -signal.SIGKILL:
                peer.state = "killed"
                await self._wait_two_rounds()
                peer.state = "restarting"
                config["kill"] = None
            elif peer.head is None:
                last_lines = path.read_text(errors="replace").strip().splitlines()[-3:]
                raise SwarmError(
                    f"Peer {index} exited before training finished.", " ".join([*self.record.errors, *last_lines])
                )

    async def _wait_two_rounds(self) -> None:
        last = max(self.record.rounds, default=0) + 2
        with trio.move_on_after(MAX_PEER_RESTART_DELAY):  # Rounds may be unable to proceed without the killed peer.
            while self.record.phase != "stopped" and max(self.record.rounds, default=0) < last:
                await trio.sleep(0.02)

    async def _run_peer_process(self, index: int, config: str, log: IO[bytes]) -> int:
        process = await start_peer(config, log)
        try:
            self.record.peers[index].pid = process.pid
            self._show(self.record)
            buffer = b""
            assert process.stdout is not None
            async for piece in process.stdout:
                *lines, buffer = (buffer + piece).split(b"\n")
                for line in lines:
                    log.write(line + b"\n")
                    self._handle_line(index, line)
            return await process.wait()
        finally:
            if process.returncode is None:
                process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()

    def _handle_line(self, index: int, line: bytes) -> None:
        try:
            event = json.loads(line)
        except ValueError:
            return
        self.record.add_event(index, event)
        self._show(self.record)


async def read_model_cid_and_transaction_count(swarm: LocalSwarm, keys: Sequence[Key]) -> tuple[str, int]:
    """Return the CID of the latest merged model in the swarm's contract, and the total number of transactions that the
    members sent.
    """
    manifest = parse_manifest(swarm.manifest.read_text(encoding="utf-8"))
    async with RpcClient(manifest.rpc, chain_id=manifest.chain_id) as rpc:
        view = await SwarmContract(rpc, manifest.contract, keys[0].secret).state()
        counts = [await rpc.number("eth_getTransactionCount", f"0x{key.address.hex()}", "latest") for key in keys]
    return str(cid(view.head, manifest.size)), sum(counts)


def determine_exit_code(options: DemoOptions, result: dict[str, Any]) -> int:
    """Return the demo's exit code, and print the reason to standard error if it is not 0."""
    heads = set(result["head"].values()) | {result["contract_head"]}
    if len(heads) != 1:
        print("The peers finished with different global models.", file=sys.stderr)
        return EXIT_GLOBAL_MODELS_DIFFER
    if options.kill and result["killed"] is None:
        print(
            f"No peer was killed, because no peer with the role '{options.kill}' reached the step "
            f"'{options.at}' in round {options.kill_round}.",
            file=sys.stderr,
        )
        return EXIT_SIMULATED_CRASH_NOT_REACHED
    return 0
