"""An HTTP and SOCKS5 proxy, which takes every host name for this machine."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

SOCKS_VERSION = b"\x05"


class Proxy:
    def __init__(self) -> None:
        self.address = ""
        self.greetings: list[str] = []
        """For each connection, the head of its first request, or its SOCKS user and host."""
        self.refuses = False

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            first = await reader.readexactly(1)
            if first == SOCKS_VERSION:
                port, forwarded = await self._accept_socks(reader, writer), b""
            else:
                head = first + await reader.readuntil(b"\r\n\r\n")
                port, forwarded = self._accept_http(head, writer)
            if not self.refuses:
                node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port)
                node_writer.write(forwarded)
                await asyncio.gather(relay(reader, node_writer), relay(node_reader, writer))
        finally:
            writer.close()

    def _accept_http(self, head: bytes, writer: asyncio.StreamWriter) -> tuple[int, bytes]:
        """Returns the node's port, and what to send to it."""
        self.greetings.append(head.decode())
        method, target, _ = head.decode().split(" ", 2)
        if method != "CONNECT":
            return urlsplit(target).port or 0, head
        status = "403 Forbidden" if self.refuses else "200 Connection established"
        writer.write(f"HTTP/1.0 {status}\r\n\r\n".encode())
        return int(target.rpartition(":")[2]), b""

    async def _accept_socks(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> int:
        """Requires a password and a host name (RFC 1928 and 1929). Returns the node's port."""

        async def read_field() -> bytes:
            [length] = await reader.readexactly(1)
            return await reader.readexactly(length)

        await read_field()
        writer.write(b"\x05\x02")
        await reader.readexactly(1)
        user, password = await read_field(), await read_field()
        writer.write(b"\x01\x00")
        await reader.readexactly(4)
        host, port = await read_field(), await reader.readexactly(2)
        self.greetings.append(f"SOCKS {user.decode()}:{password.decode()} {host.decode()}")
        writer.write(bytes([5, 2 if self.refuses else 0, 0, 1]) + bytes(6))
        return int.from_bytes(port, "big")


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
                await writer.drain()
    finally:
        writer.close()


@contextmanager
def running_proxy(tls: ssl.SSLContext | None) -> Iterator[Proxy]:
    """Runs a proxy in another thread."""
    proxy = Proxy()
    has_started, must_stop = threading.Event(), threading.Event()

    async def run() -> None:
        server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0, ssl=tls)
        proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        has_started.set()
        await asyncio.to_thread(must_stop.wait)
        server.close()

    thread = threading.Thread(target=lambda: asyncio.run(run()))
    thread.start()
    has_started.wait()
    try:
        yield proxy
    finally:
        must_stop.set()
        thread.join()
