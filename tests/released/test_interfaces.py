"""The commands, JSON keys, event names and routes of the last release still exist."""

import ast
import json
import re
from pathlib import Path

import click
import pytest

import swarmp2p
from swarmp2p.cli import cli
from tests.released.interfaces import (
    command_incompatibilities,
    describe_commands,
    describe_source,
    missing_items,
    parse_package,
)

pytestmark = pytest.mark.integration

RECORDS = {
    path.stem.partition("_")[2]: json.loads(path.read_text(encoding="utf-8"))
    for path in sorted(Path(__file__).parent.glob("interfaces_*.json"))
}
"""The record of each release, as written by `tools/record_interfaces.py`."""
INTERNAL = {
    **dict.fromkeys(
        (
            "objects: agreement can_validate invitations revision yes",
            "objects: change days experiment files genesis invitations max_weight merges names roster seat seats terms "
            "waits_for you",
            "objects: contract merges model observer revision roster round",
            "objects: entries wanted",
            "objects: ids",
            "routes: /member-notice",
            "routes: /names",
            "routes: /orders",
            "routes: /program",
            "routes: /roster",
            "routes: /seats",
            "routes: /statements",
        ),
        "These belong to protocol 1.",
    ),
    "objects: best best_score doubts_direction latest latest_score metric worse": "The stored comparison ignores the key.",
    "objects: members own rounds swarm times training_rounds": "The page's curves have these keys, from two dictionaries.",
    "objects: base_score max_depth": "These were defaults of XGBoost's parameters.",
    "objects: old_names": "This marked a function that took earlier keywords.",
    "objects: __new__": "This defined a placeholder for a lazy import.",
    **dict.fromkeys(
        (
            "objects: alloc config difficulty extraData gasLimit",
            "objects: amount denom",
            "objects: amount gas_limit granter payer",
            "objects: api.enable chain-id grpc-web.enable grpc.enable home json-rpc.address json-rpc.api "
            "json-rpc.enable json-rpc.ws-address log_level log_no_color minimum-gas-prices p2p.laddr "
            "p2p.persistent_peers p2p.pex rpc.laddr rpc.pprof_laddr",
            "objects: auth_info body signatures",
            "objects: chain evmd links",
            "objects: chainId clique",
            "objects: chain_id period validators",
            "objects: commission delegator_address description min_self_delegation pubkey validator_address value",
            "objects: details identity moniker security_contact website",
            "objects: epoch period",
            "objects: established evmd_version id needs_review proposer sites summary",
            "objects: extension_options memo messages non_critical_extension_options timeout_height timeout_timestamp "
            "unordered",
            "objects: fee signer_infos tip",
            "objects: genesis_time",
            "objects: max_change_rate max_rate rate",
            "objects: mode",
            "objects: mode_info public_key sequence",
            "objects: pids",
            "objects: purse purse_address validators",
            "objects: single",
            "routes: /cosmos.crypto.ed25519.PubKey",
            "routes: /cosmos.evm.crypto.v1.ethsecp256k1.PubKey",
            "routes: /cosmos.staking.v1beta1.MsgCreateValidator",
        ),
        "These belonged to the launchers of evmd and Clique.",
    ),
}
"""Recorded items that no user, stored file or other peer depends on, each with the reason."""


@pytest.fixture(scope="module")
def modules():
    return parse_package(Path(swarmp2p.__file__).parent)


@pytest.fixture(scope="module")
def missing(modules):
    current = describe_source(modules)
    return {commit: missing_items(record, current) for commit, record in RECORDS.items()}


def test_every_release_has_a_record():
    signatures = Path(__file__).parent.glob("signatures_*.json")
    assert set(RECORDS) == {path.stem.partition("_")[2] for path in signatures}
    assert all(items for record in RECORDS.values() for items in record.values())


@pytest.mark.parametrize("commit", RECORDS)
def test_commands_accept_their_released_options_or_the_changelog_replaces_them(commit):
    problems = command_incompatibilities(RECORDS[commit]["commands"], describe_commands(cli))
    changelog = (Path(swarmp2p.__file__).parents[1] / "CHANGELOG.md").read_text(encoding="utf-8")
    replaced = re.findall(r"--[\w-]+", changelog.partition("### Removed names")[2].partition("\n#")[0])
    assert [problem for problem in problems if problem.split(": ")[1].removesuffix(" is gone") not in replaced] == []


@pytest.mark.parametrize("commit", RECORDS)
def test_released_keys_events_and_routes_exist(commit, missing):
    assert [item for item in missing[commit] if item not in INTERNAL] == []


def test_every_exception_is_needed(missing):
    items = {item for items in missing.values() for item in items}
    assert set(INTERNAL) - items == set()


SOURCE = """
@dataclass
class Stored:
    holder: str
    days: int

class Private:
    cache: dict

class Statement(BaseModel):
    signer: str

class Context:
    def emit(self, kind: str, **data): ...
    def step(self, name: str):
        self.emit(name)

def work(context, report):
    context.emit("submitted", gas=1)
    context.step("publish")
    report("started", address=1)
    return {"round": 1, "head": 2}

def unrelated():
    return {"round": 1, "submitted": 2, "days": 3}

ROUTES = {"/summary.json": work}
Action = Train | A | B | C | D | E | F | G
class Train: ...
"""


def missing_after(replacements):
    changed = SOURCE
    for old, new in replacements.items():
        assert old in changed
        changed = changed.replace(old, new)
    released = describe_source([ast.parse(SOURCE)], serialized=["Stored.holder"])
    return missing_items(released, describe_source([ast.parse(changed)]))


@pytest.mark.parametrize(
    ("old", "new", "item"),
    [
        ('"round": 1, "head"', '"number": 1, "head"', "objects: head round"),
        ("days: int", "duration: int", "objects: days holder"),
        ("signer", "author", "objects: signer"),
        ('emit("submitted"', 'emit("sent"', "events: submitted gas"),
        ("gas=", "gas_used=", "events: submitted gas"),
        ("publish", "upload", "events: publish"),
        ("started", "opened", "events: started address"),
        ("Train", "RunTraining", "class_names: Train"),
        ("/summary.json", "/overview.json", "routes: /summary.json"),
    ],
)
def test_a_renamed_item_is_reported(old, new, item):
    assert missing_after({old: new}) == [item]


def test_internal_renames_and_new_keys_are_accepted():
    names = ("Stored", "Statement", "Context", "Action", "ROUTES", "cache", "emit", "step", "kind", "work", "report")
    assert missing_after({name: f"{name}_2" for name in names} | {'"head": 2': '"head": 2, "best": 3'}) == []


def test_an_unknown_serialized_class_is_refused():
    with pytest.raises(LookupError, match=r"Stored\.owner"):
        describe_source([ast.parse(SOURCE)], serialized=["Stored.owner"])


def test_changed_commands_are_reported():
    run = click.Command("run", params=[click.Argument(["learner"]), click.Option(["--json"]), click.Option(["--new"])])
    released = {"": "", "run": "manifest learner --json --log", "stop": ""}
    assert command_incompatibilities(released, describe_commands(click.Group(commands=[run]))) == [
        "swarmp2p run: the arguments have changed",
        "swarmp2p run: --log is gone",
        "swarmp2p stop is gone",
    ]
