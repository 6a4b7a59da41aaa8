"""The first code that runs in the sandbox. It applies the limits and Landlock rules, and then executes the script's Python.

It runs as `python -I -S launcher.py SETTINGS COMMAND…` and imports only the standard library, so no package that the script
brings can run before it.
"""

import contextlib
import ctypes
import json
import os
import resource
import select
import struct
import sys
import threading

_SYS_LANDLOCK_CREATE_RULESET, _SYS_LANDLOCK_ADD_RULE, _SYS_LANDLOCK_RESTRICT_SELF = 444, 445, 446
"""Landlock's system calls, which have the same numbers on all supported architectures."""
_LANDLOCK_ACCESS_WRITE_FILE, _LANDLOCK_ACCESS_REFER, _LANDLOCK_ACCESS_RESOLVE_UNIX = 1 << 1, 1 << 13, 1 << 16
_LANDLOCK_ACCESS_REMOVE_AND_MAKE, _LANDLOCK_ACCESS_TRUNCATE = sum(1 << bit for bit in range(4, 13)), 1 << 14
_MIN_LANDLOCK_ABI_FOR_REFER, _MIN_LANDLOCK_ABI_FOR_TRUNCATE, _MIN_LANDLOCK_ABI_FOR_UNIX_SOCKETS = 2, 3, 9
_LANDLOCK_RULE_PATH_BENEATH = 1
_PR_SET_DUMPABLE, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER, _BPF_INSTRUCTION_BYTES = 4, 22, 38, 2, 8


def _syscall(number: int, *arguments: int | bytes | None) -> int:
    c_arguments = [
        ctypes.c_long(argument) if isinstance(argument, int) else argument for argument in (number, *arguments)
    ]
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*c_arguments)
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def landlock_version() -> int:
    """Return the kernel's Landlock ABI version, or 0 if Landlock is unavailable."""
    try:
        return _syscall(_SYS_LANDLOCK_CREATE_RULESET, None, 0, 1)
    except OSError:
        return 0


def can_block_host_unix_sockets() -> bool:
    """Return whether this kernel can refuse connections to Unix sockets that were created outside the sandbox."""
    return landlock_version() >= _MIN_LANDLOCK_ABI_FOR_UNIX_SOCKETS


def _apply_landlock(writable: list[str]) -> None:
    """Allow changes only below `writable`, and block the host's named pipes and Unix sockets.

    Read-only mounts cover neither pipes, sockets, nor a file system that the host mounts below them later.
    """
    if landlock_version() < _MIN_LANDLOCK_ABI_FOR_REFER:  # Version 1 would forbid moving files between directories.
        return
    changes = _LANDLOCK_ACCESS_WRITE_FILE | _LANDLOCK_ACCESS_REFER | _LANDLOCK_ACCESS_REMOVE_AND_MAKE
    if landlock_version() >= _MIN_LANDLOCK_ABI_FOR_TRUNCATE:
        changes |= _LANDLOCK_ACCESS_TRUNCATE
    handled = changes | (_LANDLOCK_ACCESS_RESOLVE_UNIX if can_block_host_unix_sockets() else 0)
    ruleset = _syscall(_SYS_LANDLOCK_CREATE_RULESET, struct.pack("Q", handled), 8, 0)
    for path in writable:
        directory = os.open(path, os.O_PATH)
        _syscall(
            _SYS_LANDLOCK_ADD_RULE, ruleset, _LANDLOCK_RULE_PATH_BENEATH, struct.pack("=Qi", changes, directory), 0
        )
    _syscall(_SYS_LANDLOCK_RESTRICT_SELF, ruleset, 0)


def _prctl(*arguments: int) -> None:
    if ctypes.CDLL(None, use_errno=True).prctl(*map(ctypes.c_ulong, (*arguments, 0, 0, 0, 0)[:5])):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def _complete_container(descriptor: int, started: int) -> None:
    """Do in Apptainer what bubblewrap does by itself: set the environment, filter system calls, and be an init process.

    The function returns in a child process. The parent ends the container when that child exits, or when the process
    that started the container dies and thereby closes the other end of the pipe `started`.
    """
    with open(descriptor, "rb") as file:
        container = json.load(file)
    os.environ.clear()
    os.environ.update(container["variables"])
    _prctl(_PR_SET_NO_NEW_PRIVS, 1)
    if rules := bytes.fromhex(container["seccomp"]):
        instructions = ctypes.create_string_buffer(rules)
        header = struct.pack("HP", len(rules) // _BPF_INSTRUCTION_BYTES, ctypes.addressof(instructions))
        program = ctypes.create_string_buffer(header)
        _prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(program))
    if not (child := os.fork()):
        return
    _prctl(_PR_SET_DUMPABLE, 0)  # The script cannot reach this process through /proc.

    def exit_with_supervisor() -> None:
        poll = select.poll()
        poll.register(started, 0)
        poll.poll()
        os._exit(1)

    threading.Thread(target=exit_with_supervisor, daemon=True).start()
    while (ended := os.wait())[0] != child:
        pass
    code = os.waitstatus_to_exitcode(ended[1])
    os._exit(code if code >= 0 else 128 - code)


def main() -> None:
    """Apply the resource limits and Landlock rules, signal a successful start, and execute the script's command."""
    settings, command = json.loads(sys.argv[1]), sys.argv[2:]
    if "container" in settings:
        _complete_container(settings["container"], settings["started"])
    for name, requested in settings["rlimits"].items():
        soft, _ = resource.getrlimit(getattr(resource, name))
        limit = requested if soft == resource.RLIM_INFINITY else min(requested, soft)
        resource.setrlimit(getattr(resource, name), (limit, limit))
    # If the machine runs out of memory anyway, the kernel should kill the script and not the node.
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("1000")
    _apply_landlock(settings["writable"])
    os.write(settings["started"], b"1")
    os.close(settings["started"])
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
