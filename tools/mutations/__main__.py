"""Change the rules and guards one operator at a time, in a copy of the checkout, and list what the quick tests miss."""

import argparse
import random
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from importlib.util import cache_from_source
from itertools import groupby
from pathlib import Path

from tools.mutations.mutants import Mutant, list_mutants
from tools.mutations.trials import LOG_FILE, WALL_CLOCK_LIMIT, preload, run_tests

ROOT = Path(__file__).resolve().parents[2]
VERDICTS = {"failed": "caught", "endless": "caught as an endless loop", "passed": "survived", "undecided": "undecided"}


def copy_checkout(copy: Path) -> None:
    """Copy the files that Git does not ignore, with their uncommitted changes, and the compiled extensions."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    for path in [*map(ROOT.joinpath, names), *ROOT.glob("swarmp2p/**/*.so")]:
        if path.is_file():
            target = copy / path.relative_to(ROOT)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)


def write_module(path: Path, source: str) -> None:
    compile(source, path, "exec")  # A syntax error would be this tool's fault, and must not count as caught.
    path.write_text(source)
    # Python would reuse the bytecode of another mutant that has the same size and was written in the same second.
    Path(cache_from_source(str(path))).unlink(missing_ok=True)


def try_mutants(copy: Path, patterns: Sequence[str], mutants: Sequence[Mutant]) -> Counter[str]:
    """Check that a subject's tests pass, run them on each mutant, and count the outcomes."""
    # A pattern without a match stays as it is, so that pytest reports it.
    files = [str(path) for pattern in patterns for path in sorted(copy.glob(pattern)) or [copy / pattern]]
    baseline = run_tests(copy, files, cpu_limit=WALL_CLOCK_LIMIT)
    if baseline.outcome != "passed":
        sys.exit(f"{(copy / LOG_FILE).read_text()}\nThe tests of {mutants[0].path} do not pass without a mutation.")
    preload(baseline.dependencies)

    outcomes: Counter[str] = Counter()
    for mutant in mutants:
        path = copy / mutant.path
        original = path.read_text()
        mutated = mutant.apply(original)
        write_module(path, mutated)
        outcome = run_tests(copy, files, cpu_limit=5 + 3 * baseline.cpu_seconds).outcome
        write_module(path, original)
        outcomes[outcome] += 1
        if outcome != "failed":
            print(f"{mutant.path}:{mutant.line}: {VERDICTS[outcome]}")
            print(f"  - {original.splitlines()[mutant.line - 1].strip()}")
            print(f"  + {mutated.splitlines()[mutant.line - 1].strip()}", flush=True)
    return outcomes


def main() -> int:
    parser = argparse.ArgumentParser(prog="make accept-mutations", description=__doc__)
    parser.add_argument("paths", nargs="*", default=["swarmp2p/"], help="the modules or directories to mutate")
    parser.add_argument("--sample", type=int, metavar="N", help="try only a uniform random sample of N mutants")
    parser.add_argument("--seed", type=int, default=0, help="the sample's seed (default: 0)")
    parser.add_argument("--min-caught", type=float, default=85, metavar="PERCENT", help="the pass mark (default: 85)")
    options = parser.parse_args()
    if options.sample is not None and options.sample < 1:
        parser.error("--sample must be at least 1.")

    outcomes: Counter[str] = Counter()
    with tempfile.TemporaryDirectory(prefix="swarmp2p-mutations-") as directory:
        copy = Path(directory).resolve()
        copy_checkout(copy)
        mutants = list(list_mutants(copy, tuple(options.paths)))
        for path in options.paths:
            if not any(mutant.path.startswith(path) for mutant in mutants):
                parser.error(f"{path} has no mutants. Name a module as tools/mutations/scope.toml does.")
        size = min(options.sample or len(mutants), len(mutants))
        sample = [mutants[index] for index in sorted(random.Random(options.seed).sample(range(len(mutants)), size))]
        print(f"Trying {size} of {len(mutants)} mutants, with the seed {options.seed}.", flush=True)
        for patterns, group in groupby(sample, key=lambda mutant: mutant.tests):
            outcomes += try_mutants(copy, patterns, list(group))

    caught = outcomes["failed"] + outcomes["endless"]
    print(f"Caught {caught} of {size} mutants. Survived: {outcomes['passed']}. Undecided: {outcomes['undecided']}.")
    return 0 if 100 * caught >= options.min_caught * size and not outcomes["undecided"] else 1


if __name__ == "__main__":
    sys.exit(main())
