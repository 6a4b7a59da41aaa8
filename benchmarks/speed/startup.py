"""Compares the CPU time of commands, and of a new swarm until its first merge, with that of an earlier release.

Both versions run in turns in this environment, with cached bytecode. Each figure is the minimum of the runs, because
other load only adds to it.

The peers' CPU time counts from just before they import swarmp2p, and includes the whole of their chain's. Use nine runs
or more, because fewer are unreliable.

Most of a peer's time goes into importing py-libp2p, eth-abi and httpx. The command line defers some of these imports and
tunes the garbage collector. swarmp2p does neither in an app, because both affect the whole process, and would save only
about a tenth of the time.
"""

import argparse
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.revisions import ROOT, checkout

BASELINE = "a5528a94"
"""The commit of release 0.3.0."""
MEMBER = Path(__file__).with_name("startup_member.py")
FIRST_MERGE = "create to first merge"
COMMANDS = {
    "health": ["health", "north/swarm.toml", "--home", "north", "--ignore-chain"],
    "status": ["status", "north/swarm.toml", "--home", "north"],
    "rounds": ["rounds", "north/swarm.toml", "--home", "north"],
}
GOALS = {"health": 0.25, FIRST_MERGE: 0.7}


def measure(code: Path) -> Iterator[tuple[str, float]]:
    """Start three members with the package in `code`, and yield the CPU seconds of their start and of each command."""
    environment = os.environ | {"PYTHONPATH": str(code), "PYTHONDONTWRITEBYTECODE": "", "OMP_NUM_THREADS": "1"}
    with TemporaryDirectory() as folder, ExitStack() as stack:

        def start(*arguments: str | Path) -> subprocess.Popen[str]:
            command = [sys.executable, "-P", *arguments]
            pipe = subprocess.PIPE
            return stack.enter_context(
                subprocess.Popen(command, cwd=folder, env=environment, stdin=pipe, stdout=pipe, text=True)
            )

        founder = start(MEMBER, "north")
        stack.callback(founder.kill)
        members = [founder]
        for name, ticket in zip(("south", "east"), _read_words(founder), strict=True):
            members.append(start(MEMBER, name, ticket))
            stack.callback(members[-1].kill)
        *peers, chain = (float(word) for member in reversed(members) for word in _read_words(member))
        yield FIRST_MERGE, sum(peers) + chain
        yield "  of which the three peers", sum(peers)
        yield "  of which the chain", chain

        for name, arguments in COMMANDS.items():
            process = start("-m", "swarmp2p", *arguments)
            _, status, usage = os.wait4(process.pid, 0)
            if status:
                raise SystemExit(f"`swarmp2p {name}` failed with the code in {code}.")
            yield name, usage.ru_utime + usage.ru_stime


def _read_words(member: subprocess.Popen[str]) -> list[str]:
    assert member.stdout is not None
    if words := member.stdout.readline().split():
        return words
    raise SystemExit("A member has failed. See its error output above.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--baseline", default=BASELINE, metavar="REVISION", help="0.3.0 or a later commit")
    arguments = parser.parse_args()
    with checkout(arguments.baseline) as baseline:
        for extension in ROOT.glob("swarmp2p/**/*.so"):
            shutil.copy(extension, baseline / extension.relative_to(ROOT))
        seconds: dict[Path, defaultdict[str, list[float]]] = {baseline: defaultdict(list), ROOT: defaultdict(list)}
        for _ in range(1 + arguments.runs):  # The first run writes the bytecode.
            for code, times in seconds.items():
                for name, value in measure(code):
                    times[name].append(value)
    print(f"{'CPU seconds':<28}{arguments.baseline:>10}{'now':>8}{'ratio':>8}{'goal':>8}")
    for name in seconds[ROOT]:
        before = min(seconds[baseline][name][1:])
        now = min(seconds[ROOT][name][1:])
        print(f"{name:<28}{before:>10.2f}{now:>8.2f}{now / before:>8.2f}{GOALS.get(name, ''):>8}")


if __name__ == "__main__":
    main()
