"""Run a consortium of eight hospitals for each seed, and print one result line per run.

No hospital accepts connections, one is behind an HTTP proxy that forwards only TLS to port 443, and the chain is
reachable only through a relay. One hospital trains 20 times slower. Every 10 s, a random link goes down for 3 to 6 s.
One process crashes on its first start and is restarted. Half a second stands for one minute. In the `program` scenario,
all run the same sandboxed script, one table uses a different unit, and the script changes during the run.

A run passes if no round is aborted, every member is in a third of the merges, and all end with the last model. The
folder of a failed run is kept, with each process's logs.
"""

import argparse
import ctypes
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random

from benchmarks.support.links import enter_network, run
from interop.acceptance.chaos.preloaded import Preloaded
from interop.acceptance.consortium_hosts import HOSPITALS, NAMES, Cast, ConsortiumHosts
from interop.acceptance.consortium_script import PROGRAM, WithProgram
from interop.acceptance.consortium_swarm import Consortium, Wrong, found
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import load_key

SCENARIOS = {
    "program": "as closed, but with a common program, which is changed; one table has another unit, and is mended",
    "one-open": "one member can be dialled, and there is no other relay",
    "two-relays": "as closed, but with two relays, of which the one in use is killed in mid-round",
    "closed": "nobody can be dialled; a relay, which is no member, is there",
    "all-open": "everybody can be dialled, and reaches the chain: if this fails, it is for want of something else",
}
NEEDED = tuple(SCENARIOS)[:3]
EVERY, SHORTEST, LONGEST = 10.0, 3.0, 6.0
"""The seconds between link outages, and the range of their duration."""
A_ROUND = 3.0
"""The approximate duration of a round in seconds."""
SHARE = 1 / 3
"""The minimum fraction of merges that must include each member."""
CLONE_NEWNET = 0x40000000


@contextmanager
def links_lost(hosts: ConsortiumHosts, names: Sequence[str], chance: Random) -> Iterator[None]:
    """Disconnect random hosts, one at a time, until the context exits."""
    over = threading.Event()

    def lose() -> None:
        lasts = 0.0
        while not over.wait(EVERY - lasts):
            gone, lasts = NAMES.index(chance.choice(names)), chance.uniform(SHORTEST, LONGEST)
            hosts.plug(gone, plugged=False)
            over.wait(lasts)
            hosts.plug(gone, plugged=True)

    thread = threading.Thread(target=lose)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@contextmanager
def record_failure(wrong: list[str]) -> Iterator[None]:
    """Catch a `Wrong` error and append its message to `wrong`."""
    try:
        yield
    except Wrong as error:
        wrong.append(str(error))


def kill_relay_in_use(swarm: Consortium, after: int, chance: Random) -> str:
    """Find the relay with the most traffic in one round, kill it during the next round, and return its name."""
    swarm.until(lambda: swarm.merged() >= after)
    before = swarm.hosts.bytes_in()
    swarm.until(lambda: swarm.merged() > after)
    time.sleep(chance.uniform(0, A_ROUND))
    came = dict(zip(NAMES, map(int.__sub__, swarm.hosts.bytes_in(), before), strict=True))
    busiest = max(swarm.cast.relays, key=lambda name: came[name])
    swarm.kill(busiest)
    return busiest


