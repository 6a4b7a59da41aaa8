"""Finding calls nested in a wallet contract's calldata, and matching them to events."""

from dataclasses import replace

import pytest
from eth_abi.abi import encode

from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.history import call_may_have_caused_event, find_calls_embedded_in_calldata
from swarmp2p.core.contract_events import (
    Acquitted,
    EnrolCall,
    Enrolled,
    ExecuteCall,
    Expelled,
    Reopened,
    RolledBack,
    Stopped,
)
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.types import NO_ADDRESS, StopReason, VoteKind

EXECUTE = load_compiled_contract().functions["execute"]
OWNER, NODE = b"\x01" * 20, b"\x02" * 20


def call(ballot: int) -> bytes:
    return EXECUTE.encode((4, "0x" + "00" * 20, 0, ballot, 99), [b"\x05" * 65])


def packed(data: bytes) -> bytes:
    """As a Safe's MultiSend takes it: operation, address, value, length, data."""
    return bytes(1) + b"\x09" * 20 + bytes(32) + len(data).to_bytes(32, "big") + data


@pytest.mark.parametrize(
    "data",
    [
        b"\x11" * 4 + encode(["address", "uint256", "bytes"], ["0x" + "09" * 20, 0, call(7)]),
        b"\x22" * 4 + encode(["bytes"], [b"\x33" * 4 + encode(["bytes"], [call(7)])]),
        b"\x44" * 4 + encode(["bytes"], [packed(b"\x55" * 9) + packed(call(7))]),
    ],
)
def test_call_is_found_in_wrapped_nested_and_multisend_calldata(data: bytes) -> None:
    ((vote, signatures),) = find_calls_embedded_in_calldata(EXECUTE, data)
    assert (vote[3], signatures) == (7, (b"\x05" * 65,))


def test_only_complete_embedded_calls_are_found() -> None:
    both = encode(["bytes"], [packed(call(7)) + packed(call(8))])
    assert [vote[3] for vote, _ in find_calls_embedded_in_calldata(EXECUTE, both)] == [7, 8]
    whole = encode(["bytes"], [call(7)])
    for data in (b"", EXECUTE.selector, call(7), whole[:-200], encode(["bytes"], [EXECUTE.selector * 20])):
        assert find_calls_embedded_in_calldata(EXECUTE, data) == []


def test_events_match_only_calls_that_could_emit_them() -> None:
    def owner(account: bytes) -> bytes:
        return OWNER if account == NODE else account

    def vote(kind: VoteKind, target: bytes = NO_ADDRESS, arg: int = 0) -> ExecuteCall:
        return ExecuteCall(Vote(kind, target, arg, 1, 2), ())

    def enrolled(account: bytes, term: int) -> Enrolled:
        return Enrolled(account, 0, 1, 1, term)

    enrol = EnrolCall(OWNER, Invite(OWNER, 3, 1, 1, 0, bytes(32), 1), ())
    assert call_may_have_caused_event(enrolled(NODE, 3), enrol, owner)
    assert not call_may_have_caused_event(enrolled(NODE, 4), enrol, owner)
    assert not call_may_have_caused_event(enrolled(b"\x03" * 20, 3), enrol, owner)
    expelled = Expelled(1, NODE, slash=False, banned=False)
    for target in (OWNER, NODE):
        assert call_may_have_caused_event(expelled, vote(VoteKind.EXPEL, target), owner)
        assert call_may_have_caused_event(replace(expelled, slash=True), vote(VoteKind.EXPEL_AND_SLASH, target), owner)
        assert not call_may_have_caused_event(Acquitted(1, NODE), vote(VoteKind.EXPEL, target), owner)
    assert not call_may_have_caused_event(expelled, vote(VoteKind.EXPEL, b"\x03" * 20), owner)
    assert call_may_have_caused_event(RolledBack(3, 2, bytes(32)), vote(VoteKind.ROLLBACK, arg=2), owner)
    assert not call_may_have_caused_event(RolledBack(3, 1, bytes(32)), vote(VoteKind.ROLLBACK, arg=2), owner)
    assert call_may_have_caused_event(Reopened(3, bytes(32), 9), vote(VoteKind.REOPEN, arg=9), owner)
    assert call_may_have_caused_event(Stopped(3, StopReason.VOTE, bytes(32), bytes(32)), vote(VoteKind.STOP), owner)
