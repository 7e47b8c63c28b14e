"""The connection pool."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Coroutine
from typing import Any, Protocol

from ._connection import Connect, Connection, Timeouts
from ._http import HttpRequest, Response
from ._queue import RequestQueue
from ._routes import Route

# The maximum number of in-flight requests per client. Queueing does not count towards the timeout.
REQUESTS_MAX = 100
# The idle timeout of connections, which is checked whenever a request starts. It is far below that
# of a node, so that a request does not meet the node's close, and get an unknown outcome.
IDLE_MAX_S = 5.0


class Pool:
    """A connection pool for one process and, if there is one, one event loop.

    It has no mutex, which an exception from a signal handler could leave locked. A connection
    belongs to whoever removes it from the idle ones, which is one atomic operation. It returns only
    after a complete response, so an interruption at any point can at most lose it.
    """

    def __init__(self, connect: Connect, queue: RequestQueue) -> None:
        self.queue = queue
        """Limits the in-flight requests to `REQUESTS_MAX`."""
        self.process = os.getpid()
        self._connect = connect
        self._idle: dict[Connection, float] = {}
        """Idle connections with the time of their last use, oldest first."""

    async def send(self, route: Route, request: HttpRequest, timeouts: Timeouts) -> Response:
        """Sends a request once, and reads the complete response. Raises `TransportError`."""
        encoded = route.encode(request)
        connection = self._take_idle(route) or await self.open(route, timeouts.connect_s)
        try:
            response = await connection.send(encoded, timeouts)
            response.set_body(await connection.read_body())
        except BaseException:
            connection.close()
            raise
        if connection.allows_reuse():
            self._idle[connection] = time.monotonic()
        else:
            connection.close()
        return response

    async def open(self, route: Route, timeout_s: float) -> Connection:
        """Opens a connection that belongs to the caller."""
        return await Connection.open(self._connect, route, timeout_s)

    def _take_idle(self, route: Route) -> Connection | None:
        """Returns the most recently used connection to a node that is still open."""
        self.close(IDLE_MAX_S)
        for connection in reversed(self._idle.copy()):
            if connection.route is route and self._claim(connection):
                if connection.is_idle():
                    return connection
                connection.close()
        return None

    def close(self, unused_s: float = 0.0) -> None:
        """Closes the connections that were idle for `unused_s`. A later request opens new ones."""
        now = time.monotonic()
        for connection, since in self._idle.copy().items():
            if now - since < unused_s:
                break
            if self._claim(connection):
                connection.close()

    def _claim(self, connection: Connection) -> bool:
        """Removes an idle connection. Returns false if another thread was first."""
        return self._idle.pop(connection, None) is not None


class Transport(Protocol):
    """Abstracts blocking and asynchronous I/O."""

    def pool(self) -> Pool:
        """The pool for the current process and event loop.

        A forked process gets a new pool, because shared connections would mix up responses.
        """

    async def sleep(self, seconds: float) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Runs a coroutine in the background. Returns its task, unless it runs in a thread."""
