"""The system call filter, evaluated for both architectures against the kernel's own numbers."""

import errno
import re
import socket
import struct
from pathlib import Path

import pytest

from swarmp2p.sandbox.seccomp import AUDIT_ARCH_BY_MACHINE, BLOCKED_SYSCALLS, build_filter

HEADERS = {"x86_64": "x86_64-linux-gnu/asm/unistd_64.h", "aarch64": "asm-generic/unistd.h"}


def evaluate(program: bytes, architecture: int, number: int, *arguments: int) -> int | None:
    """Run a BPF program, and return the error number that it gives the call, or None if it allows the call."""
    data = struct.pack("<IIQ6Q", number, architecture, 0, *arguments, *[0] * (6 - len(arguments)))
    position = value = 0
    while True:
        code, if_true, if_false, constant = struct.unpack_from("<HBBI", program, 8 * position)
        position += 1
        if code == 0x06:
            return None if constant == 0x7FFF0000 else constant ^ 0x00050000
        if code == 0x20:
            (value,) = struct.unpack_from("<I", data, constant)
        else:
            holds = {0x15: value == constant, 0x35: value >= constant, 0x45: value & constant}[code]
            position += if_true if holds else if_false


@pytest.mark.parametrize("machine", AUDIT_ARCH_BY_MACHINE)
def test_the_filter_blocks_the_named_calls_and_no_others(machine: str) -> None:
    header = Path("/usr/include", HEADERS[machine])
    if not header.exists():
        pytest.skip("needs the kernel's headers")
    numbers = {name: int(number) for name, number in re.findall(r"#define __NR_(\w+)\s+(\d+)", header.read_text())}
    program, architecture = build_filter(machine), AUDIT_ARCH_BY_MACHINE[machine]

    def result(name: str, *arguments: int) -> int | None:
        return evaluate(program, architecture, numbers[name], *arguments)

    blocked = {name: errno.EPERM for calls in BLOCKED_SYSCALLS.values() for name in calls} | {"clone3": errno.ENOSYS}
    assert {name: error for name in numbers if (error := result(name, socket.AF_UNIX))} == blocked
    assert result("clone", 0x10000000) == result("ioctl", 0, 1 << 32 | 0x5412) == errno.EPERM
    assert result("socket", socket.AF_VSOCK) == result("socket", socket.AF_NETLINK, 3, 9) == errno.EAFNOSUPPORT
    assert result("socket", socket.AF_INET6) is result("socket", socket.AF_NETLINK, 3, 0) is None
    assert evaluate(program, 0x40000003, 1) == evaluate(program, architecture, 0x40000001) == errno.ENOSYS
