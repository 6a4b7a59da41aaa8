"""The examples with pretrained models, which come from huggingface.co by their names. In each, one member is killed."""

import functools
import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from shutil import rmtree

import pytest
import torch
from safetensors.torch import load_file

from examples.chat.data import ANSWERS, QUESTION_TEMPLATES, make_conversation
from examples.trainers.synthetic_data import generate_site_data

ROOT = Path(__file__).parents[3]
EXAMPLES = ["chat", "notes", "pictures"]
SITES = ["alice", "bob", "carol"]


@dataclass(frozen=True)
class Run:
    """What an example has printed, and where its members' checkpoints are."""

    said: str
    folder: Path

    def row(self, name: str) -> list[float]:
        """Return a row's results for local, swarm and central training."""
        return [float(value) for value in re.findall(rf"^ *{name}((?: +[\d.]+){{3}})$", self.said, re.M)[0].split()]


def python(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = ["env", f"PYTHONPATH={ROOT}", sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=1100, check=False)


def last_checkpoint(swarm: Path, site: str) -> Path:
    (checkpoint,) = (swarm / site).glob("checkpoint-*")
    return checkpoint


def weights(swarm: Path, site: str) -> dict[str, torch.Tensor]:
    (file,) = last_checkpoint(swarm, site).glob("*.safetensors")
    return load_file(file)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[str], Run]]:
    """Runs each example once."""
    folder = tmp_path_factory.mktemp("pretrained")

    @functools.cache
    def once(name: str) -> Run:
        done = python(folder, "-m", f"examples.{name}", "--kill", "bob", "--folder", name)
        print(done.stdout, done.stderr)
        assert done.returncode == 0
        assert (folder / f"{name}.png").stat().st_size > 0
        return Run(done.stdout, folder / name / "swarm")

    yield once
    rmtree(folder)  # gigabytes


def test_swarm_language_model_beats_the_local_model_at_each_site(run: Callable[[str], Run]) -> None:
    for site in SITES:
        alone, swarm, _ = run("chat").row(site)
        assert swarm < 0.8 * alone, site
    alone, swarm, central = run("chat").row("mean")
    assert swarm - central < (alone - central) / 2


@pytest.mark.parametrize("name", ["notes", "pictures"])
def test_swarm_classifier_beats_local_and_approaches_central_training(name: str, run: Callable[[str], Run]) -> None:
    alone, swarm, central = run(name).row("mean")
    assert swarm > alone + 0.05
    assert swarm > central - 0.1


@pytest.mark.parametrize("name", EXAMPLES)
def test_killed_member_resumes_from_its_checkpoint(name: str, run: Callable[[str], Run]) -> None:
    """The swarm waits for the member. Without the checkpoint, it would end with fewer steps than the others."""
    done = run(name)
    ((killed, steps),) = re.findall(r"^Killing bob at step (\d+) of (\d+) to simulate a crash$", done.said, re.M)
    (resumed,) = re.findall(r"^bob resumes from the checkpoint at step (\d+)$", done.said, re.M)
    assert 0 < int(resumed) < int(killed) < int(steps)
    for site in SITES:
        checkpoint = last_checkpoint(done.folder, site)
        assert json.loads((checkpoint / "trainer_state.json").read_text())["global_step"] == int(steps)
        assert {int(each["step"]) for each in torch.load(checkpoint / "optimizer.pt")["state"].values()} == {int(steps)}
        torch.testing.assert_close(weights(done.folder, site), weights(done.folder, "alice"), rtol=0, atol=0)


def test_final_model_is_bit_identical_with_and_without_a_kill(run: Callable[[str], Run], tmp_path: Path) -> None:
    """This shows that the optimizer state, the schedule and the batch order were all restored."""
    program = (
        "from pathlib import Path; from examples.pictures.task import MODEL, task; "
        "from examples.trainers.comparison import train_together; train_together(*task(MODEL), Path('swarm'))"
    )
    done = python(tmp_path, "-c", program)
    assert done.returncode == 0, done.stderr
    killed, undisturbed = weights(run("pictures").folder, "bob"), weights(tmp_path / "swarm", "bob")
    torch.testing.assert_close(killed, undisturbed, rtol=0, atol=0)


def test_synthetic_samples_are_unique() -> None:
    """At this size, independent draws would produce duplicates."""
    dealt = generate_site_data(
        list(QUESTION_TEMPLATES), list(ANSWERS), make_conversation, train_size=100, test_size=200, seed=0
    )
    assert [(len(own), len(held_out)) for own, held_out in dealt.values()] == [(100, 200)] * 3
    assert len({sample for parts in dealt.values() for part in parts for sample in part}) == 900


def test_error_names_a_model_folder_that_is_empty(tmp_path: Path) -> None:
    done = python(tmp_path, "-m", "examples.pictures", "--model", str(tmp_path))
    assert done.returncode == 2
    assert f"Cannot use the model {tmp_path} for this example" in done.stderr
    assert "Traceback" not in done.stderr
