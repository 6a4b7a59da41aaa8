"""The command `swarmp2p chain`."""

from pathlib import Path

import httpx
import pytest

from swarmp2p.cli.signing import to_externally_reachable_url
from swarmp2p.control.devchain.data_dirs import EMBEDDED_CHAIN_KIND, require_matching_chain_type
from swarmp2p.control.devchain.embedded.process import run_cli_server_subprocess
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.dataplane.network import addresses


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


@pytest.mark.parametrize(
    ("marker", "said"), [("network.json", "a Clique network"), ("cometbft", "evmd nodes"), ("genesis", "--sites")]
)
def test_the_directory_of_another_kind_of_chain_is_left_alone(tmp_path: Path, marker: str, said: str) -> None:
    (tmp_path / marker).touch()
    with pytest.raises(ConfigError, match=said):
        require_matching_chain_type(tmp_path, EMBEDDED_CHAIN_KIND)
