"""Manifests, their digests, and the founders' approvals (docs/reference/protocol/joining.md, "Manifest digest")."""

import base64
import tomllib
from hashlib import sha256
from typing import Any

import tomlkit

from swarmp2p.common.identity import Key, keccak256
from tests.vectors.encoding import base32, canonical_json

FOUNDERS = [Key.from_seed(f"founder {number}") for number in range(3)]
RAW_CID_PREFIX = bytes.fromhex("01551220")

FROM_CREATE = f"""\
needs_swarmp2p_0_3 = true
name = "swarm"
purpose = "Training one model together."

[chain]
rpc = ["http://127.0.0.1:8545"]
id = 31415
contract = "0x029c717efd537955594039d81e37c589e7fd6f31"
transaction = "0xd7907ce4106d6232da2268396654030c2b71bd42442c2504c6fd08db9b9f5429"
contracts = 3

[model]
genesis = "bafkreicwu6tt7sdv7lqvsy5kptn2safxil35ed3v56wl45o7tnzrzmb3iq"
size = 80
schema = "0x9e8cf593787a36d2cde060c3fc5aa9ffb66fd23e3cb189e13fb029bb708ff899"

[members]
founders = ["0x{FOUNDERS[0].address.hex()}"]
invite_signatures = 1
initial = 3
colluders = 1

[rounds]
sync_interval = 20
leaders = 16
min_updates = 2
fraction = 0.5
max_missed = 3
max_rounds = 100
patience = 0

[timing]
interval = 1.0
collect_timeout = 600
grace = 60
offline_grace = 8
merge_timeout = 600
abandon_after = 2592000

[metric]
name = "accuracy"
direction = "maximize"
min_delta = 0.0

[merge]
rule = "weighted_mean/1"
apply = "replace/1"
max_abs = 1e+30

[network]
bootstrap = []

[local]
linger = 60.0
"""
"""Terms of version 4 for three members and a model of four floats, without comments and most local settings."""

_SAME_NAME = {
    "chain": ["contracts"],
    "model": ["genesis", "size", "public"],
    "members": ["invite_signatures", "colluders"],
    "rounds": ["sync_interval", "leaders", "min_updates", "max_missed", "max_rounds", "patience"],
    "timing": ["every", "collect_timeout", "grace", "offline_grace", "wait_limit", "merge_timeout", "abandon_after"],
    "metric": ["best_model"],
}


def _raw_cid(data: bytes) -> str:
    return "b" + base32(RAW_CID_PREFIX + sha256(data).digest())


def _agreed_rewards(rewards: dict[str, Any]) -> dict[str, Any]:
    return {
        "token": rewards["token"].lower(),
        "policy": rewards["policy"].lower(),
        "unstake_delay": rewards["unstake_delay"],
        "notice": rewards["notice"],
        "per_round": str(rewards["per_round"]),
        "min_stake": str(rewards["min_stake"]),
        "attester_bps": round(rewards["attester_share"] * 10_000),
    }


def agreed_settings(file: dict[str, Any]) -> dict[str, Any]:
    """Return the object whose canonical JSON is hashed, for a `swarm.toml` that states all keys with a default."""
    model, metric, merge = file["model"], file["metric"], file["merge"]
    epsilon = file.get("privacy", {}).get("epsilon")
    report = metric.get("report", "metric" if epsilon is None else "votes")
    optional = {
        **{key: file[section].get(key) for section, keys in _SAME_NAME.items() for key in keys},
        "attachments": file.get("attachments"),
        "program": file.get("program", {}).get("files"),
        "report": None if report == "metric" else report,
        "named_only": metric.get("named_only"),
        "results_by_site": file.get("privacy", {}).get("results_by_site"),
        "epsilon": None if epsilon is None else repr(float(epsilon)),
    }
    return {
        **{key: value for key, value in optional.items() if value is not None},
        "version": 5 if "wait_limit" in file["timing"] else 4,
        "name": file["name"],
        "purpose": file["purpose"],
        "founders": [address.lower() for address in file["members"]["founders"]],
        "rule": "".join(merge["rule"].split()),
        "apply": "".join(merge["apply"].split()),
        "schema": model["schema"].removeprefix("0x"),
        "update_schema": model.get("update_schema", model["schema"]).removeprefix("0x"),
        "update_size": model.get("update_size", model["size"]),
        "initial_members": file["members"]["initial"],
        "metric": metric["name"],
        "maximize": metric["direction"] == "maximize",
        "fraction_bps": round(file["rounds"]["fraction"] * 10_000),
        "target_micro": round(metric["target"] * 1_000_000) if "target" in metric else None,
        "min_delta_micro": round(metric["min_delta"] * 1_000_000),
        "max_abs": repr(float(merge["max_abs"])),
        "rewards": _agreed_rewards(file["rewards"]) if "rewards" in file else None,
    }


