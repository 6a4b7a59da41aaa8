"""Thirty seeded events at five sites. After each, `swarmp2p check` agrees with whether a transaction gets a block."""

import random
import time
from contextlib import ExitStack

import pytest

from interop.support.operated_swarm import OperatedSwarm, check_validator, gets_block
from interop.support.validator_sites import NAMES, assert_same_audited_model, count_rounds

pytestmark = pytest.mark.needs("validator", "sandbox")

SEED = 1
ROUNDS = 32
EVENTS = ["leave or join"] * 6 + ["outage"] * 9 + ["move_folder", "change_address", "restore"] * 5


def apply_event(swarm, event, number, rng):
    """Let an event happen while at most one validator is missing, and describe it."""
    off = [site for site in swarm.sites if not site.service]
    site = rng.choice(swarm.running)
    if event == "leave or join" and len(swarm.sites) == 4:
        swarm.join(name := f"site{number}")
        return f"join of {name}"
    if event == "leave or join":
        swarm.leave(site)
        swarm.remove_from_roster(site)
        return f"leave of {site.name}"
    if event == "outage":
        for other in off:
            swarm.run(other)
        swarm.settle()
        swarm.stop(site)
    else:
        site = off[0] if off else site
        getattr(swarm, event)(site)
    return f"{event} of {site.name}"


def test_training_finishes_and_check_tells_the_truth(tmp_path):
    rng = random.Random(SEED)
    with ExitStack() as stack:
        swarm = OperatedSwarm(stack, tmp_path, [*NAMES, "zenith"], ROUNDS)
        for number, event in enumerate(rng.sample(EVENTS, len(EVENTS)), 1):
            started_at = time.monotonic()
            swarm.permit_round()
            description = apply_event(swarm, event, number, rng)
            swarm.settle()
            passes, text = check_validator(witness := rng.choice(swarm.running))
            rounds = count_rounds(witness.folder)
            print(
                f"{number}. {description}, {time.monotonic() - started_at:.0f} s, {rounds} rounds: {text}", flush=True
            )
            assert (passes, gets_block(witness)) == (True, True), text
            assert ("survives no further loss" in text) == (swarm.running != swarm.sites)
        assert 0 < rounds < ROUNDS, "The events must happen during training."

        swarm.stop(*swarm.running[3:])
        witness = swarm.running[0]
        missing = [site for site in swarm.sites if not site.service]
        assert not gets_block(witness)
        passes, text = check_validator(witness)
        print(f"Beyond the tolerance: {text}", flush=True)
        assert not passes
        assert f"cannot reach those of {' and '.join(sorted(site.name for site in missing))}" in text
        assert all("no block has followed" in witness(command, code=1) for command in ("check", "health", "status"))

        swarm.speed_up()
        for site in missing:
            swarm.run(site)
        swarm.wait(lambda: all("Saved the best model" in site.service.said for site in swarm.sites))
        assert_same_audited_model(swarm.sites, ROUNDS)
