"""HTTP exchanges on real sockets: framing, failures halfway, and the reuse of connections."""

from __future__ import annotations

import asyncio
import gzip
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Union

import pytest
from interception import hooked
from quorate_client import AsyncClient, Client, NoResponseError, ProblemError, _http, _pool

Connect = Callable[..., Client]
# Bytes to send, or something to do on the connection.
Step = Union[bytes, Callable[[socket.socket], object]]

# The bound of each wait. Most of it is a margin for busy machines.
WAIT_MAX_S = 30
# More than the buffers of both sockets hold.
LARGE = bytes(32 << 20)

HEAD = b'HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nETag: "d"\r\nQuorate-Context: c\r\n'
FOUND = HEAD + b"Content-Length: 5\r\n\r\nvalue"
CHUNKED = HEAD + b"Transfer-Encoding: chunked\r\n\r\n2\r\nva\r\n3\r\nlue\r\n0\r\n\r\n"
GZIP_HEAD = HEAD + b"Content-Encoding: gzip\r\n\r\n"
VALID = {
    "length": FOUND,
    "chunked": CHUNKED,
    "until the end": HEAD + b"\r\nvalue",
    "interim": b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 Hints\r\nLink: x\r\n\r\n" + FOUND,
    "gzip": GZIP_HEAD + gzip.compress(b"value"),
    "two gzip members": GZIP_HEAD + gzip.compress(b"va") + gzip.compress(b"lue"),
}
INVALID = {
    "nothing": b"",
    "part of the head": HEAD,
    "part of the body": FOUND[:-1],
    "no last chunk": CHUNKED[:-5],
    "part of gzip": VALID["gzip"][:-1],
    "unrequested encoding": FOUND.replace(b"OK", b"OK\r\nContent-Encoding: br"),
    "only interim": b"HTTP/1.1 100 Continue\r\n\r\n",
    "not HTTP": b"-ERR unknown command\r\n\r\n",
    "two responses": FOUND + b"HTTP/1.1 408 Request Timeout\r\nContent-Length: 0\r\n\r\n",
    "huge head": HEAD + b"Large: " + b"x" * _http.HEAD_BYTES_MAX + b"\r\n\r\n",
}


def close(connection: socket.socket) -> None:
    connection.shutdown(socket.SHUT_RDWR)


class Server(ThreadingHTTPServer):
    """Handles each request with the next steps of `script`, and with `FOUND` after the last."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.script: list[list[Step]] = []
        self.ports: list[int] = []
        """The client's port for each request, which identifies its connection."""
        self.handled: queue.Queue[None] = queue.Queue()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Server

    def do_GET(self) -> None:
        self.server.ports.append(self.client_address[1])
        if (length := int(self.headers.get("Content-Length", 0))) < len(LARGE):
            self.rfile.read(length)
        else:
            self.close_connection = True
        with suppress(OSError):
            for step in self.server.script.pop(0) if self.server.script else [FOUND]:
                if isinstance(step, bytes):
                    self.wfile.write(step)
                else:
                    step(self.connection)
        self.server.handled.put(None)

    do_PUT = do_GET

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()


@pytest.fixture
def server() -> Iterator[Server]:
    with Server() as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize("name", VALID)
def test_each_framing_of_a_response_is_read(connect: Connect, server: Server, name: str) -> None:
    server.script = [[VALID[name], close]]
    assert connect(server.url).bucket("b").get("k").text() == "value"
    assert len(server.ports) == 1


@pytest.mark.parametrize("name", ["length", "chunked", "interim"])
def test_a_response_may_be_split_anywhere(name: str) -> None:
    data = VALID[name]
    for size in range(1, len(data)):
        parser = _http.ResponseParser()
        for start in range(0, len(data), size):
            assert not parser.is_complete
            parser.feed(data[start : start + size])
        assert parser.is_complete and parser.take_body() == b"value"
        assert parser.response and parser.response.status == 200
        assert parser.response.headers["etag"] == '"d"' and "link" not in parser.response.headers


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_response_on_a_reused_connection_repeats_only_reads(
    connect: Connect, server: Server, name: str
) -> None:
    bucket = connect(server.url, timeout=WAIT_MAX_S).bucket("b")
    server.script = [[FOUND], [INVALID[name], close], [INVALID[name], close]]
    bucket.get("k")
    with pytest.raises(NoResponseError) as raised:
        bucket.put("k", "x")
    assert raised.value.is_outcome_unknown and not raised.value.is_timeout
    first, second = server.ports
    assert first == second
    assert bucket.get("k").text() == "value"
    assert len(server.ports) == 4


@pytest.mark.parametrize("step", [close, b"HTTP/1.1 408 Request Timeout\r\n\r\n"])
def test_no_write_is_sent_on_a_connection_that_the_server_has_left(
    connect: Connect, server: Server, step: Step
) -> None:
    is_idle = threading.Event()
    server.script = [[FOUND, lambda _: is_idle.wait(WAIT_MAX_S), step]]
    bucket = connect(server.url).bucket("b")
    bucket.get("k")
    is_idle.set()
    server.handled.get(timeout=WAIT_MAX_S)
    assert bucket.put("k", "x") == "c"
    first, second = server.ports
    assert first != second


