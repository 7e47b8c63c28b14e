"""Watches, with real nodes, and with a server whose streams the tests choose."""

from __future__ import annotations

import asyncio
import json
import os
import queue
import re
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest
from quorate_client import (
    AsyncClient,
    Client,
    Entry,
    NoResponseError,
    ProblemError,
    QuorateError,
    _sending,
)
from test_connections import in_child

Connect = Callable[..., Client]
GUIDE = Path(__file__).parents[3] / "docs/using/watches.md"


@pytest.fixture(autouse=True)
def time_limit() -> Iterator[None]:
    """Fails a test that waits forever."""
    before = signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test still waits"))
    signal.alarm(180)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, before)


def until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.02)


def contents(changes: dict[str, Entry]) -> dict[str, Any]:
    return {key: found.json() for key, found in changes.items()}


def test_a_key_is_followed_until_it_expires(client: Client, key: str) -> None:
    bucket = client.bucket("client-test")
    key = f"../{key} ?ü"
    with closing(bucket.watch(key)) as watch:
        assert next(watch) == Entry(key, [], "none")
        # These characters end a line for Python. The large value has many chunks.
        for value in ("a\n\nb\u2028c\x85d", b"\xff\x00", "é" * 200_000):
            bucket.put(key, value, meta={"by": "ada"}, w="all")
            assert next(watch).siblings == bucket.get(key).siblings
        bucket.put(key, "other", context="none")
        assert len(next(watch).siblings) == 2
        bucket.put(key, "last", ttl=1)
        until(lambda: not next(watch))


def test_counters_sets_and_maps_are_followed(client: Client, key: str) -> None:
    counters = client.bucket("client-test-counters").ensure(kind="counter")
    sets = client.bucket("client-test-watched-sets").ensure(kind="set")
    maps = client.bucket("client-test-watched-maps").ensure(kind="map")
    cases: list[tuple[Any, Callable[[], object], Any]] = [
        (counters, lambda: counters.counter(key).add(0), 0),
        (sets, lambda: sets.set(key).add("milk"), ["milk"]),
        (maps, lambda: maps.map(key).flag("paid").set(True), {"paid_flag": True}),
    ]
    for bucket, change, content in cases:
        with closing(bucket.watch(key)) as watch:
            assert not next(watch)
            change()
            found = next(watch)
            assert found and found.json() == content


def test_a_prefix_begins_with_all_values(client: Client, key: str) -> None:
    bucket = client.bucket("client-test")
    with closing(bucket.watch_prefix(f"{key}/none/")) as watch:
        assert next(watch) == {}
    prefix = f"{key}/+& "
    a, b = f"{prefix}a", f"{prefix}b"
    bucket.put_json(a, 1, w="all")
    bucket.put_json(b, 2, w="all")
    with closing(bucket.watch_prefix(prefix)) as watch:
        assert contents(next(watch)) == {a: 1, b: 2}
        bucket.put_json(f"{key}/other", 3)
        bucket.delete(a)
        assert contents(next(watch)) == {a: None}


def test_a_rejected_watch_raises_the_problem(client: Client) -> None:
    with pytest.raises(ProblemError, match="prefix"):
        next(client.bucket("client-test").watch_prefix("x" * 5_000))


