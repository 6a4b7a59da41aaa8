"""Ctrl-C while a connection is being accepted ends a peer like any other Ctrl-C."""

import signal
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.dataplane.network.libp2p_patches import end_inbound_tasks_on_close


def test_an_interrupt_in_an_inbound_connection_reaches_the_main_task():
    async def accept(stream, multiaddr):
        signal.raise_signal(signal.SIGINT)

    async def listen(network):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(network._handle_inbound_connection, SimpleNamespace(close=None), None)

    async def main():
        network = SimpleNamespace(_handle_inbound_connection=accept)
        end_inbound_tasks_on_close(network)
        trio.lowlevel.spawn_system_task(listen, network)  # As py-libp2p's TCP listener does.
        await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt):
        trio.run(main)
