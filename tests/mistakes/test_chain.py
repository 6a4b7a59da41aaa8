"""Errors for a wrong RPC node, key or invitation, and for insufficient funds."""

import json
import logging
import pwd
import signal
import socket
from typing import NoReturn

import pytest

from swarmp2p.control.terms.invitation import Invitation
from tests.mistakes.place import Place, check

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (
            "SWARMP2P_RPC=http://127.0.0.1:1 status swarm.toml",
            "all attempts to connect to 127.0.0.1:1 failed). Check that",
        ),
        (
            "SWARMP2P_RPC={servers}/page status swarm.toml",
            "the server returned a web page instead of a JSON-RPC response (HTTP 200)). Check that the",
        ),
        (
            "SWARMP2P_RPC={tls} status swarm.toml",
            "the server uses HTTP, not HTTPS). Check that the node is running and that its URL",
        ),
        (
            "SWARMP2P_RPC=127.0.0.1:8545 status swarm.toml",
            "SWARMP2P_RPC must be an http:// or https:// URL, or the multiaddr of",
        ),
        (
            "SWARMP2P_RPC={servers}/other fund swarm.toml 5 --home alice",
            "the node serves chain ID 77, but the swarm uses chain ID",
        ),
        (
            "SWARMP2P_RPC={servers}/anew join swarm.toml --home carol --invitation carol.json",
            "use the same --home as before, because a new chain has no contracts.",
        ),
        (
            "fund swarm.toml 99999999 --home alice",
            "holds less than the required 99999999 base units of the token {token}. Transfer more",
        ),
        (
            "transfer swarm.toml {alice} 500 --home bob",
            "but the transfer needs 500 (0.0000000000000005 MNY). Run `swarmp2p rewards",
        ),
        (
            "claim swarm.toml --home bob",
            "The account {bob} has no rewards to claim. Run `swarmp2p rewards` to see the payouts of each round.",
        ),
        (
            "withdraw swarm.toml --home bob",
            "stake of {bob} while that account is a member of the swarm. Run `swarmp2p leave` first.",
        ),
        (
            "transfer swarm.toml {bob} 5 --home alice --max-gas-price 0",
            "the configured limit of 0 gwei. Wait for the price to drop",
        ),
        (
            "join swarm.toml --home carol --invitation bob.json",
            "is for the account {bob}, but your key belongs to {carol}. Use the key of the invited",
        ),
        (
            "join swarm.toml --home bob --invitation bob.json",
            "has already been used, and {bob} is already a member. Start this member's peer to take part, or ask",
        ),
        (
            "join solo.toml --home carol --invitation carol.json",
            "on chain 31415). Use the swarm.toml that came with the invitation.",
        ),
        (
            "join swarm.toml --home crol --invitation carol.json",
            "key file crol/key does not exist. Specify the peer's home directory with --home",
        ),
        ("leave swarm.toml --home carol", "NotAMember({carol}). Run `swarmp2p status` to list the current members."),
        (
            "vote stop swarm.toml --home carol",
            "{carol} is not a member of this swarm, so its signature would not count.",
        ),
        (
            "vote expel swarm.toml {nobody} --slash --home bob",
            "Cannot slash the stake of {nobody}, because that account was never a member of this swarm. Run "
            "`swarmp2p status`",
        ),
        (
            "vote list swarm.toml --home bobb",
            "The home directory bobb does not exist. Pass --home with the home directory of a peer.",
        ),
        (
            "invite swarm.toml {nobody} --max-weight 5 --home carol",
            "{carol} cannot invite anyone, because it is neither a founder nor a member of this",
        ),
        (
            "found solo-draft.toml --home bob --out new.toml",
            "{bob} is not a founder of the swarm 'solo'. Add the address to",
        ),
        (
            "key new --home alice",
            "The key file alice/key already exists. Keep using the existing key, or choose another home directory.",
        ),
        (
            "key new --home genesis.safetensors/new",
            "Not a directory. Choose a writable home directory with --home",
        ),
    ],
)
def test_rpc_key_and_membership_mistakes_are_explained(place: Place, line: str, said: str) -> None:
    place.refuses(line, said)


def test_expired_invitation_is_rejected(place: Place) -> None:
    body = json.loads((place.folder / "carol.json").read_text())
    body["invite"]["deadline"] = 1
    old = place.folder / "old.json"
    Invitation.from_json(json.dumps(body)).save(old)
    place.refuses(
        "join swarm.toml --home carol --invitation old.json", "invitation has expired. Ask the person who invited you"
    )
    old.unlink()


@pytest.mark.parametrize(
    "line", ["key new", "found new.toml --template", "run swarm.toml mistaken:Right", "leave swarm.toml"]
)
def test_missing_user_home_directory_suggests_the_home_option(
    place: Place, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    """This happens in a container that runs under a numeric UID."""

    def unknown(_: object) -> NoReturn:
        raise KeyError("getpwuid(): uid not found")

    monkeypatch.delenv("HOME")
    monkeypatch.setattr(pwd, "getpwuid", unknown)
    place.refuses(line, "--home")


def test_unreachable_chain_is_reported_and_retried_until_ctrl_c(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []

    class InterruptingHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            said.append(record.getMessage())
            signal.raise_signal(signal.SIGINT)

    listener = InterruptingHandler(logging.WARNING)
    logging.getLogger("swarmp2p.control.chain.outages").addHandler(listener)
    before = place.state()
    try:
        code, _, shown = place.call(
            "SWARMP2P_RPC=http://127.0.0.1:1 run solo.toml mistaken:Right --home alice {listen}"
        )
    finally:
        logging.getLogger("swarmp2p.control.chain.outages").removeHandler(listener)
    assert (code, shown.strip()) == (130, "Interrupted.")
    check(
        said[0].removesuffix(" (retrying)"),
        "Cannot reach any blockchain node",
        "Check that the node is running and that its URL",
    )
    assert place.state() == before


def test_exit_codes_distinguish_permanent_from_temporary_failures(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    """systemd uses them to decide whether to restart the node."""
    run = "run solo.toml mistaken:Right --home {home} {{listen}}"
    assert place.call(run.format(home="carol"))[0] == 1, "who is no member stays so"
    with socket.create_server(("127.0.0.1", int(place.words["port"]))):
        code, _, shown = place.call(run.format(home="alice"))
    assert (code, shown.startswith("Error: ")) == (75, True)

    async def fail(*_: object, **__: object) -> NoReturn:
        raise RuntimeError("a fault")

    monkeypatch.setattr("swarmp2p.cli.run.open_peer_and_train_until_stopped", fail)
    code, _, shown = place.call(run.format(home="alice"))
    assert (code, shown.splitlines()[-1]) == (75, "RuntimeError: a fault")
