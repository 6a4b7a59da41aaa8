"""A restriction of this process to TCP connections within its machine."""

import errno
import socket
import sys
from typing import Any


def refuse_remote_connections() -> None:
    """Make every later TCP connection to another machine fail, whichever library opens it. This cannot be undone."""

    def check(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "socket.connect":
            return
        sock, address = arguments
        is_tcp = sock.family in (socket.AF_INET, socket.AF_INET6) and sock.type == socket.SOCK_STREAM
        if is_tcp and address[0] not in ("127.0.0.1", "::1"):
            raise OSError(errno.ENETUNREACH, "This node connects to other sites only through its site's service")

    sys.addaudithook(check)
