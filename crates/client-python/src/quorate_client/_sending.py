"""Retries and failover between nodes."""

from __future__ import annotations

import random
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import PurePath
from typing import Any

from . import _cluster
from ._connection import Connection, Timeouts
from ._errors import NoResponseError, ProblemError, QuorateError, lacks_primary, problem
from ._http import ConnectError, HttpRequest, Response, TransportError
from ._nodes import NodeSelector
from ._op_id import GeneratedId, OpIdClock
from ._pool import Pool, Transport
from ._requests import Request, Timeout, seconds
from ._routes import Verify, find_routes, redact
from ._values import encode_json

TIMEOUT_DEFAULT_S = 5.0
# Long enough to tolerate one lost packet.
CONNECT_TIMEOUT_S = 2.0
# The per-attempt timeout before failover is a multiple of the route's mean latency, with this
# minimum. It doubles with each attempt.
ATTEMPT_TIMEOUT_MIN_S = 0.2
ATTEMPT_TIMEOUT_FACTOR = 4
# The weight of a new sample in the moving average of the latency.
LATENCY_EWMA_WEIGHT = 0.125
# Extra time to wait for the server's timeout response, which has more detail than a local timeout.
GRACE_PERIOD_S = 0.5
# Nodes send a keepalive every 15 s. The client reconnects after missing two.
STREAM_IDLE_TIMEOUT_S = 40.0

# Exponential backoff with full jitter.
BACKOFF_INITIAL_S = 0.02
BACKOFF_MAX_S = 1.0
# The retry budget, a token bucket with the same limits as in the Rust client.
RETRIES_PER_REQUEST = 0.2
RETRIES_BURST = 1_000.0

# Public routes without side effects, for the time and for the readiness of a node.
TIME_REQUEST = Request("GET", "/healthz", takes_timeout=False)
PROBE_REQUEST = Request("GET", "/readyz", takes_timeout=False)
PROBE_TIMEOUT_S = 1.0


