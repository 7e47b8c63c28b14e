"""The connection pool."""

from __future__ import annotations

import asyncio
import os
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from ipaddress import ip_address
from typing import Any, Protocol
from urllib.parse import urlsplit

import httpx

from ._queue import RequestQueue

# The maximum number of in-flight requests per client. Queueing does not count towards the timeout.
REQUESTS_MAX = 100
# The idle timeout of connections. It is checked whenever a request completes.
IDLE_MAX_S = 5.0


class Pool:
    """A connection pool for one process and, if there is one, one event loop.

    Each request has exclusive use of an `httpx` client. A shared one scans all its connections per
    request, so 1,000 concurrent requests would take minutes.
    """

    def __init__(self, new_http: Callable[[], Any], queue: RequestQueue) -> None:
        """`new_http` creates an `httpx.AsyncClient`, or a blocking one with the same methods."""
        self.queue = queue
        """Limits the in-flight requests to `REQUESTS_MAX`."""
        self.process = os.getpid()
        self.new_http = new_http
        self._idle: deque[tuple[Any, float]] = deque()
        """Idle `httpx` clients with the time of their last use, oldest first."""

    async def send(self, method: str, url: str, **parts: Any) -> httpx.Response:
        """Sends a request, and reads the complete response.

        An interruption can leave an `httpx` client in any state, so it is not used again. `httpx`
        closes the interrupted connection, and the garbage collector any others. Closing the client
        would also close a `transport` that the caller has passed, and that other requests use.
        """
        try:
            http, _ = self._idle.pop()
        except IndexError:
            http = self.new_http()
        try:
            response: httpx.Response = await http.request(method, url, **parts)
        except httpx.TransportError:
            await self._put_back(http)
            raise
        await self._put_back(http)
        return response

    async def _put_back(self, http: Any) -> None:
        self._idle.append((http, time.monotonic()))
        await self._close_one(IDLE_MAX_S)

    async def close(self) -> None:
        """Closes the unused connections. A later request opens new ones."""
        while await self._close_one(0):
            pass

    async def _close_one(self, unused_s: float) -> bool:
        """Closes the least recently used `httpx` client if it has been idle for `unused_s`."""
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
    """Abstracts blocking and asynchronous I/O."""

    def pool(self) -> Pool:
        """The pool for the current process and event loop.

        A forked process gets a new pool, because shared connections would mix up responses.
        """

    async def sleep(self, seconds: float) -> None: ...

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
        """Runs a coroutine in the background. Returns its task, unless it runs in a thread."""


def http_options(given: Mapping[str, Any], urls: Sequence[str]) -> dict[str, Any]:
    """The options shared by all `httpx` clients for these nodes.

    The TLS context is shared because it is expensive to create. Loopback requests bypass proxies
    from the environment, regardless of `NO_PROXY`.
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
