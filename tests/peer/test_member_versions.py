"""How a node learns the other members' versions, and how it reports them."""

import pytest
import trio
from libp2p.identity.identify import identify

from swarmp2p import __version__
from swarmp2p.dataplane.network.agent_version import IDENTIFY_PROTOCOL_ID, MAX_IDENTIFY_BYTES, request_version
from swarmp2p.dataplane.network.interface import PREFIX
from swarmp2p.peer.status import member_versions
from swarmp2p.peer.status.member_versions import (
    MAX_STATUS_DELAY,
    VERSION_TTL,
    MemberVersions,
    describe_version_differences,
)
from tests.dataplane.network.host_support import echo, hosts


async def test_only_well_formed_versions_are_accepted(monkeypatch):
    async with hosts(2) as (own, other):
        assert await request_version(own, other.address) == __version__
        other.handle(f"{PREFIX}/sync", echo)
        for agent, version in {
            "py-libp2p/0.8.1": "0.1.0",
            "js-libp2p/3.0.0": None,
            "swarmp2p/1.0\n": None,
            "swarmp2p/1\x1b[2J": None,
            "swarmp2p/" + "1" * 33: None,
            "py-libp2p/" + "1" * MAX_IDENTIFY_BYTES: None,
            "swarmp2p/1.2.3rc1": "1.2.3rc1",
        }.items():
            monkeypatch.setattr(identify, "AGENT_VERSION", agent)
            assert await request_version(own, other.address) == version
        other.handle(IDENTIFY_PROTOCOL_ID, lambda stream, _: stream.send_all(b"\xff" * 20))
        assert await request_version(own, other.address) is None


async def test_answers_are_cached_and_a_silent_member_delays_only_one_update(monkeypatch, nursery, autojump_clock):
    answers = {b"\1": "0.1.0", b"\2": None}

    class Host:
        address, connected = b"\0", answers.keys

    async def answer(_, member):
        return answers[member] or await trio.sleep_forever()

    monkeypatch.setattr(member_versions, "request_version", answer)
    versions = MemberVersions(Host())
    await versions.refresh(nursery)
    answers[b"\1"] = "0.3.0"
    await versions.refresh(nursery)
    assert trio.current_time() == MAX_STATUS_DELAY
    assert versions.to_json() == {"0x00": __version__, "0x01": "0.1.0"}
    autojump_clock.jump(VERSION_TTL)
    await versions.refresh(nursery)
    assert versions.to_json()["0x01"] == "0.3.0"
    answers.clear()
    versions.forget_disconnected()
    assert versions.to_json() == {"0x00": __version__}


@pytest.mark.parametrize("versions", [{}, {"a": "1", "b": "1"}])
def test_equal_versions_are_not_mentioned(versions):
    assert describe_version_differences(versions, "a") is None


def test_different_versions_are_grouped():
    line = describe_version_differences(dict.fromkeys("abcde", "1") | {"f": "2"}, "f")
    assert line == "members run different versions of swarmp2p: 2 at this node; 1 at a, b, c and 2 more"
