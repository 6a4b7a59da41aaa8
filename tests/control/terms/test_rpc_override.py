"""Each member can override the RPC URLs, and their credentials stay private."""

from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.draft import load_draft
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, parse_manifest, render
from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR
from swarmp2p.core.errors import ConfigError
from tests.control.terms.manifest_support import FOUNDER, MINIMAL

SECRET, PLAIN = "https://me:hunter2@node.example/v3/APIKEY123", "http://10.0.0.1:8545"
RELAY = f"/dns4/relay.example/tcp/443/p2p/{Key.from_seed('relay').peer_id}"


def founded(*urls: str) -> Manifest:
    founder = Key.from_seed("a")
    draft = parse_manifest(MINIMAL.replace(FOUNDER, f"0x{founder.address.hex()}"))
    made = replace(draft, rpc=urls).with_genesis(b"\x01" * 32, 10_000, b"\x02" * 32).with_contract(5, b"\x03" * 20)
    return manifest_with_founder_signatures(made, [agree(made, founder)])


def test_deployed_manifest_omits_urls_with_credentials(tmp_path: Path) -> None:
    manifest = founded(SECRET, PLAIN)
    text = render(manifest)
    assert f'rpc = ["{PLAIN}"]' in text
    for secret in ("hunter2", "APIKEY123", "node.example"):
        assert secret not in text + repr(manifest)
    (tmp_path / "swarm.toml").write_text(render(founded(SECRET)))
    assert load_manifest(tmp_path / "swarm.toml").rpc == ()


def test_draft_keeps_urls_with_credentials() -> None:
    draft = replace(parse_manifest(MINIMAL), rpc=(SECRET,))
    assert parse_manifest(render(draft)).rpc == (SECRET,)
    assert f"The environment variable {RPC_ENV_VAR} overrides this list" in render(draft)


def test_environment_variable_overrides_rpc_urls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "swarm.toml").write_text(render(founded(PLAIN)))
    (tmp_path / "draft.toml").write_text(MINIMAL)
    monkeypatch.setenv("SWARMP2P_RPC", f"{SECRET}  http://b {SECRET}")
    assert load_manifest(tmp_path / "swarm.toml").rpc == (SECRET, "http://b")
    assert load_draft(tmp_path / "draft.toml").rpc == (SECRET, "http://b")
    monkeypatch.setenv("SWARMP2P_RPC", f"{SECRET},http://b, http://c/x,y")
    assert load_manifest(tmp_path / "swarm.toml").rpc == (SECRET, "http://b", "http://c/x,y")
    monkeypatch.setenv("SWARMP2P_RPC", "")
    assert load_manifest(tmp_path / "swarm.toml").rpc == (PLAIN,)


def test_rpc_list_accepts_multiaddrs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "swarm.toml").write_text(render(founded(RELAY, PLAIN)))
    assert load_manifest(tmp_path / "swarm.toml").rpc == (RELAY, PLAIN)
    other = f"/ip6/2001:db8::1/tcp/4001/p2p/{Key.from_seed('other').peer_id}"
    monkeypatch.setenv("SWARMP2P_RPC", f"{other}, {RELAY},{PLAIN}")
    assert load_manifest(tmp_path / "swarm.toml").rpc == (other, RELAY, PLAIN)


@pytest.mark.parametrize("cut", [1, 20, len(RELAY.rpartition("/p2p/")[2]) + 5])
def test_multiaddr_without_a_valid_peer_id_is_rejected(cut: int) -> None:
    with pytest.raises(ConfigError, match=r"\[chain\] rpc has an invalid entry, which must .*16Uiu2"):
        parse_manifest(MINIMAL.replace("http://127.0.0.1:8545", RELAY[:-cut]))


def test_invalid_url_error_omits_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong = SECRET.replace("https", "ftp")
    with pytest.raises(
        ConfigError, match=r"\[chain\] rpc has an invalid entry, which must be an http:// or https:// URL"
    ) as of_the_file:
        parse_manifest(MINIMAL.replace("http://127.0.0.1:8545", wrong))
    (tmp_path / "draft.toml").write_text(MINIMAL)
    monkeypatch.setenv("SWARMP2P_RPC", wrong)
    with pytest.raises(ConfigError, match="SWARMP2P_RPC must be an http:// or https:// URL") as of_the_variable:
        load_draft(tmp_path / "draft.toml")
    assert "hunter2" not in f"{of_the_file.value} {of_the_variable.value}"
