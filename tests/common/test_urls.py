"""Detection and redaction of secrets in URLs."""

import pytest

from swarmp2p.common.urls import redact_secrets, redact_url, url_contains_secret

SECRETS = {
    "http://me:hunter2@127.0.0.1:8545": "http://127.0.0.1:8545",
    "https://token@node.example": "https://node.example",
    "https://mainnet.infura.io/v3/0123456789abcdef0123456789abcdef": "https://mainnet.infura.io",
    "https://eth-mainnet.g.alchemy.com/v2/_gHhOgCqAFaa8f35R1PeHmpHx1E-zVcN": "https://eth-mainnet.g.alchemy.com",
    "https://rpc.ankr.com/eth/9bd0e8f1a2": "https://rpc.ankr.com",
    "http://127.0.0.1:9/v3/APIKEY123": "http://127.0.0.1:9",
    "https://lb.drpc.org/ogrpc?network=ethereum&dkey=AbCd": "https://lb.drpc.org",
    "https://0123456789abcdef0123456789abcdef.eth.rpc.example:443/": "https://….eth.rpc.example:443",
    "http://me:pass/word@node.example/rpc": "http://…",
    "http://[::1": "http://[::1",
}
PUBLIC = [
    "http://127.0.0.1:8545",
    "http://[::1]:8545/",
    "https://node.example/rpc",
    "https://node.example/v1/eth-mainnet/11155111",
    "https://api.avax.network/ext/bc/C/rpc",
    "https://ethereum-sepolia-rpc.publicnode.com",
    "http://ip-10-0-0-17.eu-central-1.compute.internal:8545",
]


@pytest.mark.parametrize("url", SECRETS)
def test_secrets_in_urls_are_detected_and_redacted(url: str) -> None:
    assert url_contains_secret(url)
    assert redact_url(url) == SECRETS[url]


@pytest.mark.parametrize("url", PUBLIC)
def test_public_urls_contain_no_secret(url: str) -> None:
    assert not url_contains_secret(url)
    assert url.startswith(redact_url(url))


def test_member_multiaddr_contains_no_secret() -> None:
    owner = "p2p/16Uiu2HAmRiFKzk7g2KsLeWgtqSY9foMMUzWKikc3ZTneFoXE6gVm"
    for address, where in {
        f"/dns4/relay.example/tcp/443/{owner}": "relay.example:443",
        f"/ip6/2001:db8::1/tcp/4001/{owner}": "[2001:db8::1]:4001",
    }.items():
        assert not url_contains_secret(address)
        assert redact_url(address) == where


def test_secrets_echoed_by_a_server_are_redacted() -> None:
    url = "https://me:p%40ssword@a.example/v3/APIKEY123?dkey=AbCdEf"
    said = "POST /v3/APIKEY123?dkey=AbCdEf of me: no project APIKEY123 for p@ssword or AbCdEf"
    assert redact_secrets(said, url) == "POST /v3/…?… of me: no project … for … or …"
