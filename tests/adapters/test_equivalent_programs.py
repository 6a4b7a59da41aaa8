"""Programs that are equivalent outside a swarm are equivalent inside one, or get a message that names the difference.

Each is compared with the same federated averaging in plain PyTorch, so any two of them also agree with each other.
"""

import numpy as np
import pytest

from swarmp2p.common.ports import free_ports
from swarmp2p.testing.local_swarm import local_swarm
from tests.adapters.processes import in_processes

TOLERANCE = 1e-5
LEARNER = "TorchLearner"
LOOP = "SwarmCallback"
TRAINER = "SwarmTrainerCallback"
LIGHTNING = "SwarmLightningCallback"
ALL = LEARNER, LOOP, TRAINER, LIGHTNING
COUNT_ROWS = LEARNER, TRAINER, LIGHTNING
"""`SwarmCallback` never sees the loader, and therefore requires `weight`."""
COUNT_BATCHES = LEARNER, LOOP
COUNT_STEPS = TRAINER, LIGHTNING

PROGRAMS = {
    # Name: the changes to the plain program, the adapters to which they apply, and those that CI runs.
    "plain": ({}, ALL, ()),
    "subset sampler": ({"rows": "subset sampler"}, COUNT_ROWS, (LIGHTNING,)),
    "weighted sampler": ({"rows": "weighted sampler"}, COUNT_ROWS, (TRAINER,)),
    "batch sampler": ({"rows": "batch sampler"}, COUNT_ROWS, ()),
    "own sampler": ({"rows": "own sampler"}, COUNT_ROWS, ()),
    "accumulation by the trainer": ({"accumulates": 4}, COUNT_STEPS, ()),
    "accumulation by the program": ({"accumulates": 4}, COUNT_BATCHES, (LOOP,)),
    "compile": ({"wrapper": "compile"}, ALL, ()),
    "accelerate": ({"wrapper": "accelerate", "rows": "subset sampler"}, COUNT_BATCHES, (LEARNER,)),
    "ddp": ({"wrapper": "ddp"}, COUNT_BATCHES, ()),
    "opacus": ({"wrapper": "opacus"}, COUNT_BATCHES, ()),
    "personal head": ({"has_personal_head": True}, ALL, ()),
    "restart": ({"interrupted_at": 50}, ALL, ()),
    "personal head and restart": ({"has_personal_head": True, "interrupted_at": 50}, ALL, (LOOP,)),
    "personal head and a start after the end": ({"has_personal_head": True, "runs_again": True}, ALL, ()),
    "personal head under a wrapper": ({"has_personal_head": True, "wrapper": "opacus"}, COUNT_BATCHES, ()),
}


def run(adapter, changes, folder, rpc):
    arguments = adapter, changes, folder, rpc
    return in_processes("tests.adapters.equivalent_programs", "compare_with_plain_training", arguments)[0]


@pytest.mark.parametrize(
    ("adapter", "changes"),
    [
        pytest.param(adapter, changes, id=f"{adapter}, {name}", marks=() if adapter in sample else pytest.mark.long)
        for name, (changes, adapters, sample) in PROGRAMS.items()
        for adapter in adapters
    ],
)
def test_a_program_gives_the_result_of_plain_federated_averaging(adapter, changes, tmp_path, chain_url):
    error, warnings = run(adapter, changes, tmp_path, chain_url)
    assert error < TOLERANCE
    assert not [warning for warning in warnings if "weight=" in warning]


@pytest.mark.long
@pytest.mark.parametrize("parallelism", ["ddp", "fsdp"])
def test_every_rank_gets_the_personal_head_back(parallelism, tmp_path, chain_url):
    first = {"body.weight": np.full((8, 4), 0.1, np.float32), "body.bias": np.zeros(8, np.float32)}
    (port,) = free_ports(1)
    with local_swarm(
        first, ["south"], rounds=2, sync_interval=3, folder=tmp_path, rpc=chain_url, metric="accuracy"
    ) as swarm:
        ranks = ((parallelism, swarm, rank, port) for rank in (0, 1))
        assert in_processes("tests.adapters.equivalent_programs", "restart_on_two_ranks", *ranks) == [0, 0]
