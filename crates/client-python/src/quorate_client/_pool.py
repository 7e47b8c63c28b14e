"""Connections, and how many requests use them at the same time."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from ipaddress import ip_address
from typing import Any, Protocol
from urllib.parse import urlsplit

import httpx

# How many requests of a client are under way at the same time. The others wait for their turn, and
# their timeouts begin only then.
REQUESTS_MAX = 100
# How long a connection may be unused before the client closes it, when another request ends.
IDLE_MAX_S = 5.0


class Pool:
    """The connections of a client in one process, and in one event loop if there is any.

    Each request has an `httpx` client to itself. One that is shared by many requests looks at all
    its connections for each of them, so 1,000 requests would take minutes.
    """

    def __init__(
        self, new_http: Callable[[], Any], semaphore: AbstractAsyncContextManager[Any]
    ) -> None:
        """`new_http` creates an `httpx.AsyncClient`, or a blocking one with the same methods."""
        self.semaphore = semaphore
        """Each request holds one of `REQUESTS_MAX` places."""
        self.process = os.getpid()
        self.new_http = new_http
        self._idle: deque[tuple[Any, float]] = deque()
        """Unused `httpx` clients, and since when. Those that were used last are at the end."""

    async def send(self, method: str, url: str, **parts: Any) -> httpx.Response:
        """Sends a request, and returns the whole answer."""
        try:
            http, _ = self._idle.pop()
        except IndexError:
            http = self.new_http()
        try:
            response: httpx.Response = await http.request(method, url, **parts)
            return response
        finally:
            self._idle.append((http, time.monotonic()))
            await self._close_one(IDLE_MAX_S)

    async def close(self) -> None:
        """Closes the unused connections. A later request opens new ones."""
        while await self._close_one(0):
            pass

    async def _close_one(self, unused_s: float) -> bool:
        """Closes the `httpx` client that was unused for longest, if it was so for this long."""
        try:
            http, since = self._idle.popleft()
        except IndexError:
            return False
        if time.monotonic() - since < unused_s:
            self._idle.appendleft((http, since))
            return False
        await http.aclose()
        return True


class Transport(Protocol):
    """The part of the client that waits."""

    def pool(self) -> Pool:
        """The connections of this process and event loop.

        A process that is forked gets its own. If it shared those of its parent, each of the two
        would read answers to the other's requests.
        """

    async def sleep(self, seconds: float) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Runs a coroutine in the background. Returns its task, unless it runs in a thread."""


class BlockingSemaphore(threading.Semaphore):
    """Places for threads."""

    async def __aenter__(self) -> None:
        self.acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()


def http_options(given: Mapping[str, Any], urls: Sequence[str]) -> dict[str, Any]:
    """The options of all `httpx` clients for these nodes.

    They share a TLS context, which takes long to create. Requests to this machine never go through
    a proxy that the environment names, even if `NO_PROXY` does not list its addresses.
    """
    options = {**given, "verify": httpx.create_ssl_context(verify=given.get("verify", True))}
    if not given.get("proxy"):
        hosts = [urlsplit(url).hostname or "" for url in urls]
        if all(map(_is_loopback, hosts)):
            # `httpx` prepares every proxy of the environment, and fails if it cannot use one.
            options.setdefault("trust_env", False)
        local = filter(_is_loopback, hosts)
        direct = {f"all://[{host}]" if ":" in host else f"all://{host}": None for host in local}
        options["mounts"] = {**direct, **(given.get("mounts") or {})}
    return options


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
