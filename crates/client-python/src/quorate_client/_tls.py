"""TLS over any stream: a blocking one, one for `asyncio`, or the TLS connection to a proxy."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import TypeVar

from ._streams import RECEIVE_BYTES_MAX, Stream

T = TypeVar("T")


class TlsStream:
    """A `Stream` that moves bytes between another stream and the `ssl` module."""

    def __init__(self, inner: Stream, context: ssl.SSLContext, host: str) -> None:
        self._inner = inner
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        # The caller's context may offer HTTP/2, which a node would choose.
        context.set_alpn_protocols(["http/1.1"])
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)

    async def handshake(self, timeout_s: float) -> None:
        await self._complete(self._tls.do_handshake, timeout_s)

    async def send(self, data: bytes, timeout_s: float) -> None:
        rest = memoryview(data)

        def write() -> int:
            return self._tls.write(rest)

        while rest:
            rest = rest[await self._complete(write, timeout_s) :]

    async def receive(self, timeout_s: float) -> bytes:
        try:
            return await self._complete(lambda: self._tls.read(RECEIVE_BYTES_MAX), timeout_s)
        except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
            # Many servers close without a TLS alert. HTTP detects a truncated response.
            return b""

    async def _complete(self, operation: Callable[[], T], timeout_s: float) -> T:
        """Repeats a TLS operation until it has enough input, and sends its output."""
        while True:
            try:
                result = operation()
                break
            except ssl.SSLWantReadError:
                pass
            await self._flush(timeout_s)
            if data := await self._inner.receive(timeout_s):
                self._incoming.write(data)
            else:
                self._incoming.write_eof()
        await self._flush(timeout_s)
        return result

    async def _flush(self, timeout_s: float) -> None:
        if self._outgoing.pending:
            await self._inner.send(self._outgoing.read(), timeout_s)

    def is_idle(self) -> bool:
        return not (self._incoming.pending or self._tls.pending()) and self._inner.is_idle()

    def shutdown(self) -> None:
        self._inner.shutdown()

    def close(self) -> None:
        self._inner.close()
