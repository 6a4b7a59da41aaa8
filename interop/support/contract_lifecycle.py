"""Exercises the swarm and treasury contracts through this library's client."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import trio

from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.anvil import run_anvil
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.messages import Attestation, NodeKey, Signed
from swarmp2p.core.treasury_types import Statement
from swarmp2p.core.types import NO_DIGEST, ValidationReportFlag, VoteKind
from swarmp2p.money.settlement import pending_settlements, split_settlements_into_batches
from tests.control.chain.paid_swarm import PaidSwarm, found_paid, paid_swarm
from tests.control.chain.swarm_on_chain import Wall

Later = Callable[[int], Awaitable[None]]
"""Advances the chain's time by a number of seconds."""
Look = Callable[[str], Awaitable[None]]

STAKE, UNSTAKE_DELAY, GRACE, COLLECT_TIMEOUT = 50, 1000, 30, 60
SETTINGS = {
    "min_stake": STAKE, "unstake_delay": UNSTAKE_DELAY, "grace": GRACE, "collect_timeout": COLLECT_TIMEOUT, "max_missed": 1,
    "attester_share": 0.1,
}  # fmt: skip


async def nobody_looks(part: str) -> None:
    """The default `look` callback, which does nothing."""


@asynccontextmanager
async def open_paid_swarm(chain: str, folder: Path, members: int) -> AsyncIterator[tuple[PaidSwarm, Later]]:
    """Found a swarm with rewards and no members on a new chain, which is "embedded" or "anvil"."""
    if chain == "embedded":
        async with paid_swarm(folder, members, **SETTINGS) as swarm:

            async def later(seconds: int) -> None:
                swarm.wall.now += seconds

            yield swarm, later
        return
    async with trio.open_nursery() as nursery:
        endpoint = await nursery.start(partial(run_anvil, block_time=None))
        async with RpcClient([endpoint.url], chain_id=endpoint.chain_id) as rpc:

            async def later(seconds: int) -> None:
                await rpc.call("evm_increaseTime", seconds)
                await rpc.call("evm_mine")

            yield await found_paid(rpc, folder, members, Wall(), **SETTINGS), later
        nursery.cancel_scope.cancel()


async def whole_life(swarm: PaidSwarm, later: Later, look: Look = nobody_looks) -> None:
    """Take five members through the lifecycle, calling `look` with a description after each stage."""
    contract, treasury = swarm.contract, swarm.treasury
    await treasury(0).fund(5000)
    for member in range(5):
        await swarm.enrol(member)
    await contract(0).set_addresses(["/ip4/192.0.2.9/tcp/1", "/ip6/2001:db8::9/tcp/1"])
    await look("all are enrolled")

    await swarm.submit(0, 1, 2, 3, 4)
    await look("a round is sealed")
    await swarm.merge([0, 1])
    await _settle(swarm)
    await treasury(1).claim()
    await look("it is merged and paid")

    await swarm.submit(0, 1, 2, 3)
    await later(GRACE + 1)
    await contract(0).advance()
    await swarm.merge([0, 1])
    await contract(0).advance([4])
    await look("the last member missed a round")
    await contract(4).ready()
    await swarm.submit(0, 1)
    await later(COLLECT_TIMEOUT + 1)
    await contract(0).advance()
    await later(GRACE + 1)
    await contract(0).advance()
    await look("a round is content with two updates")
    view = await contract(0).state()
    nothing = Attestation(view.round, view.inputs, 0, NO_DIGEST, (), 0)
    await contract(0).finalize(view.round, 0, NO_DIGEST, (), [_signed(swarm, each, nothing) for each in (1, 0)])
    await look("it was given up")

    await swarm.vote(VoteKind.EXPEL_AND_SLASH, [0, 1, 2], 4)
    await treasury(0).slash(swarm.keys[4].address)
    await swarm.submit(0, 1, 2, 3)
    view = await contract(0).state()
    one, other = (Attestation(view.round, view.inputs, 0, each * 32, (each * 32,), 1) for each in (b"\1", b"\2"))
    await treasury(0).prove_contradiction(_statement(swarm, 3, one), _statement(swarm, 3, other), 0)
    await swarm.merge([0, 1])
    await swarm.vote(VoteKind.ACQUIT, [0, 1, 2], 4)
    await look("two have lost their stakes, and one may come back")

    await contract(2).leave()
    await treasury(2).request_unstake()
    await later(UNSTAKE_DELAY + 1)
    await treasury(2).withdraw_stake()
    await swarm.play([0, 1, 3], [0, 1])
    await swarm.vote(VoteKind.ROLLBACK, [0, 1], arg=1)
    await look("one has left, and the head is an old one")

    await _end(swarm, later, look)


async def _end(swarm: PaidSwarm, later: Later, look: Look) -> None:
    contract, treasury = swarm.contract, swarm.treasury
    await swarm.vote(VoteKind.STOP, [0, 1])
    await contract(0).report(-2_500_000, ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED)
    await _settle(swarm)
    await treasury(0).refund()
    await look("it has stopped, and what was left is paid back")
    await swarm.vote(VoteKind.REOPEN, [0, 1], arg=9)
    await later(swarm.manifest.abandon_after)
    await contract(1).stop_abandoned()
    node = Key.from_seed("node")
    consent = node.sign(signing_digest(NodeKey(swarm.keys[1].address), swarm.domain, keccak256))
    await contract(1).name_key(node.address, consent)
    await look("it was opened again, and abandoned; one has another node key")


def _signed(swarm: PaidSwarm, member: int, body: Attestation) -> Signed:
    key = swarm.keys[member]
    return Signed(body, key.address, key.sign(signing_digest(body, swarm.domain, keccak256)))


def _statement(swarm: PaidSwarm, member: int, body: Attestation) -> Statement:
    signature = _signed(swarm, member, body).signature
    return Statement(
        True, body.round, body.inputs, body.excluded, 0, NO_DIGEST, body.merged, body.slices, body.mask, signature
    )


async def _settle(swarm: PaidSwarm) -> None:
    settled = (await swarm.treasury(0).totals()).settled_round
    view = await swarm.contract(0).state()
    records = await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, view.block_number)
    for batch in split_settlements_into_batches(pending_settlements(records, settled, view.round), settled):
        await swarm.treasury(0).settle(batch)
