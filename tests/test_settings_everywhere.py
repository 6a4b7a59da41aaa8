"""Every setting means the same in every front end, in every spelling, and whatever else the draft says.

The settings come from the schema, and their values from a search, so a new key needs no entry here.
"""

import inspect
import tomllib
from contextlib import suppress
from dataclasses import replace
from functools import cache
from pathlib import Path
from unittest.mock import patch

import pytest

from swarmp2p import BlockingSwarmPeer, ConfigError, simulate
from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.common.toml_output import format_toml
from swarmp2p.control.terms.draft import KEY_BY_KEYWORD, SettingKey, load_draft
from swarmp2p.control.terms.manifest_file import build_draft, parse_manifest
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.fleet.founder import FleetNodeOptions, plan_fleet
from swarmp2p.fleet.tickets import TicketRequest
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox import dry_run
from swarmp2p.studies.proposals.study_file import proposed_terms_text, warn_of_unproposed_settings
from swarmp2p.testing.local_swarm import local_terms
from swarmp2p.testing.memory_arguments import MemoryArguments
from tests.control.terms.test_manifest import EVERY_KEY
from tests.peer.guest_support import Average

pytestmark = pytest.mark.integration

MEMBERS = 6
FOUNDERS = [number.to_bytes(20) for number in range(1, MEMBERS + 1)]
ADDRESSES = [f"0x{founder.hex()}" for founder in FOUNDERS]
PROJECT = {"name": "base", "purpose": "Testing.", "rounds.sync_interval": 9, "timing.interval": 1}
MANUAL = PROJECT | {"model.file": "first.safetensors", "members.founders": ADDRESSES}
SPECS = {
    str(SettingKey(section, name)): spec for section, keys in MANIFEST_SCHEMA.items() for name, spec in keys.items()
}
RESULTS_OF_FOUNDING = {"chain.contract", "agreement.signatures", *(path for path in SPECS if SPECS[path].founded)}
RESULTS_OF_FOUNDING.add("metric.named_only")  # It records that the draft named no metric.
SETTINGS = [path for path in SPECS if path not in RESULTS_OF_FOUNDING]
KEYWORD_BY_PATH = {str(key): keyword for keyword, key in KEY_BY_KEYWORD.items()}


def nest(values):
    """Turn values by path into a document. A keyword moves into the section of its name, if that is needed too."""
    sections = {path.rpartition(".")[0] for path in values}
    document = {}
    for path, value in values.items():
        section, _, name = (f"{path}.{path}" if path in sections else path).rpartition(".")
        (document.setdefault(section, {}) if section else document)[name] = value
    return document


def complete(required, values):
    given = {str(KEY_BY_KEYWORD.get(path, path)).replace("purpose_file", "purpose") for path in values}
    return nest({path: value for path, value in required.items() if path not in given} | values)


def write_draft(required, values):
    path = Path("draft.toml")
    path.write_text(format_toml(complete(required, values)))
    return path


def read_terms(manifest):
    terms = {path: SPECS[path].value_in(manifest) for path in SETTINGS if manifest.rewards or "rewards" not in path}
    terms["merge.rule"] = rule_from_draft(manifest.rule).id
    return {
        path: value.removeprefix(f"{Path.cwd()}/") if isinstance(value, str) else value for path, value in terms.items()
    }


def prerequisites(path):
    return {"rewards.token": ADDRESSES[0]} if path.startswith("rewards.") else {}


@cache
def find_example(path):
    """Return a value that changes a setting, and the terms that it changes, according to the schema alone."""

    def build(values):
        return read_terms(build_draft(complete(MANUAL, prerequisites(path) | values), "example", Path()))

    if path == "merge.codec":
        return "int8", {"merge.rule": rule_from_draft("weighted_mean;wire=int8").id}
    section, _, name = path.rpartition(".")
    every_key = tomllib.loads(EVERY_KEY.replace("FOUNDERS", str(ADDRESSES[1:])))
    known = every_key.get(name) if path == "attachments" else every_key.get(section, {}).get(name)
    words = ["coordinate_median/1"] if path == "merge.rule" else []
    for value in (*words, True, False, 4, 2, known, "votes", 10**7):
        with suppress(ConfigError):
            if (changed := build({path: value})[path]) != build({})[path]:
                return value, {path: changed}
    raise AssertionError(f"No value changes {path}.")


def through_create(values, **arguments):
    members = {} if {"members", "members.initial"} & {*values} else {"members": MEMBERS}
    return SwarmDraft(members | as_draft(values) | arguments).build(FOUNDERS[0])


def as_draft(values):
    return {"draft": nest(values)} if values else {}


