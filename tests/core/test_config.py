"""The values that members must agree on, and the settings that follow from them."""

import inspect
from dataclasses import replace

import pytest

from swarmp2p.core.config import UNLIMITED_ROUNDS, PeerSettings, large_swarm_extra_peer_delay_factor, with_swarm_facts
from swarmp2p.core.types import (
    NO_ADDRESS,
    NO_DIGEST,
    Phase,
    Status,
    StopReason,
    UpdateObjectionReason,
    ValidationReportFlag,
    VoteKind,
    abi_word,
)
from tests.core.builders import CONFIG


@pytest.mark.parametrize(
    ("enum", "numbers"),
    [
        (Phase, {"COLLECTING": 0, "MERGING": 1, "STOPPED": 2}),
        (Status, {"NONE": 0, "IDLE": 1, "ACTIVE": 2, "BARRED": 3}),
        (ValidationReportFlag, {"REACHED": 1, "IMPROVED": 2, "HAS_REPORT": 4}),
        (UpdateObjectionReason, {"UNAVAILABLE": 1, "INVALID": 2}),
        (StopReason, {"NONE": 0, "TARGET": 1, "PATIENCE": 2, "MAX_ROUNDS": 3, "VOTE": 4, "ABANDONED": 5}),
        (VoteKind, {"EXPEL": 1, "EXPEL_AND_SLASH": 2, "ROLLBACK": 3, "STOP": 4, "REOPEN": 5, "ACQUIT": 6}),
    ],
)
def test_enumerations_keep_the_numbers_of_the_deployed_contracts(enum, numbers):
    assert dict(enum.__members__) == numbers


def test_special_values_fit_the_contracts_types():
    assert (len(NO_ADDRESS), len(NO_DIGEST), UNLIMITED_ROUNDS) == (20, 32, 0xFFFF_FFFF)
    assert abi_word(258).hex() == "00" * 30 + "0102"


@pytest.mark.parametrize(("size", "chunks"), [(0, 1), (262_144, 1), (262_145, 2)])
def test_a_file_has_one_chunk_for_each_256_kib_that_it_begins(size, chunks):
    assert replace(CONFIG, size=size).chunks == chunks
    assert replace(CONFIG, update_size=size).update_chunks == chunks


def test_decisions_need_a_quorum_from_version_2_on():
    assert [replace(CONFIG, f=2, contracts=version).min_decision_signatures for version in (1, 2, 3)] == [1, 3, 3]


def test_delays_grow_beyond_sixteen_other_members():
    assert [large_swarm_extra_peer_delay_factor(others) for others in (1, 16, 24)] == [1, 1, 1.5]


@pytest.mark.parametrize(
    ("name", "default", "distant"),
    [
        ("leader_timeout", 10, 160),
        ("fetch_timeout", 5, 120),
        ("slack", 2, 10),
        ("stagger", 1, 20),
        ("announce_interval", 1, 20),
        ("linger", 60, 600),
    ],
)
def test_local_timeouts_grow_with_the_round_trip(name, default, distant):
    assert getattr(PeerSettings().in_force(), name) == default
    assert getattr(PeerSettings(round_trip=10).in_force(), name) == distant


def test_a_peer_neither_invites_nor_announces_itself_nor_speculates_unless_asked():
    settings = PeerSettings()
    assert not any([settings.sign_invitations, settings.mdns, settings.speculative, settings.gossip])


def test_only_the_six_timeouts_can_be_passed_by_position():
    timeouts = ["leader_timeout", "fetch_timeout", "slack", "stagger", "announce_interval", "linger"]
    assert inspect.getfullargspec(PeerSettings).args == ["self", *timeouts]


def test_a_founder_can_only_raise_the_settings_that_describe_the_swarm():
    own = PeerSettings(round_trip=3)
    founders = PeerSettings(round_trip=1, confirmations=4, sign_invitations=9)
    assert with_swarm_facts(own, founders) == PeerSettings(round_trip=3, confirmations=4)
