"""Builds the seccomp filter of the sandbox as a classic BPF program, which needs neither a compiler nor libseccomp."""

import errno
import socket
import struct

AUDIT_ARCH_BY_MACHINE = {"x86_64": 0xC000003E, "aarch64": 0xC00000B7}
"""The kernel's AUDIT_ARCH values. System call numbers below are listed in the same order."""
BLOCKED_SYSCALLS: dict[str, dict[str, tuple[int, int]]] = {
    "kernel keyrings": {"add_key": (248, 217), "request_key": (249, 218), "keyctl": (250, 219)},
    "namespaces and mounts": {
        "unshare": (272, 97), "setns": (308, 268), "mount": (165, 40), "umount2": (166, 39), "pivot_root": (155, 41),
        "chroot": (161, 51), "open_tree": (428, 428), "move_mount": (429, 429), "fsopen": (430, 430),
        "fsconfig": (431, 431), "fsmount": (432, 432), "fspick": (433, 433), "mount_setattr": (442, 442),
        "open_by_handle_at": (304, 265),
    },
    "access to other processes": {
        "ptrace": (101, 117), "process_vm_readv": (310, 270), "process_vm_writev": (311, 271), "kcmp": (312, 272),
        "pidfd_getfd": (438, 438),
    },
    "io_uring": {"io_uring_setup": (425, 425), "io_uring_enter": (426, 426), "io_uring_register": (427, 427)},
    "kernel administration and tracing": {
        "bpf": (321, 280), "perf_event_open": (298, 241), "userfaultfd": (323, 282), "syslog": (103, 116),
        "fanotify_init": (300, 262), "init_module": (175, 105), "finit_module": (313, 273), "delete_module": (176, 106),
        "kexec_load": (246, 104), "kexec_file_load": (320, 294), "reboot": (169, 142), "swapon": (167, 224),
        "swapoff": (168, 225), "acct": (163, 89), "quotactl": (179, 60),
    },
}  # fmt: skip
SYSCALL_RESTRICTION_DESCRIPTIONS = (
    "`clone` cannot create namespaces, and `clone3` is unavailable",
    "`socket` and `socketpair` accept only Unix, IPv4, IPv6 and routing netlink sockets",
    "`ioctl` cannot inject terminal input",
    "system calls of other architectures, such as 32-bit calls, are unavailable",
)
_RESTRICTED_SYSCALL_NUMBERS = {
    "clone": (56, 220),
    "clone3": (435, 435),
    "socket": (41, 198),
    "socketpair": (53, 199),
    "ioctl": (16, 29),
}
_CLONE_NAMESPACE_FLAGS = 0x7E020000
_TIOCSTI, _TIOCLINUX = 0x5412, 0x541C
_AF_NETLINK, _NETLINK_ROUTE = 16, 0
_X32_SYSCALL_BIT = 0x40000000

_BPF_LOAD_WORD, _BPF_JUMP_IF_EQUAL, _BPF_JUMP_IF_AT_LEAST, _BPF_JUMP_IF_ANY_BIT, _BPF_RETURN = (
    0x20,
    0x15,
    0x35,
    0x45,
    0x06,
)
_SYSCALL_NUMBER_OFFSET, _SECCOMP_DATA_ARCH_OFFSET, _SYSCALL_ARGUMENTS_OFFSET = 0, 4, 16
"""Offsets in the kernel's `seccomp_data`."""


def _pack_bpf_instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return struct.pack("<HBBI", code, skip_if_true, skip_if_false, value)


def _bpf_return_errno_instruction(number: int) -> bytes:
    return _pack_bpf_instruction(_BPF_RETURN, 0x00050000 | number)


def _bpf_conditional_block(test: int, value: int, *body: bytes) -> list[bytes]:
    return [_pack_bpf_instruction(test, value, 0, len(body)), *body]


def _bpf_load_syscall_argument(index: int) -> bytes:
    """Return the BPF instruction that loads the lower 32 bits of a system call's argument. The kernel ignores the upper
    bits of all arguments that are checked here.
    """
    return _pack_bpf_instruction(_BPF_LOAD_WORD, _SYSCALL_ARGUMENTS_OFFSET + 8 * index)


def build_filter(machine: str) -> bytes:
    """Return the seccomp BPF system call filter for the CPU architecture `machine`, which is a key of
    `AUDIT_ARCH_BY_MACHINE`.
    """
    column = [*AUDIT_ARCH_BY_MACHINE].index(machine)
    allow, deny, missing = (
        _pack_bpf_instruction(_BPF_RETURN, 0x7FFF0000),
        _bpf_return_errno_instruction(errno.EPERM),
        _bpf_return_errno_instruction(errno.ENOSYS),
    )
    families = [_bpf_load_syscall_argument(0)]
    for family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6):
        families += _bpf_conditional_block(_BPF_JUMP_IF_EQUAL, family, allow)
    families += _bpf_conditional_block(
        _BPF_JUMP_IF_EQUAL,
        _AF_NETLINK,
        _bpf_load_syscall_argument(2),
        *_bpf_conditional_block(_BPF_JUMP_IF_EQUAL, _NETLINK_ROUTE, allow),
    )
    families.append(_bpf_return_errno_instruction(errno.EAFNOSUPPORT))
    checks = {
        "clone": [
            _bpf_load_syscall_argument(0),
            *_bpf_conditional_block(_BPF_JUMP_IF_ANY_BIT, _CLONE_NAMESPACE_FLAGS, deny),
            allow,
        ],
        "clone3": [missing],  # A filter cannot read its flags. The C library falls back to clone.
        "socket": families,
        "socketpair": families,
        "ioctl": [
            _bpf_load_syscall_argument(1),
            *_bpf_conditional_block(_BPF_JUMP_IF_EQUAL, _TIOCSTI, deny),
            *_bpf_conditional_block(_BPF_JUMP_IF_EQUAL, _TIOCLINUX, deny),
            allow,
        ],
    }
    program = [
        _pack_bpf_instruction(_BPF_LOAD_WORD, _SECCOMP_DATA_ARCH_OFFSET),
        _pack_bpf_instruction(_BPF_JUMP_IF_EQUAL, AUDIT_ARCH_BY_MACHINE[machine], 1, 0),
        missing,
    ]
    program += [
        _pack_bpf_instruction(_BPF_LOAD_WORD, _SYSCALL_NUMBER_OFFSET),
        *_bpf_conditional_block(_BPF_JUMP_IF_AT_LEAST, _X32_SYSCALL_BIT, missing),
    ]
    for name, body in checks.items():
        program += _bpf_conditional_block(_BPF_JUMP_IF_EQUAL, _RESTRICTED_SYSCALL_NUMBERS[name][column], *body)
    for calls in BLOCKED_SYSCALLS.values():
        for numbers in calls.values():
            program += _bpf_conditional_block(_BPF_JUMP_IF_EQUAL, numbers[column], deny)
    return b"".join([*program, allow])
