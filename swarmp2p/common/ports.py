"""Selection of free TCP ports, outside the ephemeral range, for processes that start later."""

import contextlib
import random
import socket
from collections.abc import Iterable, Iterator
from pathlib import Path

from swarmp2p.core.errors import PortInUse

_EPHEMERAL_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_IANA_DYNAMIC_RANGE = (49152, 65535)
_LOWEST_PORT_TO_TRY = 10000
"""The lowest port that is chosen. Lower ports are commonly assigned to well-known services."""
_MAX_PORTS_TO_TRY = 1000


def free_ports(count: int, host: str = "127.0.0.1") -> list[int]:
    """Find distinct TCP ports that are currently free.

    Unlike binding to port 0, this avoids the kernel's ephemeral range (`ip_local_port_range` in ip(7)), where any
    outgoing connection could take the port before it is used. The kernel chooses only if no other port is free.

    Args:
        count: The number of ports.
        host: The local address on which they must be free.

    Returns:
        The ports. They are not reserved.

    Raises:
        PortInUse: Not enough ports are free.
    """
    with contextlib.ExitStack() as stack:
        ports: list[int] = []
        for port in [*_sample_non_ephemeral_ports(), *[0] * count]:
            if len(ports) == count:
                break
            with contextlib.suppress(OSError):
                ports.append(stack.enter_context(socket.create_server((host, port))).getsockname()[1])
    if len(ports) < count:
        raise PortInUse(
            f"Could not find {count} free ports on {host}.", "Stop some of the processes that listen on that address."
        )
    return ports


def require_free_ports(ports: Iterable[int], host: str) -> None:
    """Raise `PortInUse` if one of the TCP `ports` is in use on `host` or is listed twice."""
    with contextlib.ExitStack() as stack:
        for port in ports:
            try:
                stack.enter_context(socket.create_server((host, port)))
            except OSError as error:
                raise PortInUse(
                    f"Cannot listen on port {port} of {host}: {error.strerror}.",
                    "Choose another port, or pass 0 to select free ports automatically.",
                ) from None


def _sample_non_ephemeral_ports() -> Iterator[int]:
    lowest, highest = _ephemeral_port_range()
    eligible = [port for port in range(_LOWEST_PORT_TO_TRY, 65536) if not lowest <= port <= highest]
    # The order is random, so that two processes that search at the same time do not pick the same ports.
    return iter(random.SystemRandom().sample(eligible, min(_MAX_PORTS_TO_TRY, len(eligible))))


def _ephemeral_port_range() -> tuple[int, int]:
    try:
        lowest, highest = map(int, _EPHEMERAL_RANGE_FILE.read_text().split())
    except (OSError, ValueError):
        return _IANA_DYNAMIC_RANGE
    return lowest, highest
