"""A training with restarts, more rounds, moves and recoveries gives the same result as one without."""

import logging
import os
import random

import pytest
import trio

from swarmp2p.common import retries
from tests.combinations.interruptions import FOUNDER, draw_sequence, open_sites

pytestmark = pytest.mark.integration

SAMPLE_SIZE = 12
ALL_SEQUENCES = 300
TRUE_WARNINGS = ("On this member's validation data", "No member has sent the newest model")
"""The sites disagree on the best model, and the last merge before a loss of the founder may reach no other member."""
WARNINGS_WITHOUT_FOUNDER = ("The founder's chain is off", "This swarm has already finished")
"""A member that starts while the founder is off says so at once."""
_uninterrupted = {}


def select_sequences():
    """Return the sequences whose seeds the environment variable INTERRUPTIONS lists, or else the sample for CI."""
    seeds = []
    for word in os.environ.get("INTERRUPTIONS", "sample").split():
        seeds += {"sample": range(SAMPLE_SIZE), "all": range(ALL_SEQUENCES)}.get(word) or [int(word)]
    return [*map(draw_sequence, seeds)]


async def train_without_interruption(training, rounds, tmp_path_factory):
    if (training, rounds) not in _uninterrupted:
        async with open_sites(training, tmp_path_factory.mktemp("whole"), 0, has_own_chain=False) as operators:
            await operators.begin(rounds)
            _uninterrupted[training, rounds] = await operators.finish()
    return _uninterrupted[training, rounds]


@pytest.mark.parametrize("sequence", select_sequences(), ids=str)
async def test_interruptions_change_nothing(virtual_time, few_threads, tmp_path_factory, monkeypatch, caplog, sequence):
    monkeypatch.setattr(os, "fsync", lambda handle: None)
    monkeypatch.setattr(retries, "_rng", random.Random(sequence.seed))
    monkeypatch.setattr(trio._core._run, "_r", random.Random(sequence.seed))
    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
    folder = tmp_path_factory.mktemp("parts")
    async with open_sites(sequence.training, folder, sequence.seed, has_own_chain=sequence.has_own_chain) as operators:

        def is_undue(record):
            is_at_start = record.getMessage().startswith(WARNINGS_WITHOUT_FOUNDER)
            return not (is_at_start and FOUNDER not in operators.peers)

        monkeypatch.setattr(caplog.handler, "filters", [is_undue])
        await operators.begin(3)
        for event in sequence.events:
            await operators.wait_for_random_step()
            await getattr(operators, event)()
        facts = await operators.finish()
    warnings = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]

    rounds = facts[FOUNDER]["rounds"]
    expected = await train_without_interruption(sequence.training, rounds, tmp_path_factory)
    for name in facts:  # Members add their updates in the order of their enrollment, which changes the last bits.
        assert facts[name] == pytest.approx(expected[name], rel=1e-9), name
    assert operators.models_by_round.keys() <= {*range(1, rounds + 1)}
    assert all(len(models) == 1 for models in operators.models_by_round.values())
    assert not [text for text in warnings if not text.startswith(TRUE_WARNINGS)]