class Sender:
    """Sends requests, with failover, exponential backoff and a retry budget."""

    def __init__(
        self,
        transport: Transport,
        urls: Sequence[str],
        token: str | None,
        timeout: Timeout | None,
        verify: Verify,
    ) -> None:
        self.transport = transport
        self.timeout_s = TIMEOUT_DEFAULT_S if timeout is None else seconds(timeout)
        self._nodes = NodeSelector(urls)
        self._routes = find_routes(urls, verify)
        self._headers = _authorization(token)
        self._clock = OpIdClock()
        self._retries_left = RETRIES_BURST
        # The mean latency per route.
        self._latency_s: dict[tuple[str, int], float] = {}

    def deadline(self, options: Mapping[str, Any]) -> float:
        """The monotonic deadline for a request with these options."""
        timeout = options.get("timeout")
        return time.monotonic() + (self.timeout_s if timeout is None else seconds(timeout))

    async def send(self, request: Request) -> Response:
        """Sends the request with retries, and returns the response.

        After an unknown outcome, only idempotent requests are retried. Raises, in order of
        precedence, the last unknown outcome, the last rejection, or the last error. A rejection is
        raised immediately if all other nodes are unreachable.
        """
        pool = self.transport.pool()
        if nodes := self._nodes.take_due_probes():
            # No thread or task can start while the interpreter or the event loop shuts down.
            with suppress(RuntimeError):
                self.transport.spawn(self._probe(pool, nodes))
        # Lock waiters must not fill the pool, which would block the holder's renewals.
        if request.wait_s:
            return await self._send(pool, request)
        return await pool.queue.run(lambda: self._send(pool, request))

    async def _probe(self, pool: Pool, nodes: range) -> None:
        """Returns to the first of these nodes that is ready. It runs in the background."""
        for node in nodes:
            deadline = time.monotonic() + PROBE_TIMEOUT_S
            with suppress(QuorateError):
                await self._attempt(pool, node, PROBE_REQUEST, deadline, PROBE_TIMEOUT_S)
                self._nodes.on_ready(node)
                return

    async def _send(self, pool: Pool, request: Request) -> Response:
        deadline = self.deadline(request.params)
        self._retries_left = min(self._retries_left + RETRIES_PER_REQUEST, RETRIES_BURST)
        backoff_max = BACKOFF_INITIAL_S
        attempt_timeout_s = max(
            ATTEMPT_TIMEOUT_MIN_S, ATTEMPT_TIMEOUT_FACTOR * self._latency_s.get(request.kind, 0)
        )
        unknown: QuorateError | None = None
        rejection: ProblemError | None = None
        # The nodes to which the last connection failed.
        unreachable: set[int] = set()
        attempts = 0
        op_id = GeneratedId(self._clock) if request.generates_op_id else None
        while True:
            node = self._nodes.current()
            attempts += 1
            try:
                if op_id:
                    await self._learn_time(pool, node, deadline, attempt_timeout_s)
                    request = request.with_op_id(op_id.begin_attempt())
                return await self._attempt(pool, node, request, deadline, attempt_timeout_s)
            except (NoResponseError, ProblemError) as error:
                needs_new_id = op_id and op_id.on_failure(error)
                if needs_new_id and time.monotonic() < deadline:
                    continue
                rejection = error if isinstance(error, ProblemError) else rejection
                if isinstance(error.__cause__, ConnectError):
                    unreachable.add(node)
                else:
                    unreachable.discard(node)
                unknown = error if error.is_outcome_unknown else unknown
                if not _should_retry(error):
                    raise unknown or error
                if rejection and not unknown and len(unreachable) == self._nodes.count - 1 > 0:
                    # The next request starts at the only reachable node.
                    [reachable] = set(range(self._nodes.count)) - unreachable
                    self._nodes.select(reachable)
                    raise rejection
                self._nodes.on_failure(node)
                backoff = random.uniform(0, backoff_max)
                is_safe = unknown is None or request.is_idempotent
                has_time = time.monotonic() + backoff < deadline
                has_no_primary = attempts >= self._nodes.count and lacks_primary(rejection)
                may_wait = has_time and (request.waits_for_primary or not has_no_primary)
                if not (is_safe and may_wait and self._retries_left >= 1):
                    raise unknown or rejection or error
            if unknown:
                request = request.as_retry()
            self._retries_left -= 1
            await self.transport.sleep(backoff)
            backoff_max = min(2 * backoff_max, BACKOFF_MAX_S)
            attempt_timeout_s *= 2

    async def _learn_time(
        self, pool: Pool, node: int, deadline: float, attempt_timeout_s: float
    ) -> None:
        """Gets a first `Date` header, because the id of a lost attempt cannot be replaced."""
        if not self._clock.has_seen_response:
            # An error response has the header too.
            with suppress(ProblemError):
                await self._attempt(pool, node, TIME_REQUEST, deadline, attempt_timeout_s)

    def _timeouts(self, request: Request, left_s: float, attempt_timeout_s: float) -> Timeouts:
        """The timeouts of an attempt. They are short if another node could take over."""
        limit_s = left_s + request.wait_s + GRACE_PERIOD_S
        if self._nodes.count > 1 and self._retries_left >= 1 and attempt_timeout_s < left_s:
            receive_s = attempt_timeout_s if request.is_idempotent else limit_s
            return Timeouts(attempt_timeout_s, limit_s, receive_s)
        return Timeouts(min(left_s, CONNECT_TIMEOUT_S), limit_s, limit_s)

    async def _attempt(
        self, pool: Pool, node: int, request: Request, deadline: float, attempt_timeout_s: float
    ) -> Response:
        # The backoff may end after the deadline.
        left_s = max(deadline - time.monotonic(), 0.001)
        url = self._nodes.url(node)
        params = {name: value for name, value in request.params.items() if value is not None}
        params.pop("timeout", None)
        if request.takes_timeout:
            params["timeout"] = f"{max(1, int(left_s * 1000))}ms"
        request_id = secrets.token_hex(16)
        headers = {**self._headers, **request.headers, "Quorate-Request-Id": request_id}
        headers["Accept-Encoding"] = "gzip"
        content = request.content or b""
        if request.json is not None:
            content, headers["Content-Type"] = encode_json(request.json)
        tokens = request.session.tokens() if request.session else []
        if request.session:
            headers["Quorate-Session"] = ",".join(tokens) or "new"
        http_request = HttpRequest(request.method, request.path, params, headers, content)
        timeouts = self._timeouts(request, left_s, attempt_timeout_s)
        started = time.monotonic()
        try:
            response = await pool.send(self._routes[url], http_request, timeouts)
        except TransportError as failure:
            is_unknown = request.is_write and not isinstance(failure, ConnectError)
            error = no_response(url, is_unknown, str(failure))
            error.is_timeout = failure.is_timeout
            raise error from failure
        except BaseException:
            if not request.wait_s:
                self._nodes.on_interruption(node, started)
            raise
        self._nodes.on_response(node)
        if not request.wait_s:
            elapsed_s = time.monotonic() - started
            mean_s = self._latency_s.get(request.kind, elapsed_s)
            self._latency_s[request.kind] = mean_s + LATENCY_EWMA_WEIGHT * (elapsed_s - mean_s)
        # Only a node sends this header, and a proxy may remove it.
        if response.headers.get("quorate-request-id", request_id) != request_id:
            pool.close()
            reason = "request ID mismatch; check for a caching proxy"
            raise no_response(url, request.is_write, reason)
        self._clock.on_response(response.headers.get("date", ""))
        if request.session:
            request.session.store(tokens, response.headers.get("quorate-session"))
        return _raise_for_problem(response, request.is_write)

    async def connect_for_stream(self, failures: int) -> Connection:
        """Opens a connection for `open_stream`. Each failure selects the next node.

        Streams are long-lived, so they do not count towards the pool's concurrency limit.
        """
        route = self._routes[self._nodes.url(self._nodes.current() + failures)]
        return await self.transport.pool().open(route, CONNECT_TIMEOUT_S)

    async def open_stream(self, connection: Connection, request: Request, last_id: str) -> None:
        """Requests a server-sent event stream, which the caller then reads from the connection."""
        route = connection.route
        headers = {**self._headers, "Accept": "text/event-stream", "Last-Event-ID": last_id}
        http_request = HttpRequest("GET", request.path, request.params, headers)
        timeouts = Timeouts(CONNECT_TIMEOUT_S, STREAM_IDLE_TIMEOUT_S, STREAM_IDLE_TIMEOUT_S)
        response = await connection.send(route.encode(http_request), timeouts)
        if not response.headers.get("content-type", "").startswith("text/event-stream"):
            response.set_body(await connection.read_body())
            _raise_for_problem(response, is_write=False)
            raise QuorateError(
                f"no event stream from {route.node.host_and_port()}; "
                "watches require Quorate 0.2.0 or newer"
            )


