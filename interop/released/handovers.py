"""Leave the homes of a swarm that was moved, recovered or stranded.

test_released_handovers.py runs this with the code and the test helpers of release 0.5.0. The standard input has the scenario,
the directory for the homes and the founder's address, as JSON.
"""

import json
import shutil
import sys
import time
from pathlib import Path

from interop.support.counting_learner import CountingLearner
from swarmp2p.peer.hosting import founder_contact
from swarmp2p.peer.hosting.own_history import OwnHistory
from tests.peer.hosting.homes import Homes

MOVE = {"experiment": "production", "start_from": "default"}
DEVICES = ("north", "south")


def wait_until(condition):
    while not condition():
        time.sleep(0.1)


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


def stranded(homes):
    """The devices merge once more before they hear of the move."""
    founder, learners = start(homes, 2, members=3, rounds=None, grace=1, draft={"rounds": {"max_missed": 1}})
    homes.wait_for(2, "founder", *DEVICES)
    founder.close()
    ask = founder_contact.TicketClient.ask

    async def stay_silent(*arguments, **fields):
        raise founder_contact.PeerUnreachable("The founder does not answer yet.")

    founder_contact.TicketClient.ask = stay_silent
    homes.create(CountingLearner(1, limit=0), rounds=2, **MOVE)
    for learner in learners:
        learner.limit = 3
    homes.wait_for(3, *DEVICES)
    founder_contact.TicketClient.ask = ask
    wait_until((homes.folder / "founder/outdated.json").exists)


if __name__ == "__main__":
    scenario, folder, address = json.load(sys.stdin)
    with Homes(Path(folder)) as homes:
        homes.address = address
        globals()[scenario](homes)
