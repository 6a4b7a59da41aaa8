"""The fixture that plays and judges a case."""

import gc
import logging
import os
import random
import shutil
from functools import cache

import pytest
import trio

from swarmp2p.common import retries
from swarmp2p.ml.privacy.secure_rng import SecureRng
from tests.peer.conftest import few_threads, virtual_time  # noqa: F401 (fixtures)


@pytest.fixture(scope="package")
def shortcuts():
    """Save the time for the disk, for repeated privacy accounting, and for searching all modules for optimizers."""
    from swarmp2p.adapters import torch_dp  # noqa: F401 (imported before the objects are frozen)
    from swarmp2p.ml.privacy import epsilon

    gc.freeze()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "unfreeze", lambda: None)
        patch.setattr(os, "fsync", lambda handle: None)
        for name in ("_epsilon_after_extra_steps", "_composed_accountant"):
            patch.setattr(epsilon, name, cache(getattr(epsilon, name)))
        yield


@pytest.fixture
def play(shortcuts, few_threads, tmp_path_factory, monkeypatch, caplog):  # noqa: F811
    from tests.combinations import verdict  # Merely collecting the tests must not import PyTorch.
    from tests.combinations.scenario import Scenario
    from tests.combinations.swarm import open_swarm

    monkeypatch.setattr("swarmp2p.peer.votes.proposals.PROPOSAL_DIRECTORY_POLL_INTERVAL", 2)

    async def play(case):
        noise = random.Random(case.seed)
        monkeypatch.setattr("swarmp2p.adapters.torch_dp.SecureRng", lambda: SecureRng(noise.randbytes(32)))
        monkeypatch.setattr(retries, "_rng", random.Random(case.seed))
        monkeypatch.setattr(trio._core._run, "_r", random.Random(case.seed))
        monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        caplog.clear()
        folder = tmp_path_factory.mktemp("case")
        async with open_swarm(case, folder) as swarm:
            play.learners = swarm.learners
            scenario = Scenario(swarm)
            await scenario.play()
            verdict.check_budgets(swarm)
            await verdict.check_models(swarm, scenario.reference)
            verdict.check_contributions(swarm, scenario.reference)
        verdict.check_warnings(case, [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING])
        shutil.rmtree(folder)

    return play