def through_callback(values, **arguments):
    create = {"invite": ADDRESSES[1:], **as_draft(values), **arguments}
    create = SwarmAccess(None, {"create": create}).create_with_defaults(metric="auc", rounds=7, sync_interval=1)
    with patch.object(BlockingSwarmPeer, "create", lambda **options: SwarmDraft(options).build(FOUNDERS[0])):
        return SwarmAccess(None, {"create": create}).make_peer()


def through_memory(values, **arguments):
    return MemoryArguments(as_draft(values) | arguments).build(FOUNDERS[:1], MEMBERS)[1]


def through_local_swarm(values, **arguments):
    return local_terms(FOUNDERS[0], MEMBERS, "http://127.0.0.1:1", as_draft(values) | arguments)


def through_simulate(values, **arguments):
    with patch("swarmp2p.simulation.swarm.create_swarm", side_effect=EOFError) as start, suppress(EOFError):
        simulate(lambda: Average(1.0), **as_draft(values) | arguments)
    _, _, manifest, model, *_ = start.call_args.args
    return replace(manifest, genesis_file=str(model))


def through_fleet(values):
    write_draft({}, values)
    request = TicketRequest(names=[*"abcdefghij"])
    arguments, _ = plan_fleet(Path(), Path("home"), request, FleetNodeOptions(), print)
    return SwarmDraft(arguments).build(FOUNDERS[0])


def through_found(values):
    return load_draft(write_draft(MANUAL, values))


def through_project(values):
    folder = ProjectDir(write_draft(PROJECT, values).parent)
    dry_run.warn_of_replaced_settings(dry_run.read_project_draft(folder, MEMBERS))
    return dry_run.load_project_draft_manifest(folder, FOUNDERS)


def through_project_simulation(values):
    terms = through_project(values)
    return through_simulate({}, draft=dry_run.project_draft_for_simulation(ProjectDir(Path()), terms, None))


def through_study(values):
    folder = ProjectDir(write_draft(PROJECT, values).parent)
    warn_of_unproposed_settings(folder, MEMBERS)
    return parse_manifest(proposed_terms_text(folder, MEMBERS))


ONE_FOUNDER = ("members.founders", "members.invite_signatures")
APP = (*ONE_FOUNDER, "program.folder", "rewards.min_stake")
OWN_FILES = ("members.founders", "model.file", "program.*")
UNSUPPORTED_BY_FRONT_END = {
    through_create: APP,
    through_callback: APP,
    through_fleet: APP,
    through_memory: (*APP, "rpc", "network.*", "rewards.*"),
    through_local_swarm: (*ONE_FOUNDER, "chain.*", "model.file", "timing.*", "rewards.*", "local.*"),
    through_simulate: ONE_FOUNDER,
    through_found: (),
    through_project: OWN_FILES,
    through_project_simulation: (*ONE_FOUNDER, *OWN_FILES),
    through_study: (*OWN_FILES, "purpose_file", "members", "rpc", "network.*", "rewards.*", "local.*"),
}
"""The settings that each front end may name in an error or a warning, instead of putting them into its terms."""


def spellings(front_end, path, value):
    """Yield a draft's values and the arguments for each way to give a setting."""
    yield prerequisites(path) | {path: value}, {}
    if keyword := KEYWORD_BY_PATH.get(path):
        value = value == "maximize" if keyword == "maximize" else value
        yield {keyword: value}, {}
        is_own_argument = (front_end, keyword) == (through_local_swarm, "rpc")
        if "arguments" in inspect.signature(front_end).parameters and not is_own_argument:
            yield {}, {keyword: value}


@pytest.mark.parametrize("front_end", UNSUPPORTED_BY_FRONT_END)
def test_each_setting_is_honored_or_named(front_end, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)

    def run(values, arguments):
        caplog.clear()
        try:
            return read_terms(front_end(values, **arguments)), caplog.text
        except ConfigError as error:
            return {}, str(error)

    for path in dict.fromkeys([*SETTINGS, *KEYWORD_BY_PATH]):
        value, expected = find_example(path)
        unrelated = {"metric.min_delta": 0.5} if path == "merge.max_abs" else {"merge.max_abs": 1e9}
        honored = []
        for values, arguments in spellings(front_end, path, value):
            terms, said = run(values, arguments)
            if expected.items() <= terms.items():
                assert run(values | unrelated, arguments)[0] == terms | unrelated, (values, arguments)
                honored.append(terms)
            else:
                assert SettingKey.parse(path).matches(UNSUPPORTED_BY_FRONT_END[front_end]), (values, arguments, said)
                names = [path.rpartition(".")[2], *values, *arguments, *["[rewards]"] * ("rewards" in path)]
                assert any(name in said for name in names), (values, arguments, said)
        assert all(terms == honored[0] for terms in honored), path