def judge(swarm: Consortium, rounds: int, wrong: list[str]) -> str:
    """Return a summary of each member's merge count, and append any failures to `wrong`."""
    told = swarm.rounds()
    merges = [each for each in told if each["model"]]
    aborted = sum(not each["model"] for each in told[:-1])
    if aborted or len(merges) < rounds:
        wrong.append(f"{len(merges)} of {rounds} rounds merged, {aborted} aborted")
    shown, seldom, without = [], [], []
    for name in HOSPITALS:
        address = f"0x{load_key(swarm.folder / name / KEY_FILE).address.hex()}"
        count = sum(address in each["updates"] and address not in each["excluded"] for each in merges)
        shown.append(f"{swarm.cast.describe(name)} {count}")
        if count < SHARE * len(merges):
            seldom.append(name)
        if [said["head"] for said in swarm.said(name, "stopped")] != [each["model"] for each in merges[-1:]]:
            without.append(name)
    wrong += [f"in too few merges: {', '.join(seldom)}"] * bool(seldom)
    wrong += [f"not ended with the last model: {', '.join(without)}"] * bool(without)
    return f"{aborted} rounds aborted, {len(merges)} merged, with {', '.join(shown)}"


def attempt(scenario: str, seed: int, rounds: int, folder: Path, preloaded: Preloaded) -> bool:
    """Run one seed, print its result, and return whether it passed."""
    begun, cast, chance = time.monotonic(), Cast(scenario, seed), Random(seed)
    shutil.rmtree(folder, ignore_errors=True)
    has_program = scenario == "program"
    found(folder, rounds, program=PROGRAM.cid if has_program else None)
    wrong: list[str] = []
    told, killed = "nothing is known of its rounds", ""
    with ExitStack() as stack:
        hosts = stack.enter_context(closing(ConsortiumHosts(cast, folder / "proxy.log")))
        swarm = stack.enter_context(
            closing((WithProgram if has_program else Consortium)(folder, cast, hosts, preloaded))
        )
        with record_failure(wrong):
            swarm.open()
            with links_lost(hosts, (*HOSPITALS, *cast.relays), Random(seed)):
                swarm.run_learner()
                if len(cast.relays) > 1:
                    after = chance.randint(rounds // 4, rounds // 2)
                    killed = f"; {kill_relay_in_use(swarm, after, chance)} killed after round {after + 1}"
                swarm.until(lambda: all(swarm.code(name) == 0 for name in HOSPITALS))
        with record_failure(wrong):
            told = judge(swarm, rounds, wrong)
    word = "FAILED" if wrong else "passed"
    lines = [f"{word}  {scenario}, seed {seed}, {time.monotonic() - begun:.0f} s: {told}{killed}", *wrong]
    if wrong:
        lines.append(f"see {folder}")
    else:
        shutil.rmtree(folder)
    print("\n        ".join(lines), flush=True)
    return not wrong


def enter_own_network() -> None:
    """Move this thread, and the processes that it starts, into a new network namespace."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot make a network namespace")
    run("ip", "link", "set", "lo", "up")


def main() -> int:
    """Run the seeds, and return 1 if any failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    told = "; ".join(f"{name}: {what}" for name, what in SCENARIOS.items())
    parser.add_argument("--scenario", choices=SCENARIOS, help=f"{told}  [default: the first three]")
    parser.add_argument("--seeds", type=int, default=10, help="how many  [default: 10]")
    parser.add_argument("--first", type=int, default=0, help="the first of them  [default: 0]")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--at-once", type=int, default=1, help="runs side by side; each needs a core  [default: 1]")
    parser.add_argument("--folder", type=Path, help="where runs that went wrong are kept  [default: a new one]")
    options = parser.parse_args()
    enter_network()
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[name]  # Ignore this machine's own setting.
    root = (options.folder or Path(tempfile.mkdtemp(prefix="consortium-"))).resolve()
    with closing(Preloaded()) as preloaded, ThreadPoolExecutor(options.at_once, initializer=enter_own_network) as pool:
        runs = [
            pool.submit(attempt, scenario, seed, options.rounds, root / f"{scenario}-{seed}", preloaded)
            for seed in range(options.first, options.first + options.seeds)
            for scenario in ([options.scenario] if options.scenario else NEEDED)
        ]
        passed = sum(run.result() for run in runs)
    print(f"{passed} passed, {len(runs) - passed} failed")
    return int(passed < len(runs))


if __name__ == "__main__":
    sys.exit(main())