def _purpose_digest(purpose: str) -> bytes:
    if purpose.startswith("bafkrei"):
        return base64.b32decode(purpose[1:].upper() + "======").removeprefix(RAW_CID_PREFIX)
    return sha256(purpose.encode()).digest()


def _quote(name: str) -> str:
    mark = '"' if "'" in name and '"' not in name else "'"
    return mark + name.replace("\\", "\\\\").replace(mark, "\\" + mark) + mark


def _case(name: str, /, founders: int = 1, **changes: Any) -> dict[str, Any]:
    """Return the case of `FROM_CREATE` with other values. A dictionary in `changes` updates a section."""
    document = tomlkit.parse(FROM_CREATE)
    document["members"]["founders"] = [f"0x{founder.address.hex()}" for founder in FOUNDERS[:founders]]
    for key, value in changes.items():
        if isinstance(value, dict) and key in document:
            document[key].update(value)
        else:
            document[key] = value
    file = tomllib.loads(document.as_string())
    canonical = canonical_json(agreed_settings(file))
    cid = _raw_cid(canonical.encode())
    approval = f"I found the swarm {_quote(file['name'])} on the terms of its manifest {cid}."
    approval_hash = keccak256(b"\x19Ethereum Signed Message:\n%d%b" % (len(approval.encode()), approval.encode()))
    signatures = [founder.sign(approval_hash).hex() for founder in FOUNDERS[:founders]]
    document["agreement"] = {"signatures": [f"0x{signature}" for signature in signatures]}
    return {
        "name": name,
        "toml": document.as_string(),
        "canonical": canonical,
        "digest": sha256(canonical.encode()).hexdigest(),
        "cid": cid,
        "purpose_digest": _purpose_digest(file["purpose"]).hex(),
        "approval": {"text": approval, "hash": approval_hash.hex(), "signatures": signatures},
    }


def vectors() -> dict[str, Any]:
    updates = {"update_size": 148, "update_schema": "0x" + "06" * 32}
    rewards = {
        "token": "0x" + "AB" * 20,
        "policy": "weight",
        "per_round": str(2**128 - 1),
        "attester_share": 0.07,
        "min_stake": 1000,
        "unstake_delay": 604800,
        "notice": 259200,
        "treasury": "0x" + "08" * 20,
    }
    return {
        "about": "Manifests with their canonical JSON, digest and founders' approvals "
        "(docs/reference/protocol/joining.md, Manifest digest).",
        "founders": [{"address": founder.address.hex(), "secret": founder.secret.hex()} for founder in FOUNDERS],
        "cases": [
            _case("the defaults of create"),
            _case(
                "other values for keys that are not signed",
                chain={"rpc": ["https://chain.example.org"], "id": 1, "contract": "0x" + "03" * 20},
                timing={"interval": 30.0},
                local={"linger": 5.0},
            ),
            _case("text outside ASCII", name="Zürich 心臓 🫀", purpose='Prévoir le "risque".', metric={"name": "F₁"}),
            _case("an apostrophe in the name", name="St. Mary's"),
            _case("both quotation marks and a backslash in the name", name="""Mary's "A\\B" swarm"""),
            _case("a target", metric={"target": 0.95, "min_delta": 0.001}, rounds={"patience": 5, "fraction": 0.57}),
            _case(
                "a negative target to minimize", metric={"name": "loss", "direction": "minimize", "target": -1.000001}
            ),
            _case("a target of zero", metric={"name": "loss", "direction": "minimize", "target": 0.0}),
            _case("a codec", model=updates, merge={"rule": "weighted_mean/1; down=int8; wire=int8.3", "max_abs": 1000}),
            _case(
                "secure aggregation",
                model=updates,
                rounds={"min_updates": 3},
                merge={"rule": "weighted_mean/1;top=1000;wire=masked", "max_abs": 0.00005},
            ),
            _case("a privacy budget, which implies votes", privacy={"epsilon": 8}),
            _case("a privacy budget with metrics", privacy={"epsilon": 0.5}, metric={"report": "metric"}),
            _case("a metric that members must return by name", metric={"named_only": True}),
            _case("attachments", attachments=["units=mmol/L", "unit-label=µg"]),
            _case("test results by site", privacy={"results_by_site": True}),
            _case("rewards", rewards=rewards),
            _case("version 5", timing={"grace": 8, "wait_limit": 86400}, metric={"best_model": "combined"}),
            _case("version 5 with a deadline", timing={"wait_limit": 0}, metric={"best_model": "combined"}),
            _case(
                "three founders, a document as the purpose, and a script",
                founders=3,
                purpose=_raw_cid(b"purpose"),
                members={"invite_signatures": 2},
                program={"files": _raw_cid(b"program")},
                model={"public": False},
                timing={"every": 3600},
                merge={"apply": "nesterov/1;momentum=0.9"},
            ),
        ],
    }
