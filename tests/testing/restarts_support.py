"""A fault-free protocol scenario to which tests add outages or slow members."""

from dataclasses import replace

from swarmp2p.core.config import Config
from swarmp2p.testing.protocol_sim import random_scenario
from swarmp2p.testing.protocol_sim.scenario import Outage, PeerScenario, Scenario


def quiet_plan(victim_outages: list[Outage], *, speculative: bool = False) -> Scenario:
    """Four honest peers, two slices, three rounds, no other faults."""
    plan = random_scenario(0)
    config: Config = replace(
        plan.config, initial_members=4, f=1, k_max=2, size=2**20, min_updates=2, frac_bps=10_000, max_rounds=3,
        patience=0, founders=tuple(peer.address for peer in plan.peers[:4]),
    )  # fmt: skip
    peers = [
        PeerScenario(address, train_time=1.0 + i / 10, speculative=speculative)
        for i, address in enumerate(config.founders)
    ]
    peers[0].outages = victim_outages
    return replace(
        plan, config=config, peers=peers, loss=0.0, duplicates=0.0, fetch_loss=0.0, block_time=0.05,
        transaction_loss=0.0, undialable=frozenset(), improvement_rate=1.0,
    )  # fmt: skip
