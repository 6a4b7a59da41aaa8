"""Measurement of this peer's upload rate from the transfers that it serves anyway.

A transfer lasts from its first byte until its receiver confirms the last, so no buffer or proxy can shorten it. The bytes
of any set of transfers, divided by the time during which one of them ran, are a lower bound on the link's rate. The meter
takes the best of three such sets: all receivers, their faster majority, and that majority's fastest transfers. Neither a
slow receiver nor a busy moment then makes the link look slow, and one neighbor does not make it look fast.

For example, three receivers ask for 1 MB each at once, and confirm after 0.01, 2 and 10 seconds. The rate is 1 MB/s.
"""

import math
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from ipaddress import ip_address, ip_network
from itertools import chain
from typing import NamedTuple

from swarmp2p.core.types import CHUNK_SIZE, Address

MIN_MEASURED_BYTES = 2 * CHUNK_SIZE
"""The least data over which a rate is computed. A traffic shaper lets a smaller burst through at any speed."""
LATENCY_ALLOWANCE = 1.0
"""Seconds that transfers may lose to TCP's slow start, and to acknowledgments that queue on the receivers' uplinks."""
MAX_LATENCY_SHARE = 2 / 3
"""The allowance at most triples a rate. The merge plan has about that much room to spare."""
MAX_TRANSFERS = 4096
_LOCAL_NETWORKS = [
    *map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "fc00::/7", "fe80::/10"))
]


class Transfer(NamedTuple):
    start: float
    end: float
    size: int


def is_on_local_network(host: str) -> bool:
    address = ip_address(host)
    address = getattr(address, "ipv4_mapped", None) or address
    return any(address in network for network in _LOCAL_NETWORKS)


class UploadMeter:
    """The rate at which this peer's uploads have arrived. Thread-safe.

    Receivers on the local network count only as long as there has never been another, as in a swarm within one VPN.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._transfers: deque[tuple[Address, Transfer]] = deque(maxlen=MAX_TRANSFERS)
        self._has_distant_receiver = False

    def record(self, receiver: Address, transfer: Transfer, *, is_local: bool) -> None:
        with self._lock:
            if not (is_local or self._has_distant_receiver):
                self._has_distant_receiver = True
                self._transfers.clear()
            if not (is_local and self._has_distant_receiver):
                self._transfers.append((receiver, transfer))

    def take_rate(self, *, has_slow_receivers: bool = False) -> float | None:
        """Return the rate in bytes per second since the last call, or None if too little was uploaded.

        Receivers with much slower uplinks delay their acknowledgments, so that part of the time then does not count.
        """
        by_receiver: defaultdict[Address, list[Transfer]] = defaultdict(list)
        with self._lock:
            for receiver, transfer in self._transfers:
                by_receiver[receiver].append(transfer)
            self._transfers.clear()
        ranked = sorted(by_receiver.values(), key=_rate, reverse=True)
        majority = ranked[: len(ranked) // 2 + 1]
        sets = [[*chain(*ranked)], [*chain(*majority)], [*chain(*map(_fastest, majority))]]
        latency = LATENCY_ALLOWANCE if has_slow_receivers else 0.0
        large = [each for each in sets if sum(item.size for item in each) >= MIN_MEASURED_BYTES]
        return max((_rate(each, latency) for each in large), default=None)


def _fastest(transfers: list[Transfer]) -> list[Transfer]:
    """Return the fastest transfer that is more than a burst, or all transfers if there is none."""
    large = [[each] for each in transfers if each.size >= MIN_MEASURED_BYTES]
    return max(large, key=_rate, default=transfers)


def _rate(transfers: Iterable[Transfer], latency: float = 0.0) -> float:
    size = 0
    seconds = 0.0
    busy_until = -math.inf
    for transfer in sorted(transfers):
        size += transfer.size
        seconds += max(0.0, transfer.end - max(transfer.start, busy_until))
        busy_until = max(busy_until, transfer.end)
    return size / max(seconds - min(latency, MAX_LATENCY_SHARE * seconds), 1e-6)


class TransferTimer:
    """The responses on one connection that await their receiver's confirmation."""

    def __init__(self, record: Callable[[Transfer], None]) -> None:
        self._record = record
        self._start = 0.0
        self._size = 0

    def count(self, size: int) -> None:
        """Add bytes that are about to be sent."""
        if not self._size:
            self._start = time.monotonic()
        self._size += size

    def confirm(self) -> None:
        if self._size:
            self._record(Transfer(self._start, time.monotonic(), self._size))
        self._size = 0
