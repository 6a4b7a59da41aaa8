"""Entries of the roster, and the union of two copies (docs/reference/protocol/network.md, "The roster")."""

import json
from hashlib import sha256
from typing import Any

from swarmp2p.common.identity import Key, keccak256
from tests.vectors.encoding import canonical_json

FOUNDER = Key.from_seed("founder")
CONTRACT = "03" * 20
DOMAIN = b"swarmp2p roster 1\0"
START = 1_800_000_000
DAY = 86_400


def _key(name: str) -> str:
    return Key.from_seed(name).address.hex()


def _ticket(name: str) -> str:
    secret = sha256(name.encode()).digest()[:16]
    return sha256(secret).hexdigest()


def _admission(name: str, holder: str, time: int) -> dict[str, Any]:
    return {
        "kind": "admission",
        "name": name,
        "key": _key(holder),
        "ticket": _ticket(name),
        "seat": name == "south",
        "max_weight": 1_000_000,
        "duration": 365 * DAY,
        "is_renewable": True,
        "time": time,
        "expires": time + 365 * DAY,
    }


def _relay_pass(token: bytes) -> str:
    host = b"relay.example"
    return _key("relay") + (FOUNDER.address + token + bytes([len(host)]) + host + (443).to_bytes(2)).hex()


def _order(ballot: int) -> dict[str, Any]:
    return {
        "kind": "order",
        "id": 1,
        "contract": CONTRACT,
        "action": "rollback",
        "arg": 4,
        "round": 6,
        "ballot": ballot,
    }


def _earlier_model(digest: str, number: int, round_: int) -> str:
    members = [[_key("south"), "trains", 300, number, number, float(number)]]
    fields = {"digest": digest, "number": number, "round": round_, "merges": number, "uncounted": 0, "members": members}
    return json.dumps(fields, separators=(",", ":"))


FACTS: dict[str, dict[str, Any]] = {
    "admission": _admission("south", "south", START),
    "admission with a name outside ASCII": _admission("Zürich 🏔", "zurich", START + 1),
    "later admission of another key with the same ticket": _admission("south", "impostor", START + 2),
    "renewal": {"kind": "renewal", "key": _key("south"), "expires": START + 500 * DAY},
    "later renewal": {"kind": "renewal", "key": _key("south"), "expires": START + 700 * DAY},
    "automatic renewal": {"kind": "automatic-renewal", "contract": CONTRACT},
    "helping founder": {"kind": "helping-founder", "contract": CONTRACT},
    "revocation of a key": {"kind": "revocation", "name": "east", "key": _key("east"), "ticket": ""},
    "revocation of a ticket": {"kind": "revocation", "name": "Zürich 🏔", "key": "", "ticket": _ticket("Zürich 🏔")},
    "withdrawal": {"kind": "withdrawal", "ticket": _ticket("south")},
    "order": _order(ballot=0),
    "order for a later ballot": _order(ballot=1),
    "completion": {"kind": "completion", "subject": "1", "took_effect": True},
    "relays": {"kind": "relays", "id": START, "passes": _relay_pass(b"\2" * 16), "retiring": _relay_pass(b"\1" * 16)},
    "private updates": {"kind": "private-updates", "contract": CONTRACT, "key": _key("south"), "count": 12},
    "round limit": {"kind": "round-limit", "id": 2, "contract": CONTRACT, "rounds": 12, "round": 6},
    "move": {
        "kind": "move",
        "id": 3,
        "previous": CONTRACT,
        "contract": "04" * 20,
        "name": "default",
        "terms": "05" * 32,
        "is_ordered": True,
    },
    "origin": {
        "kind": "origin",
        "contract": "04" * 20,
        "source": CONTRACT,
        "merges": 6,
        "start_from": "",
        "earlier_merges": 6,
        "earlier_rounds": 7,
        "ancestors": f"{'06' * 32} {'07' * 32}",
    },
    "handover": {
        "kind": "handover",
        "contract": "04" * 20,
        "merges": 6,
        "initial": _earlier_model("08" * 32, number=6, round_=7),
        "best": _earlier_model("09" * 32, number=2, round_=2),
        "needs_vote": True,
        "has_strict_votes": False,
    },
    "pause": {"kind": "pause", "id": 4, "contract": CONTRACT, "until": START + 600},
    "end of a pause": {"kind": "pause", "id": 5, "contract": CONTRACT, "until": 0},
    "stated settings": {
        "kind": "stated-settings",
        "contract": CONTRACT,
        "by_user": '{"members.initial":3,"members.colluders":2}',
        "by_adapter": '{"metric.name":"loss"}',
    },
    "seat": {"kind": "seat", "key": _key("east"), "is_taken": False},
    "release": {
        "kind": "release",
        "id": 6,
        "name": "v1.0",
        "contract": CONTRACT,
        "digest": "ab" * 32,
        "size": 1024,
        "rule": "weighted_mean/1",
        "contract_round": 4,
        "round": 4,
        "training_round": 4,
        "is_public": True,
    },
    "restoration": {
        "kind": "restoration",
        "id": 7,
        "contract": CONTRACT,
        "action": "return",
        "arg": 100,
        "round": 9,
        "ballot": 1,
        "digest": "ab" * 32,
        "contract_round": 4,
        "training_round": 4,
        "release": "v1.0",
    },
    "good model": {
        "kind": "good-model",
        "id": 8,
        "contract": CONTRACT,
        "key": _key("south"),
        "digest": "cd" * 32,
        "contract_round": 6,
        "training_round": 6,
    },
    "growth": {"kind": "growth", "contract": CONTRACT, "needs_training": False},
    "deletion": {"kind": "deletion", "id": 9, "name": "first", "contracts": f"{'d1' * 20} {'d2' * 20}"},
    "deletion receipt": {"kind": "deletion-receipt", "id": 9, "key": _key("south")},
    "weight limit": {"kind": "weight-limit", "id": 10, "key": _key("south"), "max_weight": 500},
    "unknown kind": {"kind": "from-a-later-release", "values": [1, {"b": None, "a": "x"}]},
}

