"""TCP connections, blocking and for `asyncio`. All protocols above them are written once."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Protocol, TypeVar

import aiohappyeyeballs
from python_socks import ProxyType
from python_socks.async_.asyncio import Proxy as AsyncioProxy
from python_socks.sync import Proxy as BlockingProxy

from ._routes import Address, Route

T = TypeVar("T")

# Before Python 3.11, these are different classes, and the last is no `OSError`.
TIMEOUT_ERRORS = (TimeoutError, socket.timeout, asyncio.TimeoutError)
RECEIVE_BYTES_MAX = 64 << 10
# The delay before a host's next address is tried in parallel, as RFC 8305 recommends.
HAPPY_EYEBALLS_DELAY_S = 0.25


class Stream(Protocol):
    """A byte stream. Its methods raise `OSError` or one of `TIMEOUT_ERRORS`."""

    async def send(self, data: bytes, timeout_s: float) -> None: ...

    async def receive(self, timeout_s: float) -> bytes:
        """Returns the next bytes, or `b""` at the end."""

    def is_idle(self) -> bool:
        """Whether the peer has neither sent more nor closed. If not, the stream is unusable."""

    def shutdown(self) -> None:
        """Ends the connection for all who use it: a waiting thread or task, or a forked process."""

    def close(self) -> None:
        """Releases the socket without sending anything. It is idempotent."""


class SocketStream:
    """The methods of a `Stream` that never wait."""

    def __init__(self, connected: socket.socket) -> None:
        self._socket = connected
        self._is_waiting = False
        # macOS rejects this if the peer has already closed the connection.
        with suppress(OSError):
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)

    def is_idle(self) -> bool:
        try:
            self._socket.setblocking(False)
            self._socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def shutdown(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        # A thread or task that waits for a closed socket may not wake up, because a new socket can
        # get its descriptor. It closes the stream itself.
        if not self._is_waiting:
            self._socket.close()


class BlockingStream(SocketStream):
    """Blocks the calling thread or greenlet, so its coroutines never suspend."""

    @staticmethod
    async def connect(route: Route, timeout_s: float) -> Stream:
        """Connects to the route's HTTP proxy if it has one, and otherwise to its node."""
        peer = route.proxy or route.node
        if route.has_socks_proxy:
            proxy = BlockingProxy(**_socks_options(peer))
            return BlockingStream(proxy.connect(route.node.host, route.node.port, timeout_s))
        return BlockingStream(socket.create_connection((peer.host, peer.port), timeout_s))

    async def send(self, data: bytes, timeout_s: float) -> None:
        self._socket.settimeout(timeout_s)
        # `sendall` would apply the timeout to the whole transfer, even if it makes progress.
        rest = memoryview(data)
        while rest:
            rest = rest[self._socket.send(rest) :]

    async def receive(self, timeout_s: float) -> bytes:
        try:
            self._is_waiting = True
            self._socket.settimeout(timeout_s)
            return self._socket.recv(RECEIVE_BYTES_MAX)
        finally:
            self._is_waiting = False


class AsyncioStream(SocketStream):
    """Uses a bare socket, which the event loop knows only while a task waits for it.

    So the loop buffers nothing, and a forked process or the garbage collector can drop the stream.
    """

    def __init__(self, connected: socket.socket) -> None:
        super().__init__(connected)
        self._loop = asyncio.get_running_loop()

    @staticmethod
    async def connect(route: Route, timeout_s: float) -> Stream:
        """Connects to the route's HTTP proxy if it has one, and otherwise to its node."""
        peer = route.proxy or route.node
        if route.has_socks_proxy:
            proxy = AsyncioProxy(**_socks_options(peer))
            return AsyncioStream(await proxy.connect(route.node.host, route.node.port, timeout_s))
        return AsyncioStream(await _with_timeout(_connect(peer), timeout_s))

    async def send(self, data: bytes, timeout_s: float) -> None:
        # Most requests fit into the socket's buffer, and need no timer.
        sent = 0
        with suppress(BlockingIOError):
            sent = self._socket.send(data)
        if sent < len(data):
            rest = memoryview(data)[sent:]
            await self._wait(self._loop.sock_sendall(self._socket, rest), timeout_s)

    async def receive(self, timeout_s: float) -> bytes:
        return await self._wait(self._loop.sock_recv(self._socket, RECEIVE_BYTES_MAX), timeout_s)

    async def _wait(self, operation: Coroutine[Any, Any, T], timeout_s: float) -> T:
        self._is_waiting = True
        try:
            return await _with_timeout(operation, timeout_s)
        finally:
            self._is_waiting = False


def _socks_options(proxy: Address) -> dict[str, Any]:
    return {
        "proxy_type": ProxyType.SOCKS5,
        "host": proxy.host,
        "port": proxy.port,
        "username": proxy.username or None,
        "password": proxy.password or None,
    }


async def _connect(peer: Address) -> socket.socket:
    addresses: list[Any]
    try:
        # Only a host name needs a thread of the loop's executor, which may be busy.
        addresses = socket.getaddrinfo(
            peer.host, peer.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )
    except socket.gaierror:
        loop = asyncio.get_running_loop()
        addresses = await loop.getaddrinfo(peer.host, peer.port, type=socket.SOCK_STREAM)
    return await aiohappyeyeballs.start_connection(
        addresses, happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S
    )


async def _with_timeout(operation: Coroutine[Any, Any, T], timeout_s: float) -> T:
    """Like `asyncio.wait_for`, without the flaws that it has in one Python version or another.

    It never swallows a cancellation. Data that has arrived while the application blocked the loop
    is no timeout. And it always suspends, so a fast peer cannot starve other tasks.
    """
    task = asyncio.create_task(operation)
    try:
        await asyncio.wait([task], timeout=timeout_s)
    except asyncio.CancelledError:
        await _cancel(task)
        raise
    if not task.done():
        await _cancel(task)
        raise TimeoutError
    return task.result()


async def _cancel(task: asyncio.Task[Any]) -> None:
    """Waits for the end, because the loop must release a socket before it is closed."""
    task.cancel()
    await asyncio.wait([task])
