"""The commands, JSON keys, event names and routes of the last release still exist."""

import ast
import json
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
    "objects: best best_score doubts_direction latest latest_score metric worse": "The stored comparison ignores the key.",
    "objects: alpha": "This was an argument of the parser of rule IDs.",
    "objects: acceptLimits codes description title type unit": "These were the defaults of keys in data.toml.",
    "objects: description title type unit": "These were the defaults of keys in data.toml.",
    **dict.fromkeys(
        (
            "objects: best best_label best_round block contract days end manifest merged record today version",
            "objects: best best_round block contract days end manifest merged record today version",
            "objects: best best_round block contract days end manifest merged today version",
        ),
        "These were the variables of the report's template.",
    ),
    **dict.fromkeys(
        (
            "objects: cid has_stopped missing_cid missing_round round",
            "objects: best_note cid has_stopped is_best_judged missing_cid missing_round round tally",
        ),
        "These were the fields of an internal class. `export --json` keeps its keys.",
    ),
    **dict.fromkeys(
        (
            "objects: apply rounds rule sync_interval",
            "objects: chain local members model rewards timing",
            "objects: collect_timeout grace interval merge_timeout",
            "objects: founders initial",
            "objects: members model program",
            "objects: members offline_grace",
            "objects: members processes",
            "objects: members settings",
        ),
        "These were defaults and overrides of a new swarm's settings.",
    ),
    "objects: attest claim object": "This was a table of message lengths.",
    "objects: attestation claim objection": "This was a table of step names.",
    "objects: before count": "These were the parsed query parameters of the dashboard.",
    "objects: days max_weight ways you": "These were keyword arguments of the function that writes the review.",
    "objects: digits held_out hidden home index invitation kill learner listen manifest seed": (
        "The demo passed these to its peers."
    ),
    "objects: extended members_until revoked stop": "These are the keys of `orders.json`, which is now only read.",
    "objects: index rank rejoined_round round step time": "The demo kept these in memory.",
    "objects: dtype encoding encoding_errors header na_filter skip_blank_lines skipinitialspace": (
        "These were options of pandas."
    ),
    "objects: dtype keep_default_na low_memory na_filter na_values skiprows": "These were options of pandas.",
    "objects: hash inline max-file-links": "These were options of requests to Kubo.",
    "objects: pin-name": "This was an option of requests to Kubo.",
    "objects: help_option_names ignore_unknown_options": "These were settings of click.",
    "objects: help_option_names max_content_width": "These were settings of click.",
    "objects: bytecode confined": "A peer passes these to its own sandbox, which runs the same release.",
    "objects: part read sockets written": "A peer passes these to its own sandbox, which runs the same release.",
    **dict.fromkeys(
        (
            "objects: do rounds standing",
            "events: close",
            "events: end result",
            "events: examples hashes",
            "events: open known",
            "events: share demand",
            "events: stream tensors",
            "events: updates member swarm",
            "events: write entry",
        ),
        "These requests between a peer and its own sandbox are now classes with the same keys.",
    ),
    **dict.fromkeys(
        ("events: eth_signTransaction", "events: eth_signTypedData"),
        "These are unchanged requests to a signing program, which the scanner mistook for events.",
    ),
    **dict.fromkeys(
        (
            "objects: announce knobs listen visitors",
            "objects: collect_timeout fraction grace interval_seconds k_invite k_max knobs max_abs max_missed "
            "merge_timeout metric min_updates name patience purpose rule sync_interval",
            "objects: knobs",
            "objects: knobs metric rewards",
            "objects: own_model weight",
            "objects: visitors",
        ),
        "These were keyword arguments that the package passed to itself.",
    ),
    "objects: requirements.txt": "This was a table of the files of a new project.",
    "objects: draft.toml train.py two_members.py": "This was a table of the files of a new project.",
    "routes: /trainer": "This was a directory in a template.",
}
"""Recorded items that no user, stored file or other peer depends on, each with the reason."""
ASSEMBLED = (
    "objects: abandon_after collect_timeout ",  # The signed terms are now built from the table of manifest keys.
    "objects: apply update_schema update_size version",
    "objects: attester_bps min_stake ",
    "objects: contracts version",
    "objects: time_information time_score",  # These sums of a Cox model are now added up over its strata.
    "objects: chain_id purse ",  # `chain --json` now joins two dicts.
    "objects: peer rank recovered_seconds ",  # So does `demo --json`.
    "objects: current is_loading previous",  # `experiment.json` now keeps further keys during a switch.
    "objects: eth_accounts eth_blockNumber ",  # The methods of the embedded chain are now in several tables.
)
"""The beginnings of recorded objects that are now put together from parts, so that only their single keys can be found."""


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
def test_commands_accept_their_released_arguments_and_options(commit):
    assert command_incompatibilities(RECORDS[commit]["commands"], describe_commands(cli)) == []


@pytest.mark.parametrize("commit", RECORDS)
def test_released_keys_events_and_routes_exist(commit, missing):
    assert [item for item in missing[commit] if item not in INTERNAL and not item.startswith(ASSEMBLED)] == []


def test_the_keys_of_assembled_objects_exist(modules, missing):
    keys = {
        key for items in missing.values() for item in items if item.startswith(ASSEMBLED) for key in item.split()[1:]
    }
    literals = {node.value for module in modules for node in ast.walk(module) if isinstance(node, ast.Constant)}
    assert keys - literals == set()


def test_every_exception_is_needed(missing):
    items = {item for items in missing.values() for item in items}
    assert set(INTERNAL) - items == set()
    assert [start for start in ASSEMBLED if not any(item.startswith(start) for item in items)] == []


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