COFOUNDER = Key.from_seed("south")
COFOUNDER_DOMAIN = b"swarmp2p roster cofounder 1\0" + FOUNDER.address
COFOUNDER_FACTS: dict[str, dict[str, Any]] = {
    "a second signature on a decision": FACTS["revocation of a key"],
    "invitation": {
        "kind": "invitation-signature",
        "founder": _key("south"),
        "contract": CONTRACT,
        "key": _key("east"),
        "term": 0,
        "max_weight": 1_000_000,
        "expires": START + 365 * DAY,
        "signature": "0b" * 65,
    },
}

UNIONS: list[tuple[str, list[str], list[str], list[str]]] = [
    ("nothing", [], [], []),
    ("one entry", ["admission"], [], []),
    ("a later renewal replaces an earlier one", ["admission", "renewal", "later renewal"], ["renewal"], []),
    ("an order for a later ballot replaces an earlier one", ["order for a later ballot", "order"], ["order"], []),
    ("a later pause replaces an earlier one", ["end of a pause", "pause"], ["pause"], []),
    ("a withdrawal revokes nobody", ["admission", "withdrawal"], [], []),
    (
        "the second key with one ticket is revoked",
        ["later admission of another key with the same ticket", "admission"],
        [],
        ["impostor"],
    ),
    (
        "a ticket's revocation covers the key that used it",
        ["admission with a name outside ASCII", "revocation of a ticket"],
        [],
        ["zurich"],
    ),
    ("everything", [*FACTS], ["renewal", "order", "pause"], ["impostor", "zurich", "east"]),
]
"""A name, the facts that a member has received, those of them that it drops, and the holders of the revoked keys."""


def _entry(fact: dict[str, Any], signer: Key = FOUNDER, domain: bytes = DOMAIN) -> dict[str, Any]:
    return {"fact": fact, "signature": signer.sign(keccak256(domain + canonical_json(fact).encode())).hex()}


def _id(fact: dict[str, Any]) -> str:
    return sha256(canonical_json(fact).encode()).hexdigest()[:16]


def _describe_entry(name: str, fact: dict[str, Any]) -> dict[str, Any]:
    form = canonical_json(fact)
    signed_hash = keccak256(DOMAIN + form.encode())
    return {"name": name, "entry": _entry(fact), "canonical": form, "signed_hash": signed_hash.hex(), "id": _id(fact)}


def _describe_cofounders_entry(name: str, fact: dict[str, Any]) -> dict[str, Any]:
    entry = _entry(fact, COFOUNDER, COFOUNDER_DOMAIN) | {"cofounder": COFOUNDER.address.hex()}
    subject = sha256(canonical_json(fact).encode()).digest()
    return {"name": name, "entry": entry, "id": sha256(subject + COFOUNDER.address).hexdigest()[:16]}


def _union(name: str, received: list[str], dropped: list[str], revoked: list[str]) -> dict[str, Any]:
    ids = sorted(_id(FACTS[fact]) for fact in received if fact not in dropped)
    return {
        "name": name,
        "received": [_id(FACTS[fact]) for fact in received],
        "ids": ids,
        "digest": sha256("".join(ids).encode("ascii")).hexdigest(),
        "revoked": sorted(map(_key, revoked)),
    }


def _refused_entries() -> dict[str, Any]:
    fact = FACTS["renewal"]
    signature = _entry(fact)["signature"]
    return {
        "signed by another key": _entry(fact, signer=Key.from_seed("impostor")),
        "signed without the prefix": _entry(fact, domain=b""),
        "a co-founder without the founder's address": _entry(fact, COFOUNDER) | {"cofounder": COFOUNDER.address.hex()},
        "changed after signing": {"fact": FACTS["later renewal"], "signature": signature},
        "a signature with 0x": {"fact": fact, "signature": f"0x{signature}"},
        "a signature in uppercase": {"fact": fact, "signature": signature.upper()},
        "a release whose digest is a path": _entry(FACTS["release"] | {"digest": "../key"}),
        "no kind": _entry({"key": fact["key"], "expires": fact["expires"]}),
        "a missing key": _entry({"kind": "renewal", "key": fact["key"]}),
        "a time as text": _entry(fact | {"expires": str(START)}),
        "an address with 0x": _entry(fact | {"key": f"0x{fact['key']}"}),
    }


def vectors() -> dict[str, Any]:
    return {
        "about": "Signed entries of a founder's roster, and what a member keeps of them "
        "(docs/reference/protocol/network.md, The roster).",
        "founder": FOUNDER.address.hex(),
        "founder_secret": FOUNDER.secret.hex(),
        "entries": [_describe_entry(name, fact) for name, fact in FACTS.items()],
        "cofounder_secret": COFOUNDER.secret.hex(),
        "cofounder_entries": [_describe_cofounders_entry(name, fact) for name, fact in COFOUNDER_FACTS.items()],
        "unions": [_union(*union) for union in UNIONS],
        "refused": _refused_entries(),
    }