def test_the_feature_flags_of_the_guide_follow_the_cluster(
    url: str, key: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "client.toml"
    config.write_text(f'urls = ["{url}"]')
    monkeypatch.setenv("QUORATE_CONFIG", str(config))
    [example] = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    names: dict[str, Any] = {}
    with Client(url, timeout=30) as client:
        settings = client.bucket("settings")
        settings.put_json(f"flags/{key}", True, w="all")
        exec(example, names)
        with names["watch"]:
            assert names["is_on"](key)
            assert not names["is_on"](f"{key}-new")
            settings.put_json(f"flags/{key}-new", True)
            settings.delete(f"flags/{key}")
            until(lambda: names["is_on"](f"{key}-new") and not names["is_on"](key))
            settings.put_json(f"flags/{key}-new", False, context="none")
            until(lambda: not names["is_on"](f"{key}-new"))

    def revoked() -> Iterator[dict[str, Entry]]:
        yield {}
        raise QuorateError("the token was revoked")

    names["watch"] = revoked()
    names["follow"]()
    with pytest.raises(RuntimeError, match="no longer updated"):
        names["is_on"](key)


class Cluster:
    """Three processes of nodes, with the default settings."""

    def __init__(self, binary: str, folder: Path) -> None:
        self._binary, self._folder = binary, folder
        # A server reads variables whose names begin with QUORATE_ as settings.
        self._env = {name: text for name, text in os.environ.items() if "QUORATE_" not in name}
        self.port_lock, base = reserve_ports()
        init = [binary, "init", str(folder), "--nodes", "3", "--base-port", str(base)]
        subprocess.run(init, env=self._env, check=True, capture_output=True)
        self.config = folder / "client.toml"
        self.token = (folder / "client/token.header").read_text().split()[-1]
        self.urls = [f"http://127.0.0.1:{base + at}" for at in (1, 2, 3)]
        self.nodes = [self._start(at) for at in (1, 2, 3)]

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        command = [self._binary, "server", "--config", f"{self._folder}/node-{number}.toml"]
        return subprocess.Popen(command, env=self._env)

    def is_ready(self) -> bool:
        with suppress(OSError):
            for url in self.urls:
                build_opener(ProxyHandler({})).open(f"{url}/readyz", timeout=5).close()
            return True
        return False


FIRST_LOCK_PORT = 9_800


def reserve_ports() -> tuple[socket.socket, int]:
    """Reserves a block of ports until the socket is closed: see tests/src/ports.rs."""
    for lock_port, base in enumerate(range(10_000, 16_000, 30), FIRST_LOCK_PORT):
        lock = socket.socket(type=socket.SOCK_DGRAM)
        with suppress(OSError):
            lock.bind(("127.0.0.1", lock_port))
            if all(is_free(base + at) for at in (1, 2, 3)):
                return lock, base
        lock.close()
    raise RuntimeError("no free block of ports")


def is_free(port: int) -> bool:
    with suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        tcp.bind(("127.0.0.1", port))
        udp.bind(("127.0.0.1", port))
        return True
    return False


@pytest.fixture
def cluster(pytestconfig: pytest.Config, tmp_path: Path) -> Iterator[Cluster]:
    binary = pytestconfig.getoption("binary")
    if not binary:
        pytest.skip("give the path of quorate with --binary=PATH")
    cluster = Cluster(binary, tmp_path / "cluster")
    try:
        until(cluster.is_ready)
        yield cluster
    finally:
        for node in cluster.nodes:
            node.kill()
            node.wait()
        cluster.port_lock.close()


@pytest.mark.usefixtures("urls_in_order")
def test_a_watch_reports_what_changed_while_its_node_was_killed(
    connect: Connect, cluster: Cluster
) -> None:
    writer = connect(cluster.urls[2], token=cluster.token, timeout=60).bucket("b")
    writer.ensure()
    for name in ("changed", "deleted", "same"):
        writer.put_json(name, 1, w="all")
    bucket = connect(*cluster.urls[:2], token=cluster.token, timeout=60).bucket("b")
    with closing(bucket.watch_prefix()) as every, closing(bucket.watch("deleted")) as one:
        assert contents(next(every)) == {"changed": 1, "deleted": 1, "same": 1}
        assert next(one).json() == 1
        cluster.nodes[0].kill()
        cluster.nodes[0].wait()
        # A watch reconnects only while its caller waits, so it misses these writes.
        writer.put_json("changed", 2)
        writer.delete("deleted")
        writer.put_json("new", 3)
        assert contents(next(every)) == {"changed": 2, "deleted": None, "new": 3}
        assert not next(one)
        writer.put_json("deleted", 4)
        assert contents(next(every)) == {"deleted": 4}
        assert next(one).json() == 4


def test_the_first_token_is_sent_only_to_the_urls_of_its_configuration(
    connect: Connect, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORATE_CONFIG", str(cluster.config))
    bucket = connect(timeout=60).bucket("b")
    bucket.ensure()
    with closing(bucket.watch("ada")) as watch:
        assert not next(watch)
    for client in connect(cluster.urls[0]), connect(token=""):
        with pytest.raises(ProblemError, match="Authentication required"):
            client.buckets()


class Streams(ThreadingHTTPServer):
    """Responds to each request with the next of `responses`: a status, or the text of a stream."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.responses: list[int | str] = []
        self.requests: list[Any] = []
        self.closed: queue.Queue[None] = queue.Queue()
        """Gets an item when a client closes a silent stream."""


class Handler(BaseHTTPRequestHandler):
    server: Streams

    def do_GET(self) -> None:
        self.server.requests.append(self.headers)
        response = self.server.responses.pop(0)
        self.send_response(response if isinstance(response, int) else 200)
        if isinstance(response, int):
            return self.end_headers()
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        self.wfile.write(response.encode())
        if response.endswith(SILENCE):
            with suppress(ConnectionError):
                self.rfile.read()
            self.server.closed.put(None)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def streams() -> Iterator[Streams]:
    with Streams() as server:
        threading.Thread(target=server.serve_forever, args=[0.02]).start()
        yield server
        server.shutdown()


# A stream that ends with a comment stays open.
SILENCE = ":\n\n"


def value(key: str, number: int) -> str:
    return f"event: value\ndata: {json.dumps({'key': key, 'context': 'c', 'value': number})}\n\n"


def ready(event_id: str = "") -> str:
    return f"event: ready\ndata: {{}}\nid: {event_id}\n\n"


def problem(status: int) -> str:
    document = {"type": "urn:quorate:problem:x", "title": "T", "detail": "D", "status": status}
    return f"retry: 1000\nevent: problem\ndata: {json.dumps(document)}\n\n"


def test_only_a_lasting_problem_ends_a_watch(connect: Connect, streams: Streams) -> None:
    streams.responses = [
        value("a", 1) + value("b", 1) + ready("first") + problem(503),
        429,
        502,
        # The caller must not get a part of the present values, or a part of an event.
        value("a", 2) + "event: later\ndata: ?\nid: early\n\n" + value("b", 2)[:30],
        value("a", 1) + value("b", 1) + ready("second") + problem(429),
        value("b", 1) + ready() + problem(401),
    ]
    watch = connect(streams.url, token="secret").bucket("b").watch_prefix()
    assert contents(next(watch)) == {"a": 1, "b": 1}
    assert contents(next(watch)) == {"a": None}
    with pytest.raises(ProblemError) as rejected:
        next(watch)
    assert rejected.value.status == 401
    ids = [request["Last-Event-ID"] for request in streams.requests]
    assert ids == ["", "first", "first", "first", "first", "second"]
    assert {request["Authorization"] for request in streams.requests} == {"Bearer secret"}


def test_a_silent_connection_is_replaced(
    connect: Connect, streams: Streams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_sending, "STREAM_IDLE_TIMEOUT_S", 0.5)
    # A busy machine may need several attempts for each value.
    streams.responses = [value("k", 1) + ready() + SILENCE] * 100
    with closing(connect(streams.url, timeout=60).bucket("b").watch("k")) as watch:
        assert next(watch).json() == 1
        streams.responses = [value("k", 2) + ready() + SILENCE] * 100
        assert next(watch).json() == 2
        streams.closed.get()


def test_a_watch_that_cannot_begin_says_why(connect: Connect, streams: Streams) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        client = connect(f"http://127.0.0.1:{unused.getsockname()[1]}", timeout=0.1)
        with pytest.raises(NoResponseError, match="failed to start"):
            next(client.bucket("b").watch("k"))
    streams.responses = [200]
    with pytest.raises(QuorateError, match="no event stream"):
        next(connect(streams.url).bucket("b").watch("k"))


def test_another_thread_ends_a_waiting_loop(
    streams: Streams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_sending, "STREAM_IDLE_TIMEOUT_S", 3_600)
    streams.responses = [ready() + SILENCE]
    watch = Client(streams.url).bucket("b").watch("k")
    assert not next(watch)
    threading.Timer(0.1, watch.close).start()
    assert list(watch) == []
    streams.closed.get()


def test_the_socket_of_a_closed_watch_stays_open_until_its_thread_wakes(
    streams: Streams, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the thread may wait for a new socket that has got the same descriptor."""
    is_waiting, is_closed = threading.Event(), threading.Event()
    sockets: list[socket.socket] = []
    receive = socket.socket.recv

    def receive_late(connected: socket.socket, size: int) -> bytes:
        sockets.append(connected)
        is_waiting.set()
        is_closed.wait()
        return receive(connected, size)

    streams.responses = [ready() + SILENCE]
    watch = Client(streams.url).bucket("b").watch("k")
    assert not next(watch)
    monkeypatch.setattr(socket.socket, "recv", receive_late)
    with ThreadPoolExecutor() as threads:
        changes = threads.submit(lambda: list(watch))
        is_waiting.wait()
        watch.close()
        descriptor = sockets[0].fileno()
        is_closed.set()
        assert changes.result() == []
    assert descriptor != -1
    assert sockets[0].fileno() == -1


@pytest.mark.parametrize("child_reads", [True, False])
def test_a_forked_process_leaves_the_watch_of_its_parent_alone(
    url: str, key: str, child_reads: bool
) -> None:
    with Client(url, timeout=30) as client:
        bucket = client.bucket("client-test")
        with bucket.watch_prefix(key) as watch:
            assert next(watch) == {}
            connection = watch._inner._connection
            bucket.put(f"{key}/1", "x")
            if child_reads:
                assert in_child(lambda: list(next(watch))) == [f"{key}/1"]
            else:
                in_child(watch.close)
            bucket.put(f"{key}/2", "x")
            seen: set[str] = set()
            while f"{key}/2" not in seen:
                seen |= next(watch).keys()
            assert seen == {f"{key}/1", f"{key}/2"}
            assert watch._inner._connection is connection


def test_a_cancelled_task_loses_nothing_and_another_task_ends_a_loop(
    streams: Streams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_sending, "STREAM_IDLE_TIMEOUT_S", 3_600)
    streams.responses = [ready() + SILENCE, value("k", 1) + ready() + SILENCE]

    async def follow() -> None:
        async with AsyncClient(streams.url).bucket("b").watch("k") as watch:
            assert not await watch.__anext__()
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(watch.__anext__(), 0.1)
            async for found in watch:
                assert found.json() == 1
                closer = asyncio.create_task(watch.close())
            await closer

    asyncio.run(follow())
    streams.closed.get()
    streams.closed.get()
