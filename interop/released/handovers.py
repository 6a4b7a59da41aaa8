"""Leave the homes of a swarm that was moved, recovered, stranded or divided.

test_released_handovers.py runs this with the code and the test helpers of release 0.5.0. The standard input has the scenario,
the directory for the homes and the founder's address, as JSON.
"""

import json
import shutil
import sys
import time
from pathlib import Path
from unittest import mock

from interop.support.counting_learner import CountingLearner
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.peer.hosting import following, founder_contact
from swarmp2p.peer.hosting.own_history import OwnHistory
from tests.peer.hosting.homes import Homes

MOVE = {"experiment": "production", "start_from": "default"}
DEVICES = ("north", "south")


def wait_until(condition):
    while not condition():
        time.sleep(0.1)


def answer_only(is_answered):
    """Let a device's inquiries reach the founder only while `is_answered` accepts its name."""

    async def ask(home, *arguments, **options):
        if not is_answered(home.path.name):
            raise PeerUnreachable("The founder does not answer yet.")
        return await founder_contact.ask_for_standing(home, *arguments, **options)

    following.ask_for_standing = ask


def start(homes, limit, **options):
    founder = homes.create(CountingLearner(1, limit=limit), **options)
    learners = [CountingLearner(2, limit=limit) for _ in DEVICES]
    for name, learner in zip(DEVICES, learners, strict=True):
        homes.join(name, learner, founder.ticket(name))
    return founder, learners


def moved(homes):
    """A trial of one member becomes a swarm of three."""
    trial = homes.create(CountingLearner(1, limit=2), members=1, rounds=2)
    trial.run()
    trial.close()
    start(homes, 3, members=3, rounds=3, **MOVE)
    homes.wait_for(3, "founder", *DEVICES)


def recovered(homes):
    homes.create(CountingLearner(1, limit=0), members=3, rounds=5).close()
    shutil.copytree(homes.folder / "founder", homes.folder / "backup")
    founder, learners = start(homes, 2)
    homes.wait_for(2, "founder", *DEVICES)
    terms = founder._peer.context.manifest
    wait_until(lambda: OwnHistory(homes.folder / "north", terms)._recorded.round == 2)
    founder.close()
    shutil.rmtree(homes.folder / "founder")
    shutil.copytree(homes.folder / "backup", homes.folder / "founder")
    homes.create(own := CountingLearner(1, limit=0), recover=True)
    homes.wait_for(2, "founder")
    for learner in (own, *learners):
        learner.limit = 3
    homes.wait_for(3, "founder", *DEVICES)


def merge_after_move(homes):
    """Let the devices merge once more before they hear of the move, and wait until south's record has that round."""
    founder, learners = start(homes, 2, members=3, rounds=None, grace=1, draft={"rounds": {"max_missed": 1}})
    homes.wait_for(2, "founder", *DEVICES)
    terms = founder._peer.context.manifest
    answer_only(lambda name: False)
    founder.close()
    homes.create(CountingLearner(1, limit=0), rounds=2, **MOVE)
    for learner in learners:
        learner.limit = 3
    homes.wait_for(3, *DEVICES)
    wait_until(lambda: OwnHistory(homes.folder / "south", terms)._recorded.round == 3)


def report_lost_round(homes):
    answer_only(lambda name: name == "south")
    wait_until((homes.folder / "founder/outdated.json").exists)


def stranded(homes):
    """The founder learns of the third round first, so that no device follows the move."""
    merge_after_move(homes)
    report_lost_round(homes)


def divided(homes):
    """North asks while its record lags behind its model. It cannot prove the third round, and follows the move alone."""
    merge_after_move(homes)
    with mock.patch.object(OwnHistory, "_read_end_of_record"):
        answer_only(lambda name: name == "north")
        homes.wait_for(2, "north")
    report_lost_round(homes)


if __name__ == "__main__":
    scenario, folder, address = json.load(sys.stdin)
    with Homes(Path(folder)) as homes:
        homes.address = address
        globals()[scenario](homes)
