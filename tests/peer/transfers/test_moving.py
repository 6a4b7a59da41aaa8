"""Publishing a peer's changed network address to the contract."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.abc import Clock

from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.core.types import Address
from swarmp2p.peer.chain.chain_watcher import OWN_MULTIADDR_CHECK_INTERVAL, publish_own_multiaddr_changes

ME, OTHER = b"m" * 20, b"o" * 20


class FakeContract:
    """Stores addresses and counts transactions."""

    account = ME

    def __init__(self) -> None:
        self.kept: dict[Address, tuple[str, ...]] = {ME: ("home",)}
        self.paid = 0
        self.down = False

    async def addresses(self) -> dict[Address, tuple[str, ...]]:
        if self.down:
            raise ChainUnreachable("no answer")
        return self.kept

    async def set_addresses(self, addresses: list[str]) -> None:
        self.kept[ME] = tuple(addresses)
        self.paid += 1


async def wait_for_checks(count: int) -> None:
    await trio.sleep(count * OWN_MULTIADDR_CHECK_INTERVAL + 1)


@pytest.fixture
async def moved(nursery: trio.Nursery) -> Any:
    """A member at the address "home", connected to one other member."""
    contract, here, connected = FakeContract(), ["home"], {OTHER}
    host: Any = SimpleNamespace(multiaddrs=lambda: list(here), connected=lambda: frozenset(connected))
    nursery.start_soon(publish_own_multiaddr_changes, contract, host, lambda: [ME, OTHER])
    await trio.sleep(1)  # let the first check run
    return SimpleNamespace(contract=contract, here=here, connected=connected)


async def test_new_address_is_published_once_it_is_stable(moved: Any, autojump_clock: Clock) -> None:
    moved.connected.clear()
    for place in ("train", "café", "work"):
        moved.here[:] = [place]
        await wait_for_checks(1)
        assert moved.contract.paid == 0
    await wait_for_checks(5)
    assert (moved.contract.kept[ME], moved.contract.paid) == (("work",), 1)


async def test_address_is_not_published_while_all_members_are_connected(moved: Any, autojump_clock: Clock) -> None:
    moved.here[:] = ["work"]
    await wait_for_checks(5)
    assert moved.contract.paid == 0


async def test_address_publication_is_retried_after_a_chain_outage(moved: Any, autojump_clock: Clock) -> None:
    moved.connected.clear()
    moved.contract.down, moved.here[:] = True, ["work"]
    await wait_for_checks(3)
    moved.contract.down = False
    await wait_for_checks(1)
    assert moved.contract.kept[ME] == ("work",)
