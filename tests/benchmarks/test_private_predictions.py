"""The private inference benchmark, with members as separate processes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.long
def test_private_predictions_match_plaintext_for_every_model_kind() -> None:
    command = [sys.executable, "-m", "benchmarks.speed.private_predictions", "--repeats", "1", "--json"]
    ran = subprocess.run(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=True)
    errors = {found["kind"]: found["error"] for found in map(json.loads, ran.stdout.splitlines())}
    assert list(errors) == ["linear", "logistic", "network", "markov"]
    assert max(errors.values()) < 1e-4
