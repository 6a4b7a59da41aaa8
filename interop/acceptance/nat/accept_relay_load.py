"""A relay with 300 MB keeps serving its members while a former member floods it. All traffic is on loopback."""

import itertools
import re
import resource
import shlex
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio

from interop.support.cli_runner import LIMIT, Site
from swarmp2p.common.identity import Key
from swarmp2p.common.open_file_limit import raise_open_file_limit
from swarmp2p.common.ports import free_ports
from swarmp2p.common.relay_pass import CALL
from swarmp2p.dataplane.content.exchange.tls import ALPN_HTTP, SecureStream
from swarmp2p.dataplane.dialing.relay_access import read_relay_strings
from swarmp2p.dataplane.dialing.relay_listener import RelayListener
from swarmp2p.dataplane.dialing.relay_protocol import LISTEN, receive_exactly
from tests.dataplane.relay.test_standalone import FOUNDER, MEMBER, REVOKED, dialer_with
from tools.revisions import ROOT

pytestmark = pytest.mark.real_start

MEMORY_CAP = 300_000_000
CONNECTIONS = 2000
PAYLOAD = bytes(range(256)) * 4096
UNFINISHED = [
    (CALL, b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 520000\r\n\r\n" + bytes(500_000)),
    (CALL, b"CONNECT x HTTP/1.1\r\npadding: " + b"x" * 15_000),
    (CALL, f"CONNECT 0x{FOUNDER.address.hex()} HTTP/1.1\r\nhost: x\r\n\r\n".encode()),
    (LISTEN, b"\xff"),
]


def test_members_are_served_while_a_former_member_opens_2000_connections(tmp_path):
    raise_open_file_limit()
    unit = (ROOT / "examples/relay/swarmp2p-relay.service").read_text()
    command = re.search(r"ExecStart=\S+ (.*)", unit)[1].replace("/var/lib/", "").replace(":9464", ":0")
    command = re.sub(r"\S+:443", f"127.0.0.1:{free_ports(1)[0]}", command)
    with ExitStack() as stack:
        site = Site(stack, tmp_path)
        site.variables |= dict(re.findall(r"Environment=(\w+)=(.*)", unit))
        relay = site.start(*shlex.split(command))
        resource.prlimit(relay.process.pid, resource.RLIMIT_DATA, (MEMORY_CAP, MEMORY_CAP))
        metrics = relay.until(r"metrics are at (\S+)\n")[1]
        (string,) = read_relay_strings(tmp_path / "swarmp2p-relay/relay.txt")
        before = peak_memory(relay.process.pid)
        seconds = sorted(trio.run(flood_and_transfer, string.pass_for(FOUNDER.address), metrics))
        after = peak_memory(relay.process.pid)
        print(f"Peak resident memory: {before / 1e6:.0f} MB before the flood, and {after / 1e6:.0f} MB after it")
        print(
            f"{len(seconds)} calls with 1 MiB: median {seconds[len(seconds) // 2]:.2f} s, slowest {seconds[-1]:.2f} s"
        )
        assert after < MEMORY_CAP
        assert "too many keys that are not members" in relay.said
        assert len(relay.said.splitlines()) < 50
        assert str(string) not in relay.said


def peak_memory(pid):
    return 1024 * int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1])


async def flood_and_transfer(relay_pass, metrics):
    """Return the duration of each call between two members during the flood. A failed one raises its error."""
    founder = dialer_with(FOUNDER, relay_pass)
    member = dialer_with(MEMBER, relay_pass)
    guests = itertools.cycle([dialer_with(key) for key in (REVOKED, *(Key.generate() for _ in range(100)))])
    requests = itertools.cycle(UNFINISHED)
    scrape = partial(httpx.get, metrics, trust_env=False, timeout=LIMIT)
    held = []
    seconds = []

    async def send_payload(raw):
        with raw, suppress(OSError, trio.BrokenResourceError):
            await trio.lowlevel.wait_readable(raw)
            secure = await trio.to_thread.run_sync(partial(founder.pins.wrap_socket, raw, server=True, timeout=LIMIT))
            async with SecureStream(secure) as stream:
                await stream.send_all(PAYLOAD)
                await stream.receive_some()

    async def list_members(*keys):
        listener.set_members([key.address for key in keys])
        while not re.search(rf"relay_members\S+ {len(keys) + 1}.0", (await trio.to_thread.run_sync(scrape)).text):
            await trio.sleep(0.1)

    async def flood():
        while len(held) < CONNECTIONS:
            purpose, request = next(requests)
            with suppress(OSError, trio.BrokenResourceError):
                stream = await streams.enter_async_context(await next(guests).open_relay_stream(relay_pass, purpose))
                held.append(stream)
                await stream.send_all(request)

    with trio.fail_after(4 * LIMIT):
        async with AsyncExitStack() as streams, trio.open_nursery() as nursery:
            listener = RelayListener(
                founder, FOUNDER.address, partial(nursery.start_soon, send_payload), takes_guests=True
            )
            nursery.start_soon(listener.run)
            await list_members(MEMBER, REVOKED)
            await list_members(MEMBER)
            for _ in range(32):
                nursery.start_soon(flood)
            is_last = False
            while not is_last:
                is_last = len(held) >= CONNECTIONS
                started_at = trio.current_time()
                async with SecureStream(await member.connect(FOUNDER.address, ALPN_HTTP)) as stream:
                    assert await receive_exactly(stream, len(PAYLOAD)) == PAYLOAD
                seconds.append(trio.current_time() - started_at)
                await trio.sleep(0.2)
            nursery.cancel_scope.cancel()
    return seconds
