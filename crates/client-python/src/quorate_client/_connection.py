"""An HTTP/1.1 connection to a node, directly or through a proxy.

A connection never repeats a request. Only a `ConnectError` means that the node has not received it.
After any other failure, the outcome is unknown, even on a reused connection that fails at once: the
node may have closed it before or after it has read the request.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from python_socks import ProxyError

from ._http import ConnectError, HttpRequest, Response, ResponseParser, TransportError
from ._routes import Address, Route
from ._streams import TIMEOUT_ERRORS, Stream
from ._tls import TlsStream

# The `connect` method of a `Stream` class, which takes a timeout in seconds.
Connect = Callable[[Route, float], Awaitable[Stream]]

IO_ERRORS = (OSError, *TIMEOUT_ERRORS)


class Timeouts(NamedTuple):
    """How long each phase of an attempt may wait for the peer."""

    connect_s: float
    send_s: float
    receive_s: float


class Connection:
    """Carries one request at a time. After any exception, the caller must close it."""

    def __init__(self, route: Route, stream: Stream) -> None:
        self.route = route
        self._stream = stream
        self._process = os.getpid()
        self._has_failed_to_send = False

    @staticmethod
    async def open(connect: Connect, route: Route, timeout_s: float) -> Connection:
        """Raises `ConnectError` if the node, a proxy or a TLS handshake fails."""
        try:
            connection = Connection(route, await connect(route, timeout_s))
            try:
                await connection._set_up(timeout_s)
            except BaseException:
                connection.close()
                raise
        except (*IO_ERRORS, ProxyError, TransportError) as error:
            raise _convert(error, ConnectError) from error
        return connection

    async def _set_up(self, timeout_s: float) -> None:
        route = self.route
        if route.proxy and route.proxy_tls:
            tls = self._stream = TlsStream(self._stream, route.proxy_tls, route.proxy.host)
            await tls.handshake(timeout_s)
        if route.tls:
            if route.proxy and not route.has_socks_proxy:
                await self._open_tunnel(route.proxy, timeout_s)
            tls = self._stream = TlsStream(self._stream, route.tls, route.node.host)
            await tls.handshake(timeout_s)

    async def _open_tunnel(self, proxy: Address, timeout_s: float) -> None:
        node = self.route.node.host_and_port()
        headers = {"Host": node, **proxy.credentials("Proxy-Authorization")}
        request = HttpRequest("CONNECT", node, {}, headers).encode()
        response = await self.send(request, Timeouts(timeout_s, timeout_s, timeout_s))
        if not response.is_success:
            raise ConnectError(f"proxy refused the tunnel: {response.status} {response.reason}")

    async def send(self, request: bytes, timeouts: Timeouts) -> Response:
        """Sends an encoded request, and returns the response without its body."""
        self._parser = ResponseParser()
        self._receive_timeout_s = timeouts.receive_s
        try:
            await self._stream.send(request, timeouts.send_s)
        except TIMEOUT_ERRORS as error:
            raise _convert(error, TransportError) from error
        except OSError:
            # The server may have responded without reading all of it, such as with `413`.
            self._has_failed_to_send = True
        while not self._parser.response:
            await self._receive()
        return self._parser.response

    async def read_body(self) -> bytes:
        """Returns the whole body of the response."""
        while not self._parser.is_complete:
            await self._receive()
        return self._parser.take_body()

    async def read_some(self) -> bytes:
        """Returns the next part of the body, or `b""` at its end."""
        while not (part := self._parser.take_body()) and not self._parser.is_complete:
            await self._receive()
        return part

    async def _receive(self) -> None:
        try:
            data = await self._stream.receive(self._receive_timeout_s)
        except IO_ERRORS as error:
            raise _convert(error, TransportError) from error
        self._parser.feed(data)

    def allows_reuse(self) -> bool:
        """Whether the last exchange was complete, and the server will accept another."""
        parser = self._parser
        return parser.is_complete and parser.allows_reuse and not self._has_failed_to_send

    def is_idle(self) -> bool:
        """False if the server has closed the connection, or has sent something unrequested."""
        return self._stream.is_idle()

    def is_inherited(self) -> bool:
        """Whether it belongs to the process from which this one was forked."""
        return self._process != os.getpid()

    def close(self) -> None:
        self._stream.close()

    def abort(self) -> None:
        """Closes the connection, and wakes another thread or task that waits for it."""
        if not self.is_inherited():
            self._stream.shutdown()
        self._stream.close()


def _convert(error: BaseException, kind: type[TransportError]) -> TransportError:
    is_timeout = error.is_timeout if isinstance(error, TransportError) else False
    if is_timeout or isinstance(error, TIMEOUT_ERRORS):
        return kind("timed out", is_timeout=True)
    return kind(str(error) or type(error).__name__)
