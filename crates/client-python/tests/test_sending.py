"""Which requests the client sends again, with responses that these tests choose."""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Union

import pytest
from interception import Attempt, mocked, reply
from quorate_client import Client, NoResponseError, ProblemError, _sending
from quorate_client._http import ConnectError, Response, TransportError

Outcome = Union[Response, Exception]

pytestmark = pytest.mark.usefixtures("urls_in_order")


class Nodes:
    """Nodes that give these responses, and the last of them forever."""

    def __init__(
        self, *responses: Outcome, nodes: Sequence[str] = ("http://a", "http://b/")
    ) -> None:
        self.requests: list[Attempt] = []
        self._responses = responses
        self.client = mocked(Client(*nodes, timeout=0.5, token="secret"), self._respond)

    def _respond(self, request: Attempt) -> Response:
        if request.path == "/healthz":
            # A proxy may not forward the request for the time.
            return PROXY_503
        self.requests.append(request)
        response = self._responses[min(len(self.requests), len(self._responses)) - 1]
        if isinstance(response, Exception):
            raise response
        return response

    def hosts(self) -> str:
        return "".join(request.host for request in self.requests)


def rejection(status: int, **members: Any) -> Response:
    document = {"type": f"urn:quorate:problem:kind-{status}", "title": "Title", "detail": "Detail."}
    content = json.dumps({**document, "status": status, **members})
    headers = {"Content-Type": "application/problem+json"}
    return reply(status, headers=headers, text=content)


STORED = reply(204, headers={"Quorate-Context": "context"})
TIMEOUT = rejection(504, may_have_written=True)
PROXY_503 = reply(503, text="upstream connection reset")
LOST = TransportError("the connection broke")
FOUND = reply(
    200, headers={"Quorate-Context": "c", "ETag": '"d"', "Content-Type": "text/plain"}, text="x"
)
COUNTED = reply(200, json={"type": "counter", "value": 7, "context": "context"})


def put(client: Client) -> None:
    client.bucket("b").put("k", "x")


def increment(client: Client) -> None:
    assert client.bucket("b").counter("k").incr() == 7


@pytest.mark.parametrize(
    "failure",
    [
        ConnectError("refused"),
        rejection(503),
        rejection(504, may_have_written=False),
        reply(503, text="too many connections to this node or from this address"),
    ],
)
def test_the_next_node_is_asked_if_one_has_changed_nothing(failure: Outcome) -> None:
    nodes = Nodes(failure, STORED)
    put(nodes.client)
    put(nodes.client)
    assert nodes.hosts() == "abb"
    assert nodes.requests[1].headers["Authorization"] == "Bearer secret"


@pytest.mark.parametrize("failure", [TIMEOUT, LOST, reply(502, text="a proxy"), PROXY_503])
def test_a_put_with_an_unknown_outcome_is_not_repeated(failure: Outcome) -> None:
    nodes = Nodes(failure, STORED)
    with pytest.raises((NoResponseError, ProblemError)) as raised:
        put(nodes.client)
    assert raised.value.is_outcome_unknown and raised.value.is_retryable
    assert nodes.hosts() == "a"


@pytest.mark.parametrize("failure", [TIMEOUT, PROXY_503])
def test_an_increment_is_repeated_under_the_same_id(failure: Outcome) -> None:
    nodes = Nodes(failure, LOST, COUNTED)
    increment(nodes.client)
    first, second, third = [json.loads(request.content) for request in nodes.requests]
    assert (first.get("retry"), first["increment"]) == (None, 1)
    assert second == third == {**first, "retry": True}


@pytest.mark.parametrize(
    "write",
    [
        lambda bucket: bucket.get("k", touch=1800),
        lambda bucket: bucket.persist("k"),
        lambda bucket: bucket.delete("k"),
        lambda bucket: bucket.set("k").add("a"),
        lambda bucket: bucket.set("k").remove("a"),
        lambda bucket: bucket.counter("k").delete(),
        lambda bucket: bucket.counter("k").incr(ttl=60),
        lambda bucket: bucket.map("k").update({"visits_counter": 1, "new_flag": True}),
    ],
)
def test_a_write_whose_duplicate_could_undo_a_later_one_is_sent_once(write: Any) -> None:
    nodes = Nodes(LOST, COUNTED)
    with pytest.raises(NoResponseError) as raised:
        write(nodes.client.bucket("b"))
    assert raised.value.is_outcome_unknown
    assert nodes.hosts() == "a"


def test_an_error_tells_of_an_earlier_attempt_with_an_unknown_outcome() -> None:
    nodes = Nodes(TIMEOUT, rejection(403))
    with pytest.raises(ProblemError) as raised:
        increment(nodes.client)
    assert (raised.value.status, raised.value.is_outcome_unknown) == (504, True)
    assert nodes.hosts() == "ab"


