"""Observes or replaces the HTTP exchanges of a client, below its retries and above its sockets."""

from __future__ import annotations

import inspect
import json as json_module
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar
from urllib.parse import parse_qsl, urlsplit

from quorate_client import AsyncClient, Client, _sync
from quorate_client._connection import Timeouts
from quorate_client._http import HttpRequest, Response
from quorate_client._pool import Pool
from quorate_client._routes import Route

ClientT = TypeVar("ClientT", Client, AsyncClient)


class Attempt:
    """A request that a client is about to send, with its parameters as the node gets them."""

    def __init__(self, route: Route, request: HttpRequest, timeouts: Timeouts) -> None:
        target = route.encode(request).split(b" ")[1].decode()
        self.route = route
        self.host = route.node.host
        self.method = request.method
        self.path = request.path
        self.params = dict(parse_qsl(urlsplit(target).query, keep_blank_values=True))
        self.headers = dict(request.headers)
        self.content = request.content
        self.timeouts = timeouts

    def request(self) -> HttpRequest:
        return HttpRequest(self.method, self.path, self.params, self.headers, self.content)

    def deliver(self) -> Response:
        """Sends it over a connection of its own."""
        pool = _sync.BlockingTransport().pool()
        try:
            return _sync.run(pool.send(self.route, self.request(), self.timeouts))
        finally:
            pool.close()


Handler = Callable[[Attempt, Pool], Awaitable[Response]]


class InterceptedPool:
    def __init__(self, pool: Pool, handler: Handler) -> None:
        self._pool = pool
        self._handler = handler

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    async def send(self, route: Route, request: HttpRequest, timeouts: Timeouts) -> Response:
        return await self._handler(Attempt(route, request, timeouts), self._pool)


def _intercept(client: ClientT, handler: Handler) -> ClientT:
    transport: Any = (client._inner if isinstance(client, Client) else client)._sender.transport
    pool = transport.pool
    transport.pool = lambda: InterceptedPool(pool(), handler)
    return client


def mocked(client: Client, respond: Callable[[Attempt], Response]) -> Client:
    """Makes a client get its responses from `respond`, without any connection."""

    async def handle(attempt: Attempt, _: Pool) -> Response:
        return respond(attempt)

    return _intercept(client, handle)


def hooked(
    client: ClientT,
    before: Callable[[Attempt], object] = lambda _: None,
    after: Callable[[Attempt, Response], object] = lambda *_: None,
) -> ClientT:
    """Makes a client call these around each exchange. `before` may be a coroutine function."""

    async def handle(attempt: Attempt, pool: Pool) -> Response:
        if inspect.isawaitable(result := before(attempt)):
            await result
        response = await pool.send(attempt.route, attempt.request(), attempt.timeouts)
        after(attempt, response)
        return response

    return _intercept(client, handle)


def reply(
    status: int, headers: dict[str, str] | None = None, text: str = "", json: Any = None
) -> Response:
    """A response with `text`, or with a JSON document."""
    content_type = "text/plain"
    if json is not None:
        text, content_type = json_module.dumps(json), "application/json"
    given = {name.lower(): value for name, value in (headers or {}).items()}
    return Response(status, {"content-type": content_type, **given}, text.encode())
