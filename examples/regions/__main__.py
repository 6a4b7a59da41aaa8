"""Nested swarms in which nine offices with one or two digits each learn all ten: `python -m examples.regions`.

Each of three regions is a swarm, and also a member of the swarm of all regions. The example runs real peers and a
chain, all on this machine. The north's speaker stops after the second outer round, and another office takes its place.
"""

import trio

from swarmp2p import NestedPeer
from swarmp2p.apps.demo.data import part_of, split
from swarmp2p.apps.demo.learner import DigitsLearner, first_weights
from swarmp2p.testing.local_swarms import LocalSwarms, local_swarms

REGIONS = {region: [f"{region}-{number}" for number in (1, 2, 3)] for region in ("north", "south", "west")}
OFFICES = [(region, office) for region, offices in REGIONS.items() for office in offices]
ROUNDS, INNER_ROUNDS, SYNC_INTERVAL, HIDDEN_UNITS = 10, 2, 2, 32
TRAIN_DATA, TEST_DATA = split(seed=0)


def make_learner(office_index: int) -> DigitsLearner:
    """Create the learner of one office, with its part of the training data."""
    return DigitsLearner(
        part_of(TRAIN_DATA, office_index, len(OFFICES)), TEST_DATA, HIDDEN_UNITS, seed=0, stream=office_index
    )


async def run_office(swarms: LocalSwarms, office_index: int, stopped: list[str]) -> None:
    """Run one office's peer until the outer swarm stops, or until it leaves as the north's first speaker."""
    (region, office), learner = OFFICES[office_index], make_learner(office_index)
    async with NestedPeer.open(learner=learner, weight=learner.weight, **swarms.options(region, office)) as peer:
        async for merged in peer.rounds():
            is_speaker = peer.speaker == peer.address
            if is_speaker and region == "north":
                print(f"{merged}; {office} represents the north region", flush=True)
                if merged.merged_rounds == 2 and not stopped:
                    print(f"{office} leaves the swarm", flush=True)
                    stopped.append(office)
                    return
        print(f"{office} finished with model {peer.head}: accuracy {learner.evaluate():.3f}", flush=True)


async def run_all_offices(swarms: LocalSwarms) -> None:
    """Run the peers of all offices concurrently."""
    stopped: list[str] = []
    async with trio.open_nursery() as nursery:
        for office_index in range(len(OFFICES)):
            nursery.start_soon(run_office, swarms, office_index, stopped)


def main() -> None:
    """Train each office alone for comparison, and then all offices in nested swarms."""
    alone = [make_learner(office_index) for office_index in range(len(OFFICES))]
    for learner in alone:
        learner.train(ROUNDS * INNER_ROUNDS * SYNC_INTERVAL)
    print(f"best office trained alone: accuracy {max(learner.evaluate() for learner in alone):.3f}", flush=True)
    initial_weights = first_weights(HIDDEN_UNITS, seed=0)
    with local_swarms(
        initial_weights,
        REGIONS,
        rounds=ROUNDS,
        inner_rounds=INNER_ROUNDS,
        sync_interval=SYNC_INTERVAL,
        metric="accuracy",
    ) as swarms:
        trio.run(run_all_offices, swarms)


if __name__ == "__main__":
    main()
