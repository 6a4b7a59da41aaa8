"""Virtual cables that delay and drop packets, even on kernels without `tc netem`.

Each cable is a pair of TAP devices, between which a process copies frames. TCP's handshakes, windows and
retransmissions are therefore real. `DelayLine` starts that process by running this file.
"""

import contextlib
import fcntl
import json
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from random import Random

TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
TAP_FLAGS = 0x0002 | 0x1000 | 0x4000
"""IFF_TAP | IFF_NO_PI | IFF_VNET_HDR from linux/if_tun.h, which select Ethernet frames with a prefix about offloads."""
OFFLOAD_FLAGS = 0x01 | 0x02
"""TUN_F_CSUM | TUN_F_TSO4."""
PREFIX_BYTES = 10
MAX_FRAME_BYTES = 66_000
MAX_FRAMES_PER_READ = 64
"""The number of frames read from one device before the other devices are served."""
ETHERTYPE = slice(PREFIX_BYTES + 12, PREFIX_BYTES + 14)
IPV4 = b"\x08\x00"
IP_ADDRESSES = slice(PREFIX_BYTES + 26, PREFIX_BYTES + 34)
"""The position of the source and destination addresses in an IPv4 frame."""


def open_tap(name: str, *, offloads: bool = False) -> int:
    """Create a TAP device, which exists for as long as the returned descriptor is open."""
    try:
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), TAP_FLAGS))
        fcntl.ioctl(device, TUNSETOFFLOAD, OFFLOAD_FLAGS if offloads else 0)
    except OSError as error:
        raise SystemExit(f"error: links with a delay need /dev/net/tun: {error.strerror}. Run it as root.") from None
    return device


@dataclass(frozen=True)
class Direction:
    """One direction of a cable, between the descriptors of two devices."""

    source: int
    target: int
    far: Collection[tuple[str, str]]
    """The source and destination addresses of the packets to delay or drop.

    Other packets pass immediately. So does ARP, which in a real network reaches only the next router.
    """


class DelayLine:
    """The process that forwards frames. It takes ownership of the descriptors, and never outlives its parent.

    Args:
        directions: Both directions of every cable.
        delay: The one-way delay in seconds.
        loss: The fraction of packets to drop.
    """

    def __init__(self, directions: Sequence[Direction], delay: float, loss: float) -> None:
        devices = {direction.source for direction in directions}
        config = json.dumps(
            {"directions": [asdict(direction) for direction in directions], "delay": delay, "loss": loss}
        )
        self._process = subprocess.Popen(
            [sys.executable, __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=devices, text=True
        )
        for device in devices:
            os.close(device)
        print(config, file=self._process.stdin, flush=True)
        assert self._process.stdout is not None
        if not self._process.stdout.readline():
            raise SystemExit("error: the process that delays packets has ended.")

    def close(self) -> tuple[int, int]:
        """Stop the process, and return the numbers of delayed and dropped packets."""
        delayed, lost = map(int, self._process.communicate()[0].split() or (0, 0))
        return delayed, lost


def forward_frames(directions: Sequence[Direction], delay: float, loss: float) -> tuple[int, int]:
    """Copy frames until standard input closes, and return the numbers of delayed and dropped packets."""
    far = {
        direction.source: {socket.inet_aton(a) + socket.inet_aton(b) for a, b in direction.far}
        for direction in directions
    }
    targets = {direction.source: direction.target for direction in directions}
    in_flight: deque[tuple[float, int, bytes]] = deque()
    """All frames have the same delay, so the queue is sorted by delivery time."""
    rng = Random(0)
    delayed = 0
    lost = 0
    while True:
        pause = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for source in select.select([0, *targets], [], [], pause)[0]:
            if source == 0:
                return delayed, lost
            for frame in _read_frames(source):
                if frame[ETHERTYPE] != IPV4 or frame[IP_ADDRESSES] not in far[source]:
                    _write_frame(targets[source], frame)
                elif rng.random() < loss:
                    lost += 1
                else:
                    delayed += 1
                    in_flight.append((time.monotonic() + delay, targets[source], frame))
        now = time.monotonic()
        while in_flight and in_flight[0][0] <= now:
            _write_frame(*in_flight.popleft()[1:])


def _read_frames(device: int) -> list[bytes]:
    frames: list[bytes] = []
    with contextlib.suppress(BlockingIOError):
        while len(frames) < MAX_FRAMES_PER_READ:
            frames.append(os.read(device, MAX_FRAME_BYTES))
    return frames


def _write_frame(device: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # The device is down.
        os.write(device, frame)


if __name__ == "__main__":
    config = json.loads(sys.stdin.readline())
    print(flush=True)
    print(
        *forward_frames([Direction(**direction) for direction in config["directions"]], config["delay"], config["loss"])
    )
