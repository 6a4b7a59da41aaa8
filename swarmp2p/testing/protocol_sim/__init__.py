"""A seeded protocol simulator that runs the real `decide_peer_actions` in a simulated environment and checks invariants.

`run_simulation_for_seed(seed)` simulates one swarm, and `python -m swarmp2p.testing.protocol_sim` simulates thousands.
"""

from swarmp2p.testing.protocol_sim.scenario import Outcome, Scenario, make_scenario_with_member_count, random_scenario
from swarmp2p.testing.protocol_sim.world import (
    SwarmSimulation,
    Totals,
    run_simulation_for_seed,
    run_simulations_for_seeds,
)

__all__ = [
    "Outcome",
    "Scenario",
    "SwarmSimulation",
    "Totals",
    "make_scenario_with_member_count",
    "random_scenario",
    "run_simulation_for_seed",
    "run_simulations_for_seeds",
]
