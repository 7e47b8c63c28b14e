"""Which of its URLs a client uses."""

from __future__ import annotations

import multiprocessing
import queue
import random
import threading
from collections.abc import Callable
from contextlib import suppress

import pytest
from interception import Attempt, mocked, reply
from quorate_client import Client, _sync
from quorate_client._http import ConnectError, Response

HOSTS = "abcdef"
# The bound of each wait. Most of it is a margin for busy machines.
WAIT_MAX_S = 30


class Nodes:
    """Nodes that respond with their name. `before` runs first, and may raise an exception."""

    def __init__(self, hosts: str = HOSTS) -> None:
        self.hosts = hosts
        self.down = ""
        self.not_ready = ""
        self.before: Callable[[str], None] = lambda _: None

    def client(self) -> Client:
        urls = [f"http://{host}" for host in self.hosts]
        return mocked(Client(*urls, timeout=60), self._respond)

    def _respond(self, request: Attempt) -> Response:
        host = request.host
        self.before(host)
        if host in self.down:
            raise ConnectError("refused")
        if request.path == "/readyz":
            return reply(503 if host in self.not_ready else 200)
        return reply(204, headers={"Quorate-Context": host})


def node_of(client: Client) -> str:
    return client.bucket("b").put("k", "x")


def test_clients_spread_over_the_urls_and_keep_their_nodes() -> None:
    nodes, clients = Nodes(), []
    for _ in range(200):
        random.seed(1)
        clients.append(nodes.client())
    random.seed()
    first = [node_of(client) for client in clients]
    assert set(first) == set(HOSTS)
    assert [node_of(client) for client in clients] == first


@pytest.fixture
def wait_a_minute(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Advances the monotonic clock, which otherwise stands still."""
    now = 0.0

    def advance() -> None:
        nonlocal now
        now += 60

    monkeypatch.setattr("time.monotonic", lambda: now)
    monkeypatch.setattr("time.sleep", lambda _: None)
    return advance


@pytest.fixture
def inline_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Completes a probe before the request that has started it."""
    monkeypatch.setattr(_sync.BlockingTransport, "spawn", lambda _, work: _sync.run(work))


@pytest.mark.usefixtures("inline_probes")
@pytest.mark.parametrize(("hosts", "dead"), [("ab", ""), ("abc", ""), ("abc", "c")])
def test_clients_stay_spread_after_a_rolling_restart(
    wait_a_minute: Callable[[], None], hosts: str, dead: str
) -> None:
    nodes = Nodes(hosts)
    nodes.down = dead
    clients = [nodes.client() for _ in range(60)]
    before = [node_of(client) for client in clients]
    assert set(before) == set(hosts) - set(dead)
    for host in hosts:
        nodes.down = host + dead
        assert host not in map(node_of, clients)
    nodes.down = dead
    wait_a_minute()
    assert [node_of(client) for client in clients] == before


def test_the_clients_of_a_failed_node_move_to_different_nodes() -> None:
    nodes = Nodes("abc")
    clients = [nodes.client() for _ in range(150)]
    affected = [client for client in clients if node_of(client) == "a"]
    nodes.down = "a"
    assert set(map(node_of, affected)) == {"b", "c"}


@pytest.mark.usefixtures("urls_in_order", "inline_probes")
def test_a_client_probes_rarely_and_returns_only_to_a_ready_node(
    wait_a_minute: Callable[[], None],
) -> None:
    nodes = Nodes("ab")
    client = nodes.client()
    hosts: list[str] = []
    nodes.before = hosts.append

    def hosts_of_two_puts() -> str:
        hosts.clear()
        wait_a_minute()
        node_of(client)
        node_of(client)
        return "".join(hosts)

    assert hosts_of_two_puts() == "aa"
    nodes.down = "a"
    assert hosts_of_two_puts() == "abb"
    nodes.down = ""
    nodes.not_ready = "a"
    assert hosts_of_two_puts() == "abb"
    nodes.not_ready = ""
    assert hosts_of_two_puts() == "aaa"


@pytest.mark.usefixtures("urls_in_order")
def test_no_request_waits_for_a_probe(wait_a_minute: Callable[[], None]) -> None:
    nodes = Nodes("ab")
    client = nodes.client()
    nodes.down = "a"
    assert node_of(client) == "b"
    probes: queue.Queue[threading.Thread] = queue.Queue()
    has_recovered = threading.Event()

    def hang(host: str) -> None:
        if host == "a":
            probes.put(threading.current_thread())
            has_recovered.wait(WAIT_MAX_S)

    nodes.down = ""
    nodes.before = hang
    wait_a_minute()
    assert node_of(client) == "b"
    probe = probes.get(timeout=WAIT_MAX_S)
    assert node_of(client) == "b"
    has_recovered.set()
    probe.join()
    assert node_of(client) == "a"


def test_forked_processes_spread_too() -> None:
    client = Nodes().client()
    node = node_of(client)
    fork = multiprocessing.get_context("fork")
    used = fork.SimpleQueue()
    for _ in range(15):
        child = fork.Process(target=lambda: used.put(node_of(client)))
        child.start()
        child.join()
    assert len({used.get() for _ in range(15)}) > 1
    assert node_of(client) == node


@pytest.mark.usefixtures("urls_in_order")
def test_a_late_failure_does_not_move_the_client_back() -> None:
    nodes = Nodes()
    client = nodes.client()
    hosts = []

    def fail_late(_: str) -> None:
        nodes.before = lambda _: None
        nodes.down = "ab"
        hosts.append(node_of(client))
        nodes.down = "a"

    nodes.before = fail_late
    hosts.append(node_of(client))
    assert hosts == ["c", "c"]


@pytest.mark.usefixtures("urls_in_order")
def test_interruptions_move_the_client_only_from_a_silent_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = 0.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    nodes = Nodes()
    client = nodes.client()

    def time_out(_: str) -> None:
        nonlocal now
        now += 0.125
        raise KeyboardInterrupt

    def node_after(timeouts: int) -> str:
        nonlocal now
        nodes.before = time_out
        for _ in range(timeouts):
            now += 60
            with suppress(KeyboardInterrupt):
                node_of(client)
        nodes.before = lambda _: None
        return node_of(client)

    assert [node_after(7), node_after(7), node_after(8)] == ["a", "a", "b"]
