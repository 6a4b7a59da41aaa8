"""Keras on TensorFlow, JAX and PyTorch: the adapter's tests on each, and one swarm of all three."""

import os
import re
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from interop.acceptance.frameworks.support import OTHERS, ROOT
from interop.acceptance.frameworks.task import INTERVAL, ROUNDS, ByHand, initial_model
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_swarm import run_all
from tests.harness.clocks import run_trio
from tests.quick_swarm import open_quick_swarm
from tests.reader.blocks import blocks_of
from tests.reader.following import reader_in

PYTHONS = {"torch": Path(sys.executable), "tensorflow": OTHERS, "jax": OTHERS}
"""The interpreter for each backend."""
SETTINGS: Mapping[str, Any] = {"rounds": ROUNDS, "sync_interval": INTERVAL, "grace": 300}
"""The long grace period lets every member finish its interval, however long its first batch takes to compile."""


def start(backend: str, *arguments: str) -> subprocess.Popen[str]:
    environment = {
        "KERAS_BACKEND": backend,
        "PYTHONPATH": str(ROOT),
        "CUDA_VISIBLE_DEVICES": "",
        "TF_CPP_MIN_LOG_LEVEL": "3",
    }
    return subprocess.Popen(
        [PYTHONS[backend], *arguments], cwd=ROOT, env=os.environ | environment, stdout=subprocess.PIPE, text=True
    )


@pytest.mark.parametrize("backend", ["tensorflow", "jax"])
def test_keras_adapter_tests_pass_on_every_backend(backend: str) -> None:
    files = [f"tests/adapters/test_{name}.py" for name in ("keras", "keras_learner", "conformance", "users_mistakes")]
    tests = start(backend, "-m", "pytest", "-q", *files, "-k", "keras")
    said, _ = tests.communicate()
    assert tests.returncode == 0, said
    assert " passed" in said
    print(said)


def test_the_guides_script_trains_in_three_processes(tmp_path: Path) -> None:
    """The script gets the guide's patch, and each process uses a different backend."""
    blocks = list(blocks_of(ROOT / "docs/guides/training/keras.md"))
    (commands,) = (block for block in blocks if "TICKET=" in block.body)
    body = commands.body
    for backend, python in PYTHONS.items():
        body = body.replace(" python train.py", f" KERAS_BACKEND={backend} {python} train.py > {backend}.txt", 1)
    with reader_in(tmp_path) as reader:
        reader.follow(
            [*(block for block in blocks if block.file), replace(commands, body=f"patch < member.diff\n{body}")]
        )
    said = [(tmp_path / f"{backend}.txt").read_text() for backend in PYTHONS]
    print(*said)
    known = [int(re.fullmatch(r"\d knows (\d+)% of all digits\n", each)[1]) for each in said]  # type: ignore[index]
    assert min(known) > 70  # Training alone reaches at most 40%.
    assert max(known) - min(known) <= 1


def test_swarm_of_three_backends_matches_the_numpy_reference(tmp_path: Path) -> None:
    with local_swarm(initial_model(), list(PYTHONS), folder=tmp_path / "swarm", metric="accuracy", **SETTINGS) as swarm:
        members = [
            start(name, "-m", "interop.acceptance.frameworks.keras_member", str(swarm.folder), name) for name in PYTHONS
        ]
        said = [member.communicate()[0] for member in members]
    print(*said)
    assert [member.returncode for member in members] == [0, 0, 0]
    ended = [dict(np.load(swarm.folder / f"{name}.npz")) for name in PYTHONS]

    learners = {name: ByHand(name) for name in PYTHONS}

    async def by_hand() -> None:
        async with open_quick_swarm(initial_model(), list(PYTHONS), folder=tmp_path / "numpy", **SETTINGS) as numpys:
            await run_all(numpys, learners)

    run_trio(by_hand)
    for name, value in learners["torch"].get_weights().items():
        for each in ended:
            np.testing.assert_array_equal(each[name], ended[0][name])
        print(name, "differs by", np.abs(ended[0][name] - value).max())
        np.testing.assert_allclose(ended[0][name], value, rtol=1e-5, atol=1e-6)
    assert np.abs(initial_model()["000.dense.kernel"] - ended[0]["000.dense.kernel"]).max() > 0.05
