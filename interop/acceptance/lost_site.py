"""Measures what the loss of one of five sites costs, with the NumPy template's settings and 2 s of training per round.

Each swarm first runs eleven rounds with all sites. Then a site is killed, and the others run eleven more.
"""

import argparse
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

from interop.support.cli_runner import edit
from interop.support.study_sites import Consortium
from interop.support.validator_sites import count_rounds

NAMES = ["north", "south", "east", "west", "center"]
WARM_UP = 3
ROUNDS = 11
MAX_SECONDS_TO_MERGE = 30
MAX_RATIO = 2


def add_training_time(site):
    script = site.folder / "program/train.py"
    edit(script, "import numpy", "import time\n\nimport numpy")
    edit(script, "callback.on_batch_end()", "time.sleep(0.1)\n        callback.on_batch_end()")


def time_rounds(consortium, folder):
    """Starting right after a merge, return the seconds of each of the next rounds."""
    first = count_rounds(folder) + 1
    times = [time.monotonic()]
    for number in range(first, first + ROUNDS):
        consortium.wait(lambda number=number: count_rounds(folder) >= number)
        times.append(time.monotonic())
    return [later - earlier for earlier, later in pairwise(times)]


def measure(chain, unplug):
    """Return the seconds of the rounds before and after the loss of the founder, or of a partner on its chain."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        consortium = Consortium(stack, folder, NAMES, NAMES, namespaces=True)
        founder, witness, *others = consortium.sites
        options = ["--validators"] if chain == "validators" else []
        founder.service = consortium.found(rounds=100, prepare=add_training_time, options=options)
        for site in (witness, *others):
            site.service = site.start("run", "--listen", site.address)
        consortium.wait(lambda: count_rounds(witness.folder) >= WARM_UP)
        before = time_rounds(consortium, witness.folder)
        lost = founder if chain == "validators" else others[-1]
        if unplug:
            lost.lose()
        else:
            lost.kill_service()
        return before, time_rounds(consortium, witness.folder)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--chain", nargs="+", choices=["validators", "embedded"], default=["validators", "embedded"])
    parser.add_argument("--unplug", action="store_true", help="cut the site's cable, so that no connection is closed")
    options = parser.parse_args()
    passed = True
    for chain in options.chain:
        before, after = measure(chain, options.unplug)
        ratio = sum(after) / sum(before)
        print(f"{chain}: {sum(before):.0f} s with all sites, {sum(after):.0f} s after the loss, ratio {ratio:.2f}")
        print("  rounds after the loss, in seconds:", *(f"{seconds:.1f}" for seconds in after), flush=True)
        # The round that was running may already have had the lost site's update.
        passed &= max(after) <= MAX_SECONDS_TO_MERGE and (chain != "validators" or ratio <= MAX_RATIO)
    if not passed:
        sys.exit(f"A round took over {MAX_SECONDS_TO_MERGE} s, or the ratio on validators exceeds {MAX_RATIO}.")


if __name__ == "__main__":
    main()
