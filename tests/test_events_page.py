"""docs/reference/events.md lists exactly the events that a peer and `swarmp2p run` emit, with their keys and types."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.docs_support import rows
from tests.peer.memory_swarm_support import PATIENT, SMALL, THREE, learners, start
from tests.quick_swarm import open_quick_swarm
from tests.reader.blocks import ROOT
from tests.released.interfaces import describe_source

PACKAGE = ROOT / "swarmp2p"
PEER_SECTIONS = ("Progress of a round", "Steps", "Votes and members", "Problems")
KEY_AND_TYPES = re.compile(r"`(\w+)` \((`[^)]*`)\)")


def documented(*sections: str) -> dict[str, dict[str, list[str]]]:
    """Return the types of each key, by the event's kind."""
    return {
        row[0].strip("`"): {key: re.findall("`(.*?)`", types) for key, types in KEY_AND_TYPES.findall(row[-1])}
        for section in sections
        for row in rows("reference/events.md", f"## {section}")
    }


def emitted(paths: Iterable[Path]) -> dict[str, set[str]]:
    """Return the keys of each kind that the files emit."""
    modules = [ast.parse(text) for path in paths if re.search(r"emit\(|report_step\(", text := path.read_text("utf-8"))]
    events = defaultdict(set)
    for line in describe_source(modules)["events"]:
        kind, *keys = line.split()
        events[kind].update(keys)
    for function in (node for module in modules for node in ast.walk(module) if isinstance(node, ast.FunctionDef)):
        for kind in re.findall(r"\.emit\('(\w+)',.*\*\*data\)", ast.unparse(function)):
            # The scanner sees only keyword arguments, but this event's keys are collected in a dictionary.
            dictionaries = [node for node in ast.walk(function) if isinstance(node, ast.Dict)]
            events[kind].update(ast.literal_eval(key) for dictionary in dictionaries for key in dictionary.keys)
    return events


def type_name(value: Any) -> str:
    if isinstance(value, list):
        return f"list[{type_name(value[0])}]"
    return "None" if value is None else type(value).__name__


def test_the_page_has_every_kind_and_key_of_a_peer() -> None:
    page = {kind: set(keys) for kind, keys in documented(*PEER_SECTIONS).items()}
    assert page == emitted((PACKAGE / "peer").rglob("*.py"))


def test_the_page_has_every_kind_and_key_of_the_command() -> None:
    page = {kind: set(keys) for kind, keys in documented("Output of the command").items()}
    events = emitted((PACKAGE / "cli").glob("run*.py"))
    events["round"] |= {"metrics", "seconds", "training"}  # `--log json` passes these to `on_merged`.
    for kind in ("round", "best"):
        events[kind].add("training_round")  # It is passed in a dictionary, and only if it differs.
    assert page == events


@pytest.mark.integration
async def test_the_events_of_a_swarm_have_the_documented_types(tmp_path: Path) -> None:
    events = []

    async def run(name: str, learner: Any) -> None:
        async with swarm.peer(name, learner) as peer:
            subscription = peer.events()
            async for _ in peer.rounds():
                pass
        async with subscription:
            events.extend([event async for event in subscription])

    async with open_quick_swarm(start(SMALL), THREE, rounds=2, folder=tmp_path, settings=PATIENT) as swarm:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name, learner in learners(names=THREE).items():
                    nursery.start_soon(run, name, learner)
    page = documented(*PEER_SECTIONS)
    assert {"phase", "submitted", "merge", "sent", "applied"} <= {event.kind for event in events}
    for event in events:
        for key, value in event.data.items():
            assert type_name(value) in page[event.kind][key], event
