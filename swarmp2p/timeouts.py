"""Network timeouts in seconds. For an unusual environment, such as a slow node, set them before opening a peer.

The time that a round waits for its members is not set here. It is agreed in the manifest, or is a local setting of the
peer (`swarmp2p.PeerSettings`).

All timeouts for other machines, both here and in constants elsewhere, assume round trips of up to `NEAR`. If
`round_trip` is set under `[local]`, `scale_for_latency` lengthens them in proportion. Most also grow while the process is
short of CPU time (docs/guides/operations/scale-and-latency.md).

Example:
    ```python
    from swarmp2p import timeouts

    timeouts.DIAL = 30.0
    ```
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from swarmp2p.cpu_load import LoadMeter, is_load_ignored

NEAR = 0.25
"""The longest round-trip time, in seconds, for which timeouts are not lengthened."""

QUEUE_FACTOR = 6
"""The factor by which connecting may take longer in a swarm of eight or more, whose members all queue at one hub."""

_queue_conditions: list[Callable[[], bool]] = []
_assumed_round_trip_times: list[float] = []
_load_meter = LoadMeter()


@contextmanager
def assume_round_trip_time(round_trip: float) -> Iterator[None]:
    """Lengthen this process's timeouts to suit a round-trip time of `round_trip` seconds, within the `with` block.

    If several blocks are active, the longest time applies. Such a block is active while a peer is open, and while an
    RPC client for a swarm's configured chain is open.
    """
    _assumed_round_trip_times.append(round_trip)
    try:
        yield
    finally:
        _assumed_round_trip_times.remove(round_trip)


def longest_round_trip_time() -> float:
    """Return the longest round-trip time in seconds that is currently configured in this process, or 0 if there is none."""
    return max(_assumed_round_trip_times.copy(), default=0.0)


def scale_for_latency(seconds: float, round_trip: float | None = None) -> float:
    """Lengthen a network timeout in proportion to the round-trip time.

    Args:
        seconds: The timeout that suits a nearby machine.
        round_trip: The round-trip time in seconds. Defaults to the longest one currently configured in this process.

    Returns:
        The scaled timeout in seconds. It is never shorter than `seconds`.
    """
    return seconds * max(1.0, (longest_round_trip_time() if round_trip is None else round_trip) / NEAR)


def load_factor() -> float:
    """Return 1, or up to 16 while this process is short of CPU time."""
    return 1.0 if is_load_ignored() else _load_meter.factor()


def scale_for_load(seconds: float) -> float:
    """Lengthen a delay or the interval of periodic work while this process is short of CPU time."""
    return seconds * load_factor()


def adapt(seconds: float) -> float:
    """Lengthen a network timeout for the round-trip time or for the current load, whichever needs more."""
    return max(scale_for_latency(seconds), scale_for_load(seconds))


@contextmanager
def assume_queues(condition: Callable[[], bool]) -> Iterator[None]:
    """Make `allow_for_queues` lengthen this process's timeouts whenever `condition` holds, within the `with` block."""
    _queue_conditions.append(condition)
    try:
        yield
    finally:
        _queue_conditions.remove(condition)


def expects_queues() -> bool:
    """Return whether the condition of an active `assume_queues` block holds."""
    return any(condition() for condition in _queue_conditions.copy())


def allow_for_queues(seconds: float) -> float:
    """Lengthen the timeout of a handshake like `adapt`, and further if it may wait behind those of many other members.

    A peer cannot measure the hub's load. If it gave up and tried again, it would waste the hub's work and add more.
    """
    return adapt(seconds) * (QUEUE_FACTOR if expects_queues() else 1)


# Other members

DIAL = 5.0
"""The timeout for connecting to a member's address."""
STREAM = 5.0
"""The timeout for opening a stream on an existing connection."""
CONNECT = 2.0
"""The timeout for opening a content exchange connection. Without such a connection, the network's streams are used."""
HANDSHAKE = 5.0
"""The timeout for the TLS handshake of a content exchange connection, and for the greeting that precedes it."""
SYNC = 5.0
"""The timeout for a member to report the messages that it has received in a round."""
MESSAGE = 2.0
"""The timeout for delivering a message directly to all members, after which it is also sent by gossip.

A member that cannot be dialed is detected sooner.
"""

# IPFS nodes

DIAL_IPFS = 10.0
"""The timeout for connecting to an IPFS node that is not a member."""
IPFS_CONNECT = 5.0
"""The timeout for connecting to the API of this peer's own IPFS node."""
IPFS_ANSWER = 120.0
"""The timeout for a response from the API of this peer's own IPFS node."""

# The chain

NODE_ANSWER = 10.0
"""The timeout for a response from a blockchain node, after which the next node is tried."""
BUSY_NODE = 120.0
"""The time to wait for a blockchain node that is rate-limiting requests, syncing or indexing."""
TRANSACTION = 180.0
"""The timeout for a transaction to be mined. It is then abandoned, but stays in the journal."""
RAISE_FEES = 30.0
"""The time after which a pending transaction is resubmitted with higher fees."""
SIGNER = 300.0
"""The timeout for an owner's external signing program. A person may have to find the device and press a button."""