def test_a_retry_that_is_out_of_bounds_leaves_the_outcome_unknown() -> None:
    nodes = Nodes(LOST, rejection(412))
    with pytest.raises(NoResponseError) as raised:
        nodes.client.bucket("b").counter("k").decr(min=0)
    assert raised.value.is_outcome_unknown
    assert nodes.hosts() == "ab"


def test_a_change_with_a_condition_is_not_repeated() -> None:
    nodes = Nodes(LOST, COUNTED)
    with pytest.raises(NoResponseError) as raised:
        nodes.client.bucket("b").counter("k").incr(if_match="context")
    assert raised.value.is_outcome_unknown
    assert nodes.hosts() == "a"
    assert nodes.requests[0].headers["If-Match"] == '"context"'


def test_a_counter_without_a_number_in_its_response_is_read() -> None:
    nodes = Nodes(reply(204), COUNTED)
    increment(nodes.client)
    nodes = Nodes(reply(204), rejection(403))
    with pytest.raises(NoResponseError) as raised:
        increment(nodes.client)
    assert raised.value.is_outcome_unknown


@pytest.fixture
def hung() -> Iterator[str]:
    """The URL of a node that accepts connections, and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield f"http://127.0.0.1:{server.getsockname()[1]}"


def test_a_node_that_hangs_is_left_soon(hung: str, url: str, key: str) -> None:
    with Client(hung, url) as client:
        began = time.monotonic()
        assert not client.bucket("client-test").get(key)
        assert client.bucket("client-test").get(key, timeout=0.1).siblings == []
        assert time.monotonic() - began < 1
    with Client(hung, url) as client:
        client.bucket("client-test-counters").ensure(kind="counter").counter(key).incr()
    # The node may have carried out the put, and a second one could replace a later value.
    with Client(hung, url, timeout=0.5) as client, pytest.raises(NoResponseError) as raised:
        client.bucket("client-test").put(key, "x")
    assert raised.value.is_outcome_unknown


def test_slow_requests_get_more_time() -> None:
    nodes = Nodes(FOUND)
    latency_s = nodes.client._inner._sender._latency_s
    latency_s["GET", 5] = 0.1
    nodes.client.bucket("b").get("k")
    assert nodes.requests[0].timeouts.receive_s == pytest.approx(0.4)
    assert latency_s["GET", 5] < 0.1


@pytest.mark.parametrize("timeout", [2, timedelta(seconds=2), None])
def test_a_timeout_is_in_seconds_or_a_timedelta(timeout: Any) -> None:
    nodes = Nodes(STORED)
    none: Any = None
    nodes.client.bucket("b").put("k", "x", timeout=timeout, ttl=none, w=none)
    expected = "500ms" if timeout is None else "2000ms"
    sent = nodes.requests[0].params
    assert abs(int(sent["timeout"][:-2]) - int(expected[:-2])) < 100
    assert set(sent) == {"timeout"}
    assert Client("http://a", timeout=timeout)


def test_a_response_to_another_request_is_not_returned() -> None:
    other = reply(200, headers={"Quorate-Request-Id": "other"}, text="another key's value")
    nodes = Nodes(other, rejection(404))
    with pytest.raises(ProblemError):
        nodes.client.bucket("b").get("k")
    assert nodes.hosts() == "ab"
    nodes = Nodes(other)
    with pytest.raises(NoResponseError, match="request ID mismatch") as raised:
        put(nodes.client)
    assert raised.value.is_outcome_unknown


def test_the_rejection_of_the_only_node_reachable_is_the_response() -> None:
    down = ConnectError("refused")
    urls = ["http://a", "http://b", "http://c"]
    nodes = Nodes(down, down, rejection(503), rejection(503), down, down, nodes=urls)
    for _ in range(2):
        with pytest.raises(ProblemError) as raised:
            put(nodes.client)
        assert (raised.value.status, raised.value.is_outcome_unknown) == (503, False)
    assert nodes.hosts() == "abc" + "cab"
    # The client connects to each further node for twice as long, so it soon knows that one is down.
    limits = [request.timeouts.connect_s for request in nodes.requests]
    first = _sending.ATTEMPT_TIMEOUT_MIN_S
    assert limits[:2] == limits[3:5] == [first, 2 * first]


@pytest.mark.parametrize("status", [400, 429, 500, 507])
def test_other_errors_are_not_repeated(status: int) -> None:
    nodes = Nodes(rejection(status))
    with pytest.raises(ProblemError) as raised:
        nodes.client.bucket("b").get("k")
    assert nodes.hosts() == "a"
    assert not raised.value.is_outcome_unknown


def test_retries_end_with_the_timeout_and_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_sending, "RETRIES_BURST", 20.0)
    nodes = Nodes(rejection(503))
    for _ in range(30):
        with pytest.raises(ProblemError):
            nodes.client.bucket("b").get("k", timeout=0.05)
    # A burst of 20 retries, and one for every five requests.
    assert 30 < len(nodes.requests) <= 30 + 20 + 6
    timeouts = [request.params["timeout"] for request in nodes.requests]
    assert all(0 < int(timeout[:-2]) <= 50 for timeout in timeouts)


def test_a_pause_may_end_after_the_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    def sleep(_: float) -> None:
        nonlocal now
        now += 1

    monkeypatch.setattr("time.monotonic", lambda: now)
    monkeypatch.setattr("time.sleep", sleep)
    nodes = Nodes(rejection(503))
    with pytest.raises(ProblemError):
        nodes.client.bucket("b").get("k")
    assert [request.params["timeout"] for request in nodes.requests] == ["500ms", "1ms"]


def test_the_put_of_an_update_gets_the_time_that_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0

    def merge(_: list[Any]) -> int:
        nonlocal now
        now += 0.375
        return 1

    monkeypatch.setattr("time.monotonic", lambda: now)
    absent = rejection(404, type="urn:quorate:problem:key-not-found")
    absent.headers["quorate-context"] = "context"
    nodes = Nodes(absent, STORED)
    nodes.client.bucket("b").update_json("k", merge)
    assert [request.params["timeout"] for request in nodes.requests] == ["500ms", "125ms"]


def reservations(nodes: Nodes) -> list[str | None]:
    return [request.params.get("reservation") for request in nodes.requests]


CONDITION_FAILED = rejection(412, type="urn:quorate:problem:condition-failed")
ONE = reply(200, headers={"Quorate-Context": "context", "ETag": '"a:1"'}, json=1)


def test_the_retry_of_an_update_takes_a_reservation() -> None:
    nodes = Nodes(ONE, CONDITION_FAILED, ONE, STORED)
    nodes.client.bucket("b").update_json("k", sum)
    *first, get, put = reservations(nodes)
    assert first == [None, None] and get and get == put


def test_an_update_accepts_an_etag_that_a_proxy_has_weakened() -> None:
    headers = {"Quorate-Context": "context", "ETag": 'W/"a:1"'}
    nodes = Nodes(reply(200, headers=headers, json=1), STORED)
    nodes.client.bucket("b").update_json("k", sum)
    assert nodes.requests[-1].headers["If-Match"] == '"a:1"'


def test_an_update_that_stores_nothing_ends_its_reservation() -> None:
    nodes, results = Nodes(ONE, CONDITION_FAILED, ONE, CONDITION_FAILED), [2]
    with pytest.raises(IndexError):
        nodes.client.bucket("b").update_json("k", lambda _: results.pop())
    _, _, get, put = reservations(nodes)
    assert get and get == put and nodes.requests[-1].headers["If-Match"] == '"none"'


def test_changes_of_counters_sets_and_maps_return_the_fencing_token() -> None:
    headers = {"Quorate-Fencing-Token": "7"}
    bucket = Nodes(reply(204, headers=headers)).client.bucket("b")
    assert bucket.set("k").add("a").fencing_token == 7
    assert bucket.set("k").delete() == bucket.map("k").flag("f").delete() == 7
    counted = reply(200, headers=headers, json={"value": 0, "context": "context"})
    number = Nodes(counted).client.bucket("b").counter("k").decr()
    assert (number, number.fencing_token) == (0, 7)


def without_primary(kind: str) -> Nodes:
    """Nodes that reach only the fallbacks of a key."""
    no_primary = rejection(503, needed=1, responded=0)
    properties = reply(200, json={"kind": kind, "pr": 0})
    absent = rejection(404, type="urn:quorate:problem:key-not-found")
    absent.headers["quorate-context"] = "none"
    return Nodes(no_primary, no_primary, properties, absent, STORED)


def test_an_update_without_a_primary_adds_a_sibling() -> None:
    nodes = without_primary("multi-value")
    assert nodes.client.bucket("b").update_json("k", len) == 0
    put = nodes.requests[-1]
    assert put.headers["Quorate-Context"] == "none"
    assert "If-None-Match" not in put.headers


@pytest.mark.parametrize(("kind", "merge"), [("lww", len), ("multi-value", max)])
def test_an_update_that_needs_the_value_fails_without_a_primary(kind: str, merge: Any) -> None:
    nodes = without_primary(kind)
    with pytest.raises(ProblemError) as raised:
        nodes.client.bucket("b").update_json("k", merge)
    assert raised.value.status == 503
    assert {request.method for request in nodes.requests} == {"GET"}
