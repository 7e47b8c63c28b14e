"""Which of its URLs a client uses."""

from __future__ import annotations

import multiprocessing
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import httpx
import pytest
from quorate_client import Client

HOSTS = "abcdef"


class Nodes:
    """Nodes that respond with their name. `before` runs first, and may raise an exception."""

    def __init__(self) -> None:
        self.down = ""
        self.before: Callable[[str], None] = lambda _: None

    def client(self) -> Client:
        urls = [f"http://{host}" for host in HOSTS]
        transport = httpx.MockTransport(self._respond)
        return Client(*urls, transport=transport, verify=False, timeout=60)

    def _respond(self, request: httpx.Request) -> httpx.Response:
        host = request.url.host
        self.before(host)
        if host in self.down:
            raise httpx.ConnectError("refused")
        return httpx.Response(204, headers={"Quorate-Context": host})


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


def test_clients_stay_spread_after_a_rolling_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    nodes = Nodes()
    clients = [nodes.client() for _ in range(300)]
    for nodes.down in HOSTS:
        used = Counter(map(node_of, clients))
    # The first node expects 29 % of the clients, and the last but one 9 %.
    assert len(used) == len(HOSTS) - 1 and max(used.values()) < len(clients) / 2
    nodes.down = ""
    assert Counter(map(node_of, clients)) == used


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
