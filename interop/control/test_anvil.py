"""Anvil, another implementation of Ethereum, has to pass the checks that the embedded chain passes, and to carry a swarm
whether or not it makes empty blocks and wants money."""

from collections import Counter
from pathlib import Path

import httpx
import pytest
import trio

from interop.support.swarm_on_anvil import needs_anvil, open_anvil_swarm
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.http_client import ProxyAwareTransport
from swarmp2p.common.identity import load_key
from swarmp2p.control.admin import founding
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI
from swarmp2p.control.devchain.anvil import DEFAULT_BLOCK_TIME, run_anvil
from swarmp2p.core.types import Phase
from swarmp2p.peer import startup
from swarmp2p.testing import local_swarm
from swarmp2p.testing.chain_checks import check_chain
from tests.peer.on_chain import NAMES, Peers

pytestmark = needs_anvil
ROUNDS = 12


async def gas_paid(swarm: Peers, name: str) -> int:
    """Wei that a member has paid for gas, if it had play money."""
    key = load_key(swarm.founded.home(name) / KEY_FILE)
    balance = await swarm.rpc.number("eth_getBalance", f"0x{key.address.hex()}", "latest")
    return TOP_UP_TARGET_BALANCE_WEI - balance if balance else 0


async def test_anvil_conforms() -> None:
    async with trio.open_nursery() as nursery:
        endpoint = await nursery.start(run_anvil)
        await check_chain(endpoint.url, endpoint.chain_id)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("free_gas", [False, True])
async def test_a_swarm_with_and_without_fees(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_gas: bool) -> None:
    """How many requests that takes is printed: polling is to stay cheap."""
    counts, send = Counter[str](), ProxyAwareTransport.handle_async_request

    async def counted(self: ProxyAwareTransport, request: httpx.Request) -> httpx.Response:
        counts[(await request.aread()).partition(b'"method":"')[2].partition(b'"')[0].decode()] += 1
        return await send(self, request)

    async def penniless(*_: object) -> bool:
        return False

    monkeypatch.setattr(ProxyAwareTransport, "handle_async_request", counted)
    for module in (founding, local_swarm, startup) if free_gas else ():
        monkeypatch.setattr(module, "fund", penniless)
    async with open_anvil_swarm(tmp_path, rounds=ROUNDS, free_gas=free_gas) as swarm:
        begun = trio.current_time()
        counts.clear()
        with trio.fail_after(90):
            async with swarm.running():
                pass
        per_round = {method: round(count / ROUNDS / len(NAMES), 1) for method, count in sorted(counts.items())}
        print(f"{sum(per_round.values()):.0f} requests a member and round", per_round)
        await swarm.check_ended(ROUNDS)
        spent = [await gas_paid(swarm, name) for name in NAMES]
        assert not any(spent) if free_gas else all(spent)
        print(f"{(trio.current_time() - begun) / ROUNDS:.2f} s a round")


@pytest.mark.parametrize("block_time", [None, DEFAULT_BLOCK_TIME])
async def test_deadlines_pass_without_blocks(tmp_path: Path, block_time: float | None) -> None:
    """One member sends nothing, and for a while nobody does: the time of the latest block stands still, and the others
    have to extend the round by their own clocks. So, too, with an interval."""
    settings = {"collect_timeout": 3, "grace": 1, "min_updates": 3}
    async with open_anvil_swarm(tmp_path, rounds=4, block_time=block_time, **settings) as swarm:
        missing = swarm.learners["dave"]
        missing.hold_at = 2
        with trio.fail_after(60):
            async with swarm.running():
                await swarm.until(lambda view: view.round == 2 and view.count == 3)
                begun = trio.current_time()
                await swarm.until(lambda view: view.phase is Phase.MERGING or view.round == 3)
                print(f"went on without one member after {trio.current_time() - begun:.1f} s")
                missing.go_on.set()
            await swarm.check_ended(4)
