"""Damage to any kind of file ends with the undamaged run's models, if necessary after the remedy that an error gives.

The kinds are those of two real homes. A new kind must therefore heal, or be added to one of the lists below.
"""

import os
from contextlib import closing
from fnmatch import fnmatchcase

import pytest

from interop.support.fork_server.popen import ForkServer, forking
from tests.peer.damage import empty, flip_bit, flip_block, truncate, zero_all, zero_block
from tests.peer.guest_support import real_peers
from tests.peer.hosting.damaged_homes import NAMES, TwoHomes, kind_of

pytestmark = [pytest.mark.integration, real_peers]

IRREPLACEABLE = {
    "founder": ("key", "roster.json", "personal/*", "node.json", "swarm.toml", "tickets/*", "chain/chain.sqlite"),
    "member": ("key", "roster.json", "personal/*", "device.json"),
}
"""The only files that may stop a member."""
STAND_INS = ("role.json", "*.leaves", "models/swarm.json", "*.spare", "residual.json")
"""The files with which others are checked or rebuilt, and which therefore get a run of their own."""


def matches(kind, patterns):
    return any(fnmatchcase(kind, pattern) for pattern in patterns)


@pytest.fixture(scope="module")
def homes(tmp_path_factory):
    return TwoHomes(tmp_path_factory.mktemp("damage"))


@pytest.fixture(scope="module")
def undamaged(homes):
    models, named = homes.finish()
    assert named == []
    assert models["founder", "latest", "w"] == models["member", "latest", "w"] != models["member", "best", "w"]
    return models


@pytest.fixture(scope="module")
def fork_server():
    with closing(ForkServer(os.environ, os.getpgrp())) as server:
        yield server


@pytest.fixture
def forked_chains(fork_server):
    """Spare a long test the chain's imports, which would take most of its time."""
    with forking(fork_server):
        yield


def check(homes, name, kinds, damage, expected):
    files = homes.list_files(name)
    models, named = homes.finish([path for kind in kinds for path in files[kind]], damage)
    assert [key for key in expected if models[key] != expected[key]] == [], kinds
    # A changed digit in a file that people edit looks like their own change, which the library does not undo.
    may_stop = (*IRREPLACEABLE[name], "swarm.toml") if damage is flip_bit else IRREPLACEABLE[name]
    stopped_by = [kind_of(path.relative_to(homes.homes / name)) for path in named]
    assert [kind for kind in stopped_by if not matches(kind, may_stop)] == []
    return stopped_by


def list_healing_kinds(homes, name):
    return [kind for kind in homes.list_files(name) if not matches(kind, IRREPLACEABLE[name])]


def check_all_healing_kinds_at_once(homes, name, damage, undamaged):
    kinds = [kind for kind in list_healing_kinds(homes, name) if not matches(kind, STAND_INS)]
    assert {"invitation.json", "journal.sqlite", "content/objects/*", "line.json", "residual.safetensors"} <= {*kinds}
    check(homes, name, kinds, damage, undamaged)


@pytest.mark.parametrize(
    ("name", "damage"),
    [
        ("member", truncate),
        ("founder", flip_block),
        *(
            pytest.param(name, damage, marks=pytest.mark.long)
            for name in NAMES
            for damage in (empty, zero_all, flip_bit)
        ),
    ],
)
def test_all_files_that_can_be_rebuilt_heal_together(homes, undamaged, name, damage):
    check_all_healing_kinds_at_once(homes, name, damage, undamaged)


@pytest.mark.long
@pytest.mark.usefixtures("forked_chains")
@pytest.mark.parametrize("damage", [truncate, zero_block, flip_block])
@pytest.mark.parametrize("name", NAMES)
def test_the_state_of_the_training_is_restored_from_its_copies(homes, undamaged, name, damage):
    kinds = [
        kind for kind in homes.list_files(name) if matches(kind, ["residual.safetensors", "trained-*.safetensors"])
    ]
    assert len(kinds) == 2
    assert check(homes, name, kinds, damage, undamaged) == []


def test_a_founders_irreplaceable_files_are_named_with_a_remedy(homes, undamaged):
    kinds = ["key", "roster.json", "node.json", "swarm.toml", "tickets/member.json", "chain/chain.sqlite"]
    assert sorted(check(homes, "founder", kinds, truncate, undamaged)) == sorted(kinds)


@pytest.mark.long
@pytest.mark.usefixtures("forked_chains")
@pytest.mark.parametrize("damage", [empty, zero_all, flip_bit])
@pytest.mark.parametrize("name", NAMES)
def test_the_other_files_survive_rarer_damage(homes, undamaged, name, damage):
    check(
        homes, name, [kind for kind in homes.list_files(name) if matches(kind, IRREPLACEABLE[name])], damage, undamaged
    )
    check(homes, name, [kind for kind in homes.list_files(name) if matches(kind, STAND_INS)], damage, undamaged)


PARTS = 4
"""The number of tests over which a home's kinds are spread, so that each ends well before the watchdog."""


@pytest.mark.long
@pytest.mark.usefixtures("forked_chains")
@pytest.mark.parametrize("part", range(PARTS))
@pytest.mark.parametrize("damage", [truncate, zero_block, flip_block])
@pytest.mark.parametrize("name", NAMES)
def test_each_kind_of_file(homes, undamaged, name, damage, part):
    for kind in [*homes.list_files(name)][part::PARTS]:
        check(homes, name, [kind], damage, undamaged)