def resolve_cluster(urls: Sequence[str], token: str | None) -> tuple[list[str], str | None]:
    """Returns the validated node URLs and their token.

    Without `urls`, both come from `client.toml`. Its token is never used for other URLs.
    """
    if not urls:
        cluster = _cluster.find()
        urls = cluster.urls
        if token is None:
            token = cluster.token()
    return [_validate_url(url) for url in urls], token


def _validate_url(url: str) -> str:
    if not isinstance(url, (str, PurePath)):
        raise TypeError(
            f"node URL must be str, not {type(url).__name__}; use "
            "Client('http://node-1:8080', 'http://node-2:8080')"
        )
    text = redact(str(url))
    scheme, _, address = text.rpartition("://")
    if not address or address.startswith(("/", ".", "~")) or address.endswith(".toml"):
        raise ValueError(
            f"invalid node URL '{text}': expected http://HOST:PORT; to use a client.toml, "
            "set the environment variable QUORATE_CONFIG and call Client()"
        )
    if scheme.lower() not in ("http", "https"):
        raise ValueError(
            f"invalid node URL '{text}': scheme must be http(s); use 'http://{address}'"
        )
    return str(url).rstrip("/")


def _authorization(token: str | None) -> dict[str, str]:
    """The header for a token. Validates it, without quoting it in the error."""
    # A token from a file usually ends with a newline, and `token.header` holds a whole header.
    token = re.sub(r"(?i)^(Authorization: *)?Bearer +", "", (token or "").strip())
    if not re.fullmatch(r"[ -~]*", token):
        raise ValueError("invalid token: it has a control character or a non-ASCII character")
    return {"Authorization": f"Bearer {token}"} if token else {}


def no_response(url: str, is_outcome_unknown: bool, reason: str) -> NoResponseError:
    outcome = "outcome unknown" if is_outcome_unknown else "not applied"
    text = f"no response from {redact(url)} ({outcome}): {reason}"
    return NoResponseError(text, is_outcome_unknown)


def _should_retry(error: QuorateError) -> bool:
    """Whether a retry may succeed, on this node or another."""
    # A client that exceeds its rate limit has to slow down instead.
    return error.is_retryable and not (isinstance(error, ProblemError) and error.status == 429)


def _raise_for_problem(response: Response, is_write: bool) -> Response:
    """Raises an exception for an error response. A missing key is not an error."""
    if response.status <= 300:
        return response
    # A response without a problem document comes from a proxy, or from another server.
    title = f"{response.status} {response.reason}"
    detail = response.content.decode(errors="replace")[:200]
    document: dict[str, Any] = {"type": "", "title": title, "detail": detail}
    document["status"] = response.status
    if response.headers.get("content-type", "").startswith("application/problem+json"):
        document |= response.json()
    error = problem(document, is_write)
    if error.kind == "key-not-found":
        return response
    raise error
