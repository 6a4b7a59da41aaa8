"""Enforcement of the shared data dictionary, and the warning about inconsistent data between members."""

import logging
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p import read_table
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular import data_dictionary
from swarmp2p.testing.memory_swarm import run_all
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

COLUMNS = 'fields = [{ name = "age", constraints = { maximum = 120 } }]\n'


class TargetLearner:
    """Trains its single weight to `aim`, and scores a model by its distance from `aim`."""

    def __init__(self, aim: float) -> None:
        self.aim, self.weights, self.judged = aim, {"w": np.zeros((1, 1), np.float32)}, 0

    def train(self, interval: int) -> None:
        self.weights = {"w": np.full((1, 1), self.aim, np.float32)}

    def evaluate(self) -> float:
        self.judged += 1
        return 1 - abs(self.aim - float(self.weights["w"][0, 0])) / 2

    def get_weights(self) -> dict[str, np.ndarray]:
        return self.weights

    def set_weights(self, weights: dict[str, np.ndarray]) -> None:
        self.weights = {"w": np.array(weights["w"])}


@pytest.fixture(autouse=True)
def _nothing_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_dictionary, "loaded_data_dictionary_paths", {})
    monkeypatch.setattr(
        "swarmp2p.tables.reader.loaded_data_dictionary_paths", data_dictionary.loaded_data_dictionary_paths
    )
    monkeypatch.setattr(
        "swarmp2p.control.terms.program_bundle.loaded_data_dictionary_paths",
        data_dictionary.loaded_data_dictionary_paths,
    )


def _write(folder: Path, text: str, age: int = 40) -> tuple[Path, Path]:
    folder.mkdir(exist_ok=True)
    (folder / "data.toml").write_bytes(text.encode())
    (folder / "patients.csv").write_text(f"age\n{age}\n")
    return folder / "patients.csv", folder / "data.toml"


async def test_peer_requires_data_loaded_with_the_agreed_dictionary(tmp_path: Path) -> None:
    _, agreed = _write(tmp_path / "founder", COLUMNS)
    learners = {name: TargetLearner(1.0) for name in "ab"}
    async with open_quick_swarm(
        learners["a"].get_weights(), "ab", rounds=1, folder=tmp_path, data_file=str(agreed)
    ) as swarm:

        async def why_not() -> str:
            with pytest.raises(ConfigError) as refused:
                async with swarm.peer("a", learners["a"]):
                    pass
            return str(refused.value)

        assert "data dictionary (data.toml), but this process has not done so" in await why_not()
        with pytest.raises(ConfigError, match="outside the allowed range"):
            read_table(*_write(tmp_path / "wrong", COLUMNS, age=400))
        assert "data dictionary (data.toml), but this process has not done so" in await why_not()
        read_table(*_write(tmp_path / "other", COLUMNS.replace("120", "130")))
        (tmp_path / "other" / "data.toml").write_text(COLUMNS)  # no table was loaded with this version
        assert "other/data.toml differs from the data dictionary" in await why_not()
        read_table(*_write(tmp_path / "mailed", COLUMNS.replace("\n", "\r\n")))
        with trio.fail_after(60):
            heads = await run_all(swarm, learners)
    assert heads["a"] == heads["b"]


@pytest.mark.parametrize(("aims", "told"), [((1.0, -1.0), 2), ((1.0, 0.8), 0)])
async def test_member_with_conflicting_data_is_warned_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, aims: tuple[float, float], told: int
) -> None:
    learners = {name: TargetLearner(aim) for name, aim in zip("ab", aims, strict=True)}
    async with open_quick_swarm(learners["a"].get_weights(), "ab", rounds=12, folder=tmp_path) as swarm:
        with caplog.at_level(logging.WARNING):
            await run_all(swarm, learners)
    said = [record.getMessage() for record in caplog.records if "differ in meaning" in record.getMessage()]
    assert len(said) == told
    assert all(
        "accuracy on this member's test data is 0.50, while the local model reached 1.00" in each for each in said
    )