@pytest.mark.parametrize(
    "response", [FOUND.replace(b"OK", b"OK\r\nConnection: Close"), FOUND.replace(b"1.1", b"1.0")]
)
def test_a_connection_that_the_server_will_close_is_not_reused(
    connect: Connect, server: Server, response: bytes
) -> None:
    server.script = [[response]]
    bucket = connect(server.url).bucket("b")
    for _ in range(3):
        bucket.put("k", "x")
    first, second, third = server.ports
    assert first != second == third


def test_an_old_connection_is_not_reused(
    connect: Connect, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_pool, "IDLE_MAX_S", 0.0)
    bucket = connect(server.url).bucket("b")
    bucket.get("k")
    bucket.get("k")
    assert len(set(server.ports)) == 2


@pytest.mark.parametrize("value", [b"x", LARGE], ids=["sent", "partly sent"])
def test_a_write_that_times_out_is_not_repeated_and_its_connection_is_not_reused(
    connect: Connect, server: Server, value: bytes
) -> None:
    has_timed_out = threading.Event()
    server.script = [[lambda _: has_timed_out.wait(WAIT_MAX_S), close]]
    bucket = connect(server.url, timeout=WAIT_MAX_S).bucket("b")
    with pytest.raises(NoResponseError) as raised:
        bucket.put("k", value, timeout=0.5)
    assert raised.value.is_outcome_unknown and raised.value.is_timeout
    assert bucket.get("k").text() == "value"
    has_timed_out.set()
    first, second = server.ports
    assert first != second


def test_a_write_whose_connection_breaks_while_it_is_sent_is_not_repeated(
    connect: Connect, server: Server
) -> None:
    server.script = [[close]]
    with pytest.raises(NoResponseError) as raised:
        connect(server.url, timeout=WAIT_MAX_S).bucket("b").put("k", LARGE)
    assert raised.value.is_outcome_unknown
    assert len(server.ports) == 1


def test_a_rejection_that_arrives_while_a_write_is_sent_is_raised(client: Client, key: str) -> None:
    bucket = client.bucket("client-test")
    with pytest.raises(ProblemError) as raised:
        bucket.put(key, LARGE)
    assert (raised.value.status, raised.value.is_outcome_unknown) == (413, False)
    assert not bucket.get(key)


def test_the_connection_of_a_cancelled_request_is_closed(server: Server) -> None:
    is_halfway = threading.Event()
    server.script = [[FOUND[:-1], lambda _: is_halfway.set(), lambda peer: peer.recv(1)]]

    async def cancel() -> None:
        async with AsyncClient(server.url, timeout=WAIT_MAX_S) as client:
            put = asyncio.create_task(client.bucket("b").put("k", "x"))
            await asyncio.to_thread(is_halfway.wait, WAIT_MAX_S)
            put.cancel()
            with pytest.raises(asyncio.CancelledError):
                await put
            server.handled.get(timeout=WAIT_MAX_S)
            assert (await client.bucket("b").get("k")).text() == "value"

    asyncio.run(cancel())
    first, second = server.ports
    assert first != second


def test_a_response_that_arrives_while_the_event_loop_is_blocked_is_no_timeout(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_request, is_blocked = threading.Event(), threading.Event()
    server.script = [[lambda _: has_request.set(), lambda _: is_blocked.wait(WAIT_MAX_S), FOUND]]

    async def block() -> None:
        async with AsyncClient(server.url, timeout=WAIT_MAX_S) as client:
            put = asyncio.create_task(client.bucket("b").put("k", "x"))
            await asyncio.to_thread(has_request.wait, WAIT_MAX_S)
            is_blocked.set()
            server.handled.get(timeout=WAIT_MAX_S)
            loop = asyncio.get_running_loop()
            monkeypatch.setattr(loop, "time", lambda: time.monotonic() + 2 * WAIT_MAX_S)
            assert await put == "c"

    asyncio.run(block())


def test_a_url_may_have_a_path_and_a_password(connect: Connect) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as threads:
        address = f"localhost:{listener.getsockname()[1]}"
        bucket = connect(f"http://ada:p%40ss@{address}/a b/", timeout=WAIT_MAX_S).bucket("b")
        get = threads.submit(bucket.get, "k")
        connection, _ = listener.accept()
        with connection:
            lines = connection.recv(1 << 16).decode().split("\r\n")
            connection.sendall(FOUND)
            assert get.result().text() == "value"
    assert lines[0].startswith("GET /a%20b/v1/buckets/b/keys/k?")
    assert {f"Host: {address}", "Authorization: Basic YWRhOnBAc3M="} <= set(lines)


def test_a_node_compresses_large_text(url: str, key: str) -> None:
    responses: list[_http.Response] = []
    with hooked(Client(url), after=lambda _, response: responses.append(response)) as client:
        bucket = client.bucket("client-test")
        bucket.put(key, "text " * 100_000, w="all")
        assert bucket.get(key).text() == "text " * 100_000
    assert responses[-1].headers["content-encoding"] == "gzip"


def test_threads_get_their_own_responses(url: str, key: str) -> None:
    def put_and_get(number: int) -> bool:
        bucket.put_json(f"{key}/{number}", number)
        return bool(bucket.get_json(f"{key}/{number}") == number)

    with Client(url, timeout=WAIT_MAX_S) as client, ThreadPoolExecutor(16) as threads:
        bucket = client.bucket("client-test")
        assert all(threads.map(put_and_get, range(200)))
