"""How a node learns the other members' versions, and how it reports them."""

from functools import partial

import pytest
import trio
from libp2p.identity.identify import identify

from swarmp2p import __version__
from swarmp2p.core.version import PROTOCOL
from swarmp2p.dataplane.network.agent_version import IDENTIFY_PROTOCOL_ID, MAX_IDENTIFY_BYTES, request_release
from swarmp2p.dataplane.network.interface import Release
from swarmp2p.peer.notices.protocol_numbers import describe_mismatch
from swarmp2p.peer.status.member_versions import describe_version_differences
from tests.dataplane.network.host_support import hosts


async def test_only_well_formed_releases_are_accepted(monkeypatch):
    async with hosts(2) as (own, other):
        open_stream = partial(own.open_stream, other.address)
        for agent, release in {
            "py-libp2p/0.8.1": None,
            "js-libp2p/3.0.0": None,
            "swarmp2p/1.0\n": None,
            "swarmp2p/1\x1b[2J": None,
            "swarmp2p/" + "1" * 33: None,
            "swarmp2p/" + "1" * MAX_IDENTIFY_BYTES: None,
            "swarmp2p/0.6.0": Release("0.6.0", 1),
            "swarmp2p/1.2.3rc1+protocol.17": Release("1.2.3rc1", 17),
        }.items():
            monkeypatch.setattr(identify, "AGENT_VERSION", agent)
            assert await request_release(open_stream) == release
        other.handle(IDENTIFY_PROTOCOL_ID, lambda stream, _: stream.send_all(b"\xff" * 20))
        assert await request_release(open_stream) is None


async def test_a_release_is_known_from_connecting_until_disconnecting():
    async with hosts(2) as (own, other):
        while not own.releases():
            await trio.sleep(0.01)
        assert own.releases() == {other.address: Release(__version__, PROTOCOL)}
        own.set_members(frozenset([own.address]))
        while own.releases():
            await trio.sleep(0.01)


def test_a_mismatch_names_the_side_with_the_lower_number():
    assert describe_mismatch("south", Release("0.1", PROTOCOL - 1)).startswith("south must upgrade")
    assert describe_mismatch("south", Release("9.0", PROTOCOL + 1)).startswith("This member must upgrade")


@pytest.mark.parametrize("versions", [{}, {"a": "1", "b": "1"}])
def test_equal_versions_are_not_mentioned(versions):
    assert describe_version_differences(versions, "a") is None


def test_different_versions_are_grouped():
    line = describe_version_differences(dict.fromkeys("abcde", "1") | {"f": "2"}, "f")
    assert line == "members run different versions of swarmp2p: 2 at this node; 1 at a, b, c and 2 more"
