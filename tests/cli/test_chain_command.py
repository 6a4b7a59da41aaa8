"""`swarmp2p chain` on a machine without geth and evmd."""

from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

from swarmp2p.cli import cli
from swarmp2p.cli.signing import to_externally_reachable_url
from swarmp2p.control.devchain.embedded.process import run_cli_server_subprocess
from swarmp2p.control.devchain.legacy import cometbft, geth
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.dataplane.network import addresses


@pytest.fixture(autouse=True)
def _no_programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(geth, "_GETH_PATH_IN_REPO", str(tmp_path / "geth"))
    monkeypatch.setattr(cometbft, "_EVMD_PATH_IN_REPO", str(tmp_path / "evmd"))


@pytest.mark.parametrize(("flag", "program"), [("--validators", "geth"), ("--cometbft", "evmd")])
def test_missing_executable_error_explains_the_installation(flag: str, program: str, tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["chain", flag, "4", "--home", str(tmp_path / "chain")])
    assert isinstance(result.exception, ConfigError)
    assert str(result.exception).startswith(f"Could not find the {program} executable. Put {program} ")
    assert f"by running tools/{program} in a swarmp2p source checkout" in str(result.exception)
    assert not (tmp_path / "chain").exists()


@pytest.mark.parametrize(
    ("option", "said"),
    [
        (("--validators", "4"), "select different kinds of blockchain"),
        (("--fund", "0x" + "11" * 20), "gas is free"),
        (("--allow-host", "chain"), "Connect to those nodes by IP address"),
    ],
)
def test_cometbft_rejects_incompatible_options(option: tuple[str, str], said: str, tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["chain", "--cometbft", "4", "--home", str(tmp_path / "chain"), *option])
    assert result.exit_code == 2
    assert said in result.output


@pytest.mark.parametrize("option", [("--fund", "0x" + "11" * 20), ("--rpc-nodes", "1")])
def test_network_options_require_validators(option: tuple[str, str], tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["chain", "--home", str(tmp_path / "chain"), *option])
    assert result.exit_code == 2
    assert "--fund requires --validators, and --rpc-nodes requires --validators" in result.output


@pytest.mark.integration
def test_chain_accepts_only_allowed_host_headers(tmp_path: Path) -> None:
    question = {"jsonrpc": "2.0", "id": 1, "method": "eth_chainId", "params": []}
    place = "--port", "0", "--home", str(tmp_path / "chain"), "--allow-host", "chain"
    failed = ChainUnreachable("It did not start.", "")
    with (
        run_cli_server_subprocess("chain", *place, startup_error=failed) as url,
        httpx.Client(base_url=url, trust_env=False) as client,
    ):
        for host, status in {"chain:8545": 200, "evil.example": 403}.items():
            assert client.post("", json=question, headers={"Host": host}).status_code == status, host


def test_wildcard_url_is_converted_to_an_external_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        addresses, "_non_loopback_ip_addresses", lambda family: ["192.0.2.7"] if family == "ip4" else []
    )
    assert to_externally_reachable_url("http://0.0.0.0:8545") == "http://192.0.2.7:8545"
    assert to_externally_reachable_url("http://[::1]:8545") == "http://[::1]:8545"
    assert to_externally_reachable_url("http://localhost:8545") == "http://localhost:8545"


def test_fund_option_rejects_an_invalid_address(tmp_path: Path) -> None:
    result = CliRunner().invoke(cli, ["chain", "--validators", "4", "--home", str(tmp_path), "--fund", "0x12"])
    assert result.exit_code == 2
    assert "40 hexadecimal digits" in result.output
