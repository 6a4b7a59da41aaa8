"""Option validation and messages of `swarmp2p demo`."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from click.testing import CliRunner

from swarmp2p.apps.demo.founding import peer_crash_instruction
from swarmp2p.apps.demo.options import SIMULATED_CRASH_ROUND, DemoOptions
from swarmp2p.cli import cli
from swarmp2p.common import extras
from swarmp2p.core.errors import ConfigError


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["--bogus", "1"], "--bogus"),
        (["--peers", "many"], "'many'"),
        (["--peers", "1"], "1 is not in the range"),
        (["--kill", "leader"], "--at"),
        (["--kill", "leader", "--at", "train"], "--kill peer --at train"),
        (["--kill", "peer", "--at", "claim"], "--kill leader"),
        (["--kill", "peer", "--at", "train", "--rounds", "3"], "--rounds"),
        (["--chain", "bitcoin"], "bitcoin"),
        (["--json", "nowhere/result.json"], "nowhere/result.json"),
    ],
)
def test_invalid_option_is_named_in_the_error(arguments: list[str], complaint: str) -> None:
    result = CliRunner().invoke(cli, ["demo", *arguments])
    assert result.exit_code == 2
    assert complaint in result.output


def test_demo_rejects_the_folder_of_an_earlier_run(tmp_path: Path) -> None:
    (tmp_path / "peer0").mkdir()
    result = CliRunner().invoke(cli, ["demo", "--folder", str(tmp_path)])
    assert result.exit_code == 2
    assert "contains an earlier demo run" in result.output


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "absent", "named"),
    [([], "sklearn", "swarmp2p[demo]"), (["--torch"], "torch", "swarmp2p[torch]")],
)
def test_missing_package_error_gives_the_install_command(
    options: list[str], absent: str, named: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(extras, "find_spec", lambda module: None if module == absent else find_spec(module))
    monkeypatch.setattr(extras.metadata, "version", lambda name: "2.3.2")  # As pip installs fastecdsa.
    result = CliRunner().invoke(cli, ["demo", *options])
    assert isinstance(result.exception, ConfigError)
    pip = f"{sys.executable} -m pip install"
    cpu_build = f"{pip} torch --index-url https://download.pytorch.org/whl/cpu"
    small = f" If you have no GPU, install the CPU build of PyTorch first: {cpu_build}" * (absent == "torch")
    assert (
        str(result.exception) == f"Required packages are not installed: {absent}.{small} Install with: {pip} '{named}'"
    )


@pytest.mark.parametrize("code", [0, 4])
def test_only_a_successful_demo_suggests_the_next_command(code: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def run(chosen: DemoOptions) -> int:
        return code

    monkeypatch.setattr("swarmp2p.apps.demo.run.run_demo", run)
    assert ("swarmp2p new FOLDER" in CliRunner().invoke(cli, ["demo"]).output) == (code == 0)


def test_exactly_one_peer_is_instructed_to_crash_during_training() -> None:
    options = DemoOptions(kill="peer", at="train")
    orders = [order for index in range(4) if (order := peer_crash_instruction(options, index))]
    assert orders == [{"who": "peer", "step": "train", "round": SIMULATED_CRASH_ROUND}]
    assert peer_crash_instruction(DemoOptions(), 0) is None


def test_masked_merges_take_two_rounds_and_members_train_in_the_first() -> None:
    assert DemoOptions(kill="peer", at="train", masked=True).kill_round == 2 * SIMULATED_CRASH_ROUND - 1
    assert DemoOptions(kill="leader", at="fetch", masked=True).kill_round == 2 * SIMULATED_CRASH_ROUND


@pytest.mark.integration
def test_digits_example_validates_the_demo_options() -> None:
    command = [sys.executable, "-m", "examples.digits", "--peers", "1"]
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert refused.returncode == 2
    assert "--peers" in refused.stderr
