"""The comparison with Flower and NVIDIA FLARE accepts only the mean of all updates, and divides by the right baseline."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from benchmarks.speed.compare.deployments.apps.workload import COUNTER, NOISE_SCALE, Workload
from benchmarks.speed.compare.deployments.measurements import QUANTIZED_TOLERANCE, TOLERANCES, Rounds
from benchmarks.speed.compare.deployments.report import round_time_ratios

Aggregation = Callable[[int, list[np.ndarray]], np.ndarray]
"""A function of the round's index and the members' updates of one tensor."""


def train(directory: Path, aggregate: Aggregation) -> Workload:
    workload = Workload(str(directory), members=4, mib=0.1, rounds=3)
    workload.prepare()
    model = workload.initial_model()
    for number in range(workload.rounds):
        updates = [replace(workload, member=member).train(model) for member in range(workload.members)]
        model = {name: aggregate(number, [update[name] for update in updates]) for name in model}
    assert round(float(model[COUNTER][0])) == workload.rounds
    for member in range(workload.members):
        np.savez(directory / f"final{member}.npz", **model)
    return workload


def test_accepts_the_mean_of_all_updates(tmp_path: Path) -> None:
    workload = train(tmp_path, lambda _, updates: np.mean(updates, axis=0))
    assert workload.verify(TOLERANCES["float32"]) < 1e-6


def test_accepts_rounding_only_from_a_quantizing_codec(tmp_path: Path) -> None:
    step = np.float32(NOISE_SCALE / 2)
    workload = train(tmp_path, lambda _, updates: np.rint(np.mean(updates, axis=0) / step) * step)
    assert 0.1 < workload.verify(QUANTIZED_TOLERANCE) < 0.2
    with pytest.raises(ValueError, match="steps per round from the mean"):
        workload.verify(TOLERANCES["float32"])


def test_finds_one_missing_update_within_the_tolerance_of_quantization(tmp_path: Path) -> None:
    workload = train(tmp_path, lambda number, updates: np.mean(updates[:-1] if number == 1 else updates, axis=0))
    with pytest.raises(ValueError, match="member 3 in round 2 has the wrong weight"):
        workload.verify(QUANTIZED_TOLERANCE)


def test_a_round_ends_when_the_last_member_first_holds_its_model(tmp_path: Path) -> None:
    workload = Workload(str(tmp_path), members=2, mib=0.1, rounds=3)
    (tmp_path / "arrivals").write_text("[0, 1, 5.0]\n[1, 1, 7.0]\n[0, 1, 9.0]\n[0, 2, 11.0]\n[1, 2, 1")
    assert (workload.completed_at(1), workload.completed_at(2)) == (7.0, None)


def test_compares_float32_with_float32_and_int4_with_the_fastest_setting() -> None:
    seconds = {
        ("swarmp2p", "float32"): 10, ("swarmp2p", "int4"): 2,
        ("NVFlare", "float32"): 40, ("NVFlare", "float16"): 16, ("NVFlare", "adaquant"): 20,
    }  # fmt: skip
    results = [Rounds(system, codec, [time, time, 99], 0, 0, 0, 0) for (system, codec), time in seconds.items()]
    assert round_time_ratios(results) == {
        "swarmp2p float32 / NVFlare float32": 0.25,
        "swarmp2p int4 / NVFlare float16": 0.125,
    }
