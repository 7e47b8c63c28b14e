"""Which connections a client uses, and how many requests at the same time."""

from __future__ import annotations

import asyncio
import math
import multiprocessing
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest
from quorate_client import AsyncClient, Client, _sending


class Handler(BaseHTTPRequestHandler):
    """Responds to each get with the port of the client, by which connections can be told apart."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        port = str(self.client_address[1]).encode()
        self.send_response(200)
        for name in ("Content-Type", "ETag", "Quorate-Context"):
            self.send_header(name, "x")
        self.send_header("Content-Length", str(len(port)))
        self.end_headers()
        self.wfile.write(port)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def node() -> Iterator[str]:
    """The URL of a server with this handler."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def in_child(read: Callable[[], Any]) -> Any:
    """Calls this function in a forked process."""
    fork = multiprocessing.get_context("fork")
    received, sent = fork.Pipe(duplex=False)
    child = fork.Process(target=lambda: sent.send(read()))
    child.start()
    sent.close()
    result = received.recv()
    child.join()
    return result


def test_a_forked_process_has_its_own_connections(node: str) -> None:
    with Client(node) as client:
        bucket = client.bucket("b")
        port = bucket.get("k").one()
        assert bucket.get("k").one() == port
        assert in_child(lambda: bucket.get("k").one()) != port
        assert bucket.get("k").one() == port


def test_so_does_one_that_a_coroutine_forked(node: str) -> None:
    async def port() -> Any:
        return (await client.bucket("b").get("k")).one()

    async def fork() -> None:
        before = await port()
        assert in_child(lambda: asyncio.run(port())) != before
        assert await port() == before
        await client.close()

    client = AsyncClient(node)
    asyncio.run(fork())


def test_a_client_works_in_a_second_event_loop(node: str) -> None:
    async def use() -> None:
        assert await client.bucket("b").get("k")

    client = AsyncClient(node)
    asyncio.run(use())
    asyncio.run(use())


def test_any_number_of_requests_may_be_made_at_once(
    url: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # An unoptimised node on a busy machine rejects many of them as overload.
    monkeypatch.setattr(_sending, "RETRIES_BURST", math.inf)

    async def put_all() -> None:
        async with AsyncClient(url, timeout=60) as client:
            bucket = client.bucket("client-test")
            await asyncio.gather(*(bucket.put(f"{key}/{n}", "x", w=1) for n in range(1_000)))

    asyncio.run(put_all())
    with Client(url) as client:
        assert len(list(client.bucket("client-test").keys(f"{key}/"))) == 1_000
