"""A way to end a `requests` session's running requests from another thread, which closing the session does not do."""

import socket
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import requests


class RequestAborter:
    """A record of the connections that `session` opens from now on, directly or through a proxy."""

    def __init__(self, session: requests.Session) -> None:
        self._lock = threading.Lock()
        self._connections: weakref.WeakSet[Any] = weakref.WeakSet()
        for adapter in set[Any](session.adapters.values()):
            adapter.get_connection_with_tls_context = partial(self._get_pool, adapter.get_connection_with_tls_context)

    def abort(self) -> None:
        """Make the requests that are sending or waiting for a response fail with a connection error."""
        with self._lock:
            sockets = [connection.sock for connection in self._connections]
        for sock in sockets:
            with suppress(AttributeError, OSError):  # The connection may not be open.
                sock.shutdown(socket.SHUT_RDWR)

    def _get_pool(self, get_pool: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        pool = get_pool(*args, **kwargs)
        pool.ConnectionCls = partial(self._create_connection, type(pool).ConnectionCls)
        return pool

    def _create_connection(self, connection_class: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        connection = connection_class(*args, **kwargs)
        with self._lock:
            self._connections.add(connection)
        return connection
