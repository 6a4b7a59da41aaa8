"""Tickets (docs/reference/protocol/joining.md), and the strings and passes of standalone relays (network.md)."""

import hmac
from collections.abc import Sequence
from hashlib import sha256
from typing import Any

from swarmp2p.common.identity import Key
from tests.vectors.encoding import base32

Endpoints = Sequence[tuple[str, int]]

INVITER = Key.from_seed("inviter")
SECRET = bytes(range(16))
LAST_DAY = 21000
CONSORTIUM = sha256(b"consortium").digest()
ONE_ENDPOINT = [("192.0.2.7", 4001)]
THREE_ENDPOINTS = [("swarm.example.org", 443), ("2001:db8::7", 65535), ("192.0.2.7", 4001)]


def _encode_endpoints(endpoints: Endpoints) -> bytes:
    return b"".join(bytes([len(host)]) + host.encode() + port.to_bytes(2, "big") for host, port in endpoints)


def _list_endpoints(endpoints: Endpoints) -> list[dict[str, Any]]:
    return [{"host": host, "port": port} for host, port in endpoints]


def _with_checksum(prefix: str, body: bytes) -> str:
    return base32(body + sha256(prefix.encode() + body).digest()[:4])


def _ticket_text(folder: str, body: bytes) -> str:
    return f"{folder}-{_with_checksum(folder, body)}"


def _relay_text(body: bytes) -> str:
    return "relay-" + _with_checksum("relay-", body)


def _header(version: int, inviter: bytes = INVITER.public) -> bytes:
    return bytes([version]) + SECRET + inviter + LAST_DAY.to_bytes(2, "big")


def _encode_passes(passes: Sequence[bytes]) -> bytes:
    return bytes([len(passes)]) + b"".join(len(data).to_bytes(2, "big") + data for data in passes)


def _relay(name: str, endpoints: Endpoints) -> dict[str, Any]:
    address = Key.from_seed(name).address
    secret = sha256(name.encode()).digest()[:16]
    token = hmac.digest(secret, b"swarmp2p relay pass" + INVITER.address, "sha256")[:16]
    return {
        "address": address.hex(),
        "secret": secret.hex(),
        "endpoints": _list_endpoints(endpoints),
        "text": _relay_text(b"\x01" + address + secret + _encode_endpoints(endpoints)),
        "founder": INVITER.address.hex(),
        "token": token.hex(),
        "pass": (address + INVITER.address + token + _encode_endpoints(endpoints)).hex(),
    }


def _ticket(name: str, folder: str, version: int, endpoints: Endpoints, passes: Sequence[bytes] = ()) -> dict[str, Any]:
    consortium = CONSORTIUM if version == 129 else b""
    body = _header(version + 64 if passes else version) + consortium
    if passes:
        body += _encode_passes(passes)
    return {
        "name": name,
        "text": _ticket_text(folder, body + _encode_endpoints(endpoints)),
        "folder": folder,
        "version": version,
        "secret": SECRET.hex(),
        "inviter": INVITER.public.hex(),
        "inviter_address": INVITER.address.hex(),
        "last_day": LAST_DAY,
        "consortium": consortium.hex() or None,
        "passes": [data.hex() for data in passes],
        "endpoints": _list_endpoints(endpoints),
    }


def _proof(holder: Key) -> dict[str, str]:
    proof = hmac.digest(SECRET, b"swarmp2p ticket" + holder.address, "sha256")
    return {"secret": SECRET.hex(), "holder": holder.address.hex(), "proof": proof.hex()}


def _refused_tickets(relay_pass: bytes) -> dict[str, str]:
    endpoint = _encode_endpoints(ONE_ENDPOINT)
    valid = _ticket_text("swarm", _header(1) + endpoint)
    bodies = {
        "version 2": _header(2) + endpoint,
        "version 132 with relays": _header(132 + 64) + _encode_passes([relay_pass]) + endpoint,
        "a public key that is not on the curve": _header(1, b"\x02" + bytes(32)) + endpoint,
        "no endpoint and no relay": _header(1),
        "a consortium's ID, but no endpoint and no relay": _header(129) + CONSORTIUM,
        "a consortium's ID that is cut off": _header(129) + CONSORTIUM[:20],
        "an empty host": _header(1) + _encode_endpoints([("", 4001)]),
        "a slash in the host": _header(1) + _encode_endpoints([("example.org/x", 4001)]),
        "a port that is cut off": _header(1) + endpoint[:-1],
        "zero relays": _header(1 + 64) + _encode_passes([]) + endpoint,
        "five relays": _header(1 + 64) + _encode_passes([relay_pass] * 5) + endpoint,
        "fewer passes than relays": _header(1 + 64) + b"\x02" + _encode_passes([relay_pass])[1:],
        "a pass without an endpoint": _header(1 + 64) + _encode_passes([relay_pass[:56]]) + endpoint,
    }
    return {
        "nothing": "",
        "no folder name": valid.removeprefix("swarm-"),
        "another folder name than the checksum covers": valid.replace("swarm-", "other-"),
        "a folder name of 25 characters": _ticket_text("a" * 25, _header(1) + endpoint),
        "two dashes in a row in the folder name": _ticket_text("a--b", _header(1) + endpoint),
        "a mistyped character": valid[:20] + ("b" if valid[20] == "a" else "a") + valid[21:],
        "the end cut off": valid[:-8],
        **{name: _ticket_text("swarm", body) for name, body in bodies.items()},
    }


def _refused_relays(relay: dict[str, Any]) -> dict[str, str]:
    fields = bytes.fromhex(relay["address"] + relay["secret"])
    return {
        "the end cut off": relay["text"][:-8],
        "version 2": _relay_text(b"\x02" + fields + _encode_endpoints(ONE_ENDPOINT)),
        "no endpoint": _relay_text(b"\x01" + fields),
    }


def vectors() -> dict[str, Any]:
    relays = [_relay("first relay", [("relay.example.org", 443)]), _relay("second relay", THREE_ENDPOINTS)]
    passes = [bytes.fromhex(relay["pass"]) for relay in relays]
    tickets = []
    for kind, version in (("swarm", 1), ("consortium", 129), ("device", 130)):
        tickets += [
            _ticket(kind, "swarm", version, ONE_ENDPOINT),
            _ticket(f"{kind} with three endpoints", "heart-study-2", version, THREE_ENDPOINTS),
            _ticket(f"{kind} with a relay", "swarm", version, ONE_ENDPOINT, passes[:1]),
            _ticket(f"{kind} with two relays and no endpoint", "a" * 24, version, [], passes),
        ]
    return {
        "about": "Tickets and their proofs (docs/reference/protocol/joining.md), and the strings and passes of "
        "standalone relays (docs/reference/protocol/network.md).",
        "tickets": tickets,
        "proofs": [_proof(Key.from_seed(name)) for name in ("south", "east")],
        "relays": relays,
        "refused_tickets": _refused_tickets(passes[0]),
        "refused_relays": _refused_relays(relays[0]),
    }
