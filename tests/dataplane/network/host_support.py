"""Connected libp2p hosts on loopback, their keys, and an echo protocol."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import trio

from swarmp2p.common.identity import Key
from swarmp2p.core.types import Address
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.dataplane.network.interface import Stream

TOPIC = "/swarmp2p/1/1/0x00/test"
SEED = 20_261_126


def key(name: str) -> Key:
    return Key.from_seed(f"host test {name}")


@asynccontextmanager
async def hosts(count: int) -> AsyncIterator[list[Libp2pHost]]:
    """Yield hosts that are each connected to the first one."""
    with trio.fail_after(60):
        async with AsyncExitStack() as stack:
            made = [await stack.enter_async_context(open_host(key(str(i)).secret)) for i in range(count)]
            for host in made[1:]:
                host.know(made[0].multiaddrs())
            await made[0].wait_connected([host.address for host in made[1:]])
            for host in made[1:]:
                await host.wait_connected([made[0].address])
            yield made


async def echo(stream: Stream, _: Address) -> None:
    while data := await stream.receive_some(65_536):
        await stream.send_all(data)


async def converse(host: Libp2pHost, peer: Address, data: bytes) -> bytes:
    """Send `data` to the peer's echo handler and return the reply."""
    stream = await host.open_stream(peer, "/test/echo")
    received = bytearray()

    async def send() -> None:
        await stream.send_all(data)
        await stream.send_eof()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        while piece := await stream.receive_some(65_536):
            received += piece
    await stream.aclose()
    return bytes(received)
