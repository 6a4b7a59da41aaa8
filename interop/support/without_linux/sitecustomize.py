"""Hide the calls, constants and files that Linux has and macOS lacks, in each Python with this directory on its path.

Third-party packages keep using Linux's own mechanisms, such as epoll, since they have other code for macOS.
"""

import _socket
import errno
import fcntl
import mmap
import os
import platform
import posix
import resource
import shutil
import signal
import socket
import sys
import time

LINUX_ONLY = {
    (
        os,
        posix,
    ): "sched_getaffinity sched_setaffinity O_PATH O_TMPFILE O_DIRECT O_NOATIME memfd_create pipe2 splice "
    "posix_fallocate posix_fadvise fdatasync copy_file_range eventfd getxattr setxattr listxattr removexattr "
    "getresuid getresgid getrandom unshare setns",
    (socket, _socket): "TCP_CORK TCP_KEEPIDLE TCP_CONGESTION TCP_INFO TCP_USER_TIMEOUT TCP_QUICKACK SO_PEERCRED "
    "MSG_MORE SOCK_CLOEXEC SOCK_NONBLOCK",
    (fcntl,): "F_SETPIPE_SZ F_GETPIPE_SZ F_ADD_SEALS F_GET_SEALS",
    (mmap,): "MAP_POPULATE MADV_HUGEPAGE MADV_DONTFORK MADV_REMOVE",
    (resource,): "prlimit RUSAGE_THREAD",
    (signal,): "sigtimedwait sigwaitinfo pidfd_send_signal",
    (time,): "CLOCK_BOOTTIME",
}
for modules, names in LINUX_ONLY.items():
    for module in modules:
        for name in names.split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
shutil._copyxattr = lambda *arguments, **options: None  # As shutil defines it where `listxattr` is missing.


def _is_called_by_swarmp2p():
    frame = sys._getframe(2)
    while frame is not None and frame.f_globals.get("__name__", "").partition(".")[0] in sys.stdlib_module_names:
        frame = frame.f_back
    return frame is not None and f"{os.sep}swarmp2p{os.sep}" in frame.f_code.co_filename


def _hide_files(event, arguments):
    if event in ("open", "os.listdir", "os.scandir", "os.chmod", "os.mkdir"):
        path = str(arguments[0])
        if f"{path}/".startswith(("/proc/", "/sys/", "/dev/shm/")) and _is_called_by_swarmp2p():
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def _system(real=platform.system):
    return "Darwin" if _is_called_by_swarmp2p() else real()


sys.addaudithook(_hide_files)
platform.system = _system
