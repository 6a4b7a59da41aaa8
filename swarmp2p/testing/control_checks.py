"""Conformance checks for built-in and custom implementations of `Control`, a peer's interface to the ledger."""

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias

import trio

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.terms.invitation import Invitation, new_invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.config import Config
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.types import NO_DIGEST, Phase, ValidationReportFlag
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.startup import open_on
from swarmp2p.peer.swarm_peer import SwarmPeer
from swarmp2p.testing.memory_swarm import MemorySwarm, open_memory_swarm
from swarmp2p.testing.round_checks import (
    DEFAULT_TIMEOUT,
    MEMBER_NAMES,
    ROUNDS,
    StepLearner,
    check_weighted_mean_rounds,
    step_arguments,
)
from swarmp2p.testing.virtual_time import real_time

OpenControl: TypeAlias = Callable[[Key], AbstractAsyncContextManager[Control]]
"""A function that connects an account to one swarm's ledger."""
DeployControl: TypeAlias = Callable[[Config], AbstractAsyncContextManager[OpenControl]]
"""A function that creates the ledger of a new swarm."""

_NAMES = MEMBER_NAMES[:2]
_MAX_WEIGHT = 100
_ADDRESSES = ("/ip4/127.0.0.1/tcp/1",)
_NO_REPORT = ValidationReportFlag(0)


async def check_control(deploy: DeployControl, *, timeout: float = DEFAULT_TIMEOUT) -> None:
    """Check that an implementation of `Control` can carry a swarm. For an Ethereum node, use `check_chain` instead.

    On one ledger, the check tries the calls of a round, and some that must be refused. On another, two real peers merge
    a round, restart with new connections, and merge another. It does not try every rule of the contract, such as votes
    and deadlines. The accounts' keys are public, so use a ledger that holds nothing of value.

    Args:
        deploy: A function that takes a swarm's `Config`, and returns an async context manager that creates its ledger.
            That yields a function that takes a `Key`, and returns an async context manager for that account's `Control`.
        timeout: The seconds within which each of the two parts must finish.

    Raises:
        AssertionError: At the first check that fails.

    Example:
        ```python
        @asynccontextmanager
        async def deploy(config):
            ledger = MyLedger(config)
            yield lambda key: nullcontext(ledger.client(key))

        await check_control(deploy)
        ```
    """
    require_trio("check_control")
    with simplify_user_facing_errors(), real_time():
        async with open_memory_swarm(StepLearner(), _NAMES, **step_arguments(len(_NAMES))) as swarm:
            async with deploy(swarm.manifest.config()) as connect, AsyncExitStack() as stack:
                controls = [await stack.enter_async_context(connect(swarm.keys[name])) for name in _NAMES]
                with trio.move_on_after(timeout) as scope:
                    await _check_enrollment(swarm, *controls)
                    await _check_round_calls(*controls)
                assert not scope.cancelled_caught, "A call did not return within `timeout`"
            async with deploy(swarm.manifest.config()) as connect:
                await _check_in_swarm(swarm, connect, timeout)


def _manifest_on(control: Control, swarm: MemorySwarm) -> Manifest:
    return swarm.manifest.with_contract(swarm.manifest.chain_id, control.address)


async def _invite(swarm: MemorySwarm, control: Control, signer: str = _NAMES[0]) -> Invitation:
    member = await control.member(control.account)
    unsigned = new_invitation(_manifest_on(control, swarm), member, max_weight=_MAX_WEIGHT, days=365, now=time.time())
    return unsigned.signed(swarm.keys[signer], await control.domain())


async def _expect_refusal(call: Awaitable[object], subject: str) -> None:
    try:
        await call
    except TransactionFailed:
        return
    raise AssertionError(f"The ledger must refuse {subject} with TransactionFailed")


async def _check_enrollment(swarm: MemorySwarm, founder: Control, other: Control) -> None:
    config = swarm.manifest.config()
    assert founder.account == config.founders[0], "`account` must be the address of the connected key"
    assert await other.config() == config, "config() must return the configuration with which the ledger was created"
    assert await other.domain() == await founder.domain(), "domain() must be the same for all accounts"
    assert (await other.state()).head == config.genesis, "The head of a new swarm must be its initial model"
    forged = await _invite(swarm, other, signer=_NAMES[1])
    await _expect_refusal(
        other.enrol(forged.invite, forged.signatures, _ADDRESSES), "an invitation that no founder has signed"
    )
    for control in (founder, other):
        seen = await founder.state()
        invitation = await _invite(swarm, control)
        await control.enrol(invitation.invite, invitation.signatures, _ADDRESSES)
        while seen.member(control.account) is None:
            seen = await founder.wait_for_change(seen, 1.0)
    assert await founder.addresses() == dict.fromkeys((founder.account, other.account), _ADDRESSES), (
        "addresses() must return the multiaddrs with which each member has enrolled"
    )


async def _check_round_calls(founder: Control, other: Control) -> None:
    digest = bytes(range(32))
    await _expect_refusal(
        other.submit_update(1, digest, _MAX_WEIGHT + 1, 0, _NO_REPORT), "a weight above the invitation's limit"
    )
    await _expect_refusal(other.submit_update(2, digest, 1, 0, _NO_REPORT), "an update for another round")
    await other.submit_update(1, digest, 1, 0, _NO_REPORT)
    await _expect_refusal(other.submit_update(1, digest[::-1], 1, 0, _NO_REPORT), "a member's second update in a round")
    await founder.submit_update(1, digest[::-1], 1, 0, _NO_REPORT)
    view = await founder.state()
    assert view.phase is Phase.MERGING, "The last member's update must start the merge"
    await _expect_refusal(founder.finalize(1, 0, digest, [digest] * view.k, []), "a merged model without signatures")
    assert (await founder.result(1)).merged == NO_DIGEST, "result() must return no model for a round without a merge"


async def _check_in_swarm(swarm: MemorySwarm, connect: OpenControl, timeout: float) -> None:
    @asynccontextmanager
    async def open_peer(
        name: str, learner: Learner, *, weight: Callable[[], int] | None = None
    ) -> AsyncIterator[SwarmPeer]:
        with Home.open(swarm.folder / name) as home:
            async with connect(home.key) as control, swarm.network.open_host(home.key.secret) as host:
                manifest = _manifest_on(control, swarm)
                options: dict[str, Any] = {"learner": learner, "weight": weight, "content": swarm.stores[name]}
                invitation = await _invite(swarm, control)
                async with (
                    open_on(
                        manifest, manifest.config(), home, control, host, invitation=invitation, **options
                    ) as context,
                    SwarmPeer.running(context) as peer,
                ):
                    yield peer

    await check_weighted_mean_rounds(open_peer, _NAMES, timeout)
    async with connect(swarm.keys[_NAMES[0]]) as control:
        view = await control.state()
        assert (view.phase, view.merged_rounds) == (Phase.STOPPED, ROUNDS), "The swarm must stop at its round limit"
        assert (await control.result(view.head_round)).merged == view.head, "result() must return the merged model"
