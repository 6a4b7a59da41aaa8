"""Large-swarm messaging over libp2p and TLS, with the size threshold lowered so that six peers use it."""

from pathlib import Path

import pytest

from swarmp2p.core.config import PeerSettings
from swarmp2p.core.model_slices import members_aggregating_from_the_start
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.memory_swarm_support import FOUR_CHUNKS, SEED, check_agreed, learners, start
from tests.peer.round.bandwidth_receipts_support import receipts_of
from tests.quick_swarm import open_quick_swarm

NAMES = [f"member {number}" for number in range(6)]
ROUNDS = 2
PATIENT = PeerSettings(leader_timeout=60.0, fetch_timeout=60.0, linger=20.0)


@pytest.fixture(autouse=True)
def low_full_mesh_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.core.swarm_size.MAX_PEERS_FOR_FULL_MESH", 2)
    monkeypatch.setattr("swarmp2p.core.swarm_size.MAX_FULLY_CONNECTED_MEMBERS", 3)


def test_initial_aggregators_are_listed_without_duplicates() -> None:
    assert members_aggregating_from_the_start([5, 4, 3, 2, 1, 0], 2, 2) == [5, 2, 4, 1]
    assert members_aggregating_from_the_start([1, 0], 2, 2) == [1, 0]


@pytest.mark.integration
async def test_all_updates_are_merged_and_receipts_reach_only_their_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("swarmp2p.peer.round.bandwidth_receipts.POST_ROUND_RECEIPT_SIGNING_DELAY", 0.0)
    terms = {"k_max": 2, "f": 1, "grace": 600, "merge_timeout": 600, "collect_timeout": 600}
    async with open_quick_swarm(
        start(FOUR_CHUNKS),
        NAMES,
        rounds=ROUNDS,
        folder=tmp_path,
        seed=SEED,
        settings=PATIENT,
        real_layers=True,
        **terms,
    ) as swarm:
        heads = await run_all(swarm, learners(FOUR_CHUNKS, NAMES))
        check_agreed(swarm, heads, len(NAMES))
        assert [swarm.chain.model.results[number + 1].included.bit_count() for number in range(ROUNDS)] == [6] * ROUNDS
        for name, key in swarm.keys.items():
            held = receipts_of(swarm, tmp_path, name)
            assert all(key.address in (each.client, each.body.server) for each in held)
            assert any(each.body.server == key.address for each in held)
