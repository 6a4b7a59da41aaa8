"""Errors for keys that do not, or no longer, sign for a member."""

import pytest

from swarmp2p.control.chain.accounts import build_not_a_member_error, require_account_is_not_node_key
from swarmp2p.control.terms.invitation import new_invitation_payload
from swarmp2p.core.errors import NotAMember
from swarmp2p.testing.fake_control_plane import MemoryChain
from tests.control.chain.swarm_on_chain import FAR, config

FOUNDER, OWNER, FIRST, SECOND = (bytes([number]) * 20 for number in range(1, 5))


@pytest.fixture
def chain() -> MemoryChain:
    return MemoryChain(config([FOUNDER]), lambda: 1_800_000_000.0)


def enrol(chain: MemoryChain) -> None:
    invite = new_invitation_payload(chain.model.member_of(OWNER), chain.model.config.purpose, 1, FAR, FAR)
    chain.model.enrol(OWNER, invite, [FOUNDER], b"")


async def error_text(chain: MemoryChain, account: bytes) -> str:
    return str(await build_not_a_member_error(chain.control(account), account))


async def test_not_a_member_error_explains_the_status_of_each_key(chain: MemoryChain) -> None:
    chain.model.name_key(OWNER, FIRST, FIRST)
    assert f"account 0x{OWNER.hex()}, which owns this node's signing key, is not a member" in await error_text(
        chain, FIRST
    )
    enrol(chain)
    chain.model.name_key(OWNER, SECOND, SECOND)
    assert f"its owner 0x{OWNER.hex()} has replaced it with the node key 0x{SECOND.hex()}." in await error_text(
        chain, FIRST
    )
    assert (
        f"0x{OWNER.hex()} is no longer valid for taking part in training, "
        f"because the member has replaced it with the node key 0x{SECOND.hex()}."
    ) in await error_text(chain, OWNER)
    chain.model.leave(OWNER)
    assert f"0x{SECOND.hex()} is no longer a member" in await error_text(chain, SECOND)


async def test_node_key_cannot_enroll(chain: MemoryChain) -> None:
    for account in (OWNER, FIRST):
        await require_account_is_not_node_key(chain.control(account))
    chain.model.name_key(OWNER, FIRST, FIRST)
    await require_account_is_not_node_key(chain.control(OWNER))
    with pytest.raises(
        NotAMember, match=rf"is only a node's signing key\. The key belongs to the account 0x{OWNER.hex()}"
    ):
        await require_account_is_not_node_key(chain.control(FIRST))
    chain.model.name_key(OWNER, SECOND, SECOND)
    with pytest.raises(NotAMember, match="has replaced it with the node key"):
        await require_account_is_not_node_key(chain.control(FIRST))
