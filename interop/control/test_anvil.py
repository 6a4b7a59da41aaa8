"""Anvil passes the chain conformance check, and runs a swarm without gas fees or without empty blocks."""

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
from tests.long_runs import long_cases
from tests.peer.on_chain import NAMES, Peers

pytestmark = needs_anvil
ROUNDS = 3


async def gas_paid(swarm: Peers, name: str) -> int:
    """Return the wei that a member has spent on gas, or 0 if it was never funded."""
    key = load_key(swarm.founded.home(name) / KEY_FILE)
    balance = await swarm.rpc.number("eth_getBalance", f"0x{key.address.hex()}", "latest")
    return TOP_UP_TARGET_BALANCE_WEI - balance if balance else 0


async def test_anvil_conforms() -> None:
    async with trio.open_nursery() as nursery:
        endpoint = await nursery.start(run_anvil)
        await check_chain(endpoint.url, endpoint.chain_id)
        nursery.cancel_scope.cancel()


async def test_swarm_finishes_without_gas_fees(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of RPC requests is printed to show the cost of polling."""
    counts, send = Counter[str](), ProxyAwareTransport.handle_async_request

    async def counted(self: ProxyAwareTransport, request: httpx.Request) -> httpx.Response:
        counts[(await request.aread()).partition(b'"method":"')[2].partition(b'"')[0].decode()] += 1
        return await send(self, request)

    async def skip_funding(*_: object) -> bool:
        return False

    monkeypatch.setattr(ProxyAwareTransport, "handle_async_request", counted)
    for module in (founding, local_swarm, startup):
        monkeypatch.setattr(module, "fund", skip_funding)
    async with open_anvil_swarm(tmp_path, rounds=ROUNDS, free_gas=True) as swarm:
        begun = trio.current_time()
        counts.clear()
        async with swarm.running():
            pass
        per_round = {method: round(count / ROUNDS / len(NAMES), 1) for method, count in sorted(counts.items())}
        print(f"{sum(per_round.values()):.0f} requests a member and round", per_round)
        await swarm.check_ended(ROUNDS)
        spent = [await gas_paid(swarm, name) for name in NAMES]
        assert not any(spent)
        print(f"{(trio.current_time() - begun) / ROUNDS:.2f} s a round")


@pytest.mark.parametrize("block_time", [None, *long_cases([DEFAULT_BLOCK_TIME])])
async def test_deadlines_pass_without_blocks(tmp_path: Path, block_time: float | None) -> None:
    """Without transactions the latest block's timestamp can stand still, so members must rely on their own clocks."""
    settings = {"collect_timeout": 3, "grace": 1, "min_updates": 3}
    async with open_anvil_swarm(tmp_path, rounds=4, block_time=block_time, **settings) as swarm:
        missing = swarm.learners["dave"]
        missing.hold_at = 2
        async with swarm.running():
            await swarm.until(lambda view: view.round == 2 and view.count == 3)
            begun = trio.current_time()
            await swarm.until(lambda view: view.phase is Phase.MERGING or view.round == 3)
            print(f"went on without one member after {trio.current_time() - begun:.1f} s")
            missing.go_on.set()
        await swarm.check_ended(4)
