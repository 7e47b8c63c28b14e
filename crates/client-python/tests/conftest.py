"""Runs each test with the blocking client and with the asynchronous one."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, cast
from urllib.request import urlopen

import pytest
from quorate_client import AsyncBucket, AsyncClient, AsyncWatch, Client, _async, _cluster


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--url", default=os.environ.get("QUORATE_TEST_URL"), help="URL of a node")
    parser.addoption("--binary", help="path of quorate, for tests that kill nodes")


@pytest.fixture(scope="session")
def url(pytestconfig: pytest.Config) -> str:
    """The URL of a node of a cluster for tests."""
    url = pytestconfig.getoption("url")
    if not url:
        pytest.fail(
            "give the URL of a node with --url or QUORATE_TEST_URL: `quorate dev` prints it"
        )
    return str(url)


@pytest.fixture(scope="session")
def nodes(url: str) -> list[str]:
    """The URLs of all nodes of the cluster."""
    if "QUORATE_CONFIG" in os.environ:
        return _cluster.find().urls
    with urlopen(f"{url}/v1/cluster/layout") as response:
        return [f"http://{node['http']}" for node in json.load(response)["nodes"]]


class Awaited:
    """An asynchronous object with blocking methods, so that both clients have the same tests."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:
        self._target = target
        self._loop = loop

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._target, name)
        if not callable(member):
            return member
        return lambda *args, **options: self._wait(member(*args, **options))

    def __next__(self) -> Any:
        return self.__anext__()

    def _wait(self, result: Any) -> Any:
        if asyncio.iscoroutine(result):
            result = self._loop.run_until_complete(result)
        if isinstance(result, AsyncWatch):
            return Awaited(result, self._loop)
        if isinstance(result, AsyncIterator):
            return iter(self._loop.run_until_complete(collect(result)))
        if isinstance(result, (AsyncClient, AsyncBucket, _async.AsyncCrdtHandle)):
            return Awaited(result, self._loop)
        return result


async def collect(items: AsyncIterator[Any]) -> list[Any]:
    return [item async for item in items]


@pytest.fixture(params=["blocking", "asynchronous"])
def connect(request: pytest.FixtureRequest) -> Iterator[Callable[..., Client]]:
    """Creates clients, with the arguments of `Client`."""
    loop = asyncio.new_event_loop()
    clients: list[Client] = []

    def connect(*urls: str, **options: Any) -> Client:
        if request.param == "blocking":
            clients.append(Client(*urls, **options))
        else:
            clients.append(cast(Client, Awaited(AsyncClient(*urls, **options), loop)))
        return clients[-1]

    yield connect
    for client in clients:
        client.close()
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


@pytest.fixture
def client(connect: Callable[..., Client], url: str) -> Client:
    """A client of the cluster."""
    return connect(url)


@pytest.fixture
def refusing() -> Iterator[str]:
    """A URL whose port refuses connections."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{unused.getsockname()[1]}"


@pytest.fixture
def urls_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes clients try their URLs in the given order."""
    monkeypatch.setattr("quorate_client._nodes.shuffled", list)


@pytest.fixture
def key() -> str:
    """A key that no other test uses. So tests can run again on the same cluster."""
    return f"{uuid.uuid4()}"
