"""Increments by a client whose clock is wrong."""

from __future__ import annotations

import json
import socket
import time
import uuid
from collections.abc import Callable
from email.utils import formatdate
from typing import Any

import pytest
from interception import Attempt, hooked
from quorate_client import Client, Counter, ProblemError, QuorateError, _op_id, _sending
from quorate_client._http import Response, TransportError

SetClock = Callable[[int], None]
YEAR_S = 365 * 86_400


@pytest.fixture
def set_clock(monkeypatch: pytest.MonkeyPatch) -> SetClock:
    """Puts the wall clock this many seconds ahead."""
    time_ns = time.time_ns
    return lambda ahead_s: monkeypatch.setattr("time.time_ns", lambda: time_ns() + ahead_s * 10**9)


class Increments:
    """A counter of the cluster. `faults` replace the next responses, unless they are `None`.

    The `Date` header is a day behind by default, so only rejections can correct the clock.
    """

    def __init__(self, url: str, key: str, *faults: Callable[[Response], Any] | None) -> None:
        self.ids: list[str] = []
        self.date = formatdate(time.time() - 86_400, usegmt=True)
        self._faults = list(faults)
        client = hooked(Client(url, timeout=30), after=self._on_response)
        bucket = client.bucket("client-test-counters").ensure(kind="counter")
        self.counter: Counter = bucket.counter(key)

    def _on_response(self, request: Attempt, response: Response) -> None:
        response.headers["date"] = self.date
        if request.method == "POST":
            self.ids.append(json.loads(request.content)["op_id"])
            if self._faults and (fault := self._faults.pop(0)):
                fault(response)

    def letters(self) -> str:
        """The ids of the attempts so far: `aab` means that the third had a new id."""
        distinct = list(dict.fromkeys(self.ids))
        return "".join(chr(ord("a") + distinct.index(op_id)) for op_id in self.ids)


def lose(_: Response) -> None:
    raise TransportError("the response is lost")


def replace_at_proxy(response: Response) -> None:
    response.status = 503
    response.headers["content-type"] = "text/plain"


@pytest.mark.parametrize("ahead_s", [-65, -3_600, -100 * YEAR_S, 3_600, 10_000 * YEAR_S])
def test_a_wrong_clock_fails_no_increment(
    client: Client, key: str, set_clock: SetClock, ahead_s: int
) -> None:
    counter = client.bucket("client-test-counters").ensure(kind="counter").counter(key)
    fields = client.bucket("client-test-watched-maps").ensure(kind="map").map(key)
    set_clock(ahead_s)
    assert [counter.incr(max=5, ttl_if_new=60), counter.incr(ttl=60)] == [1, 2]
    assert fields.counter("visits").incr() == 1


def test_later_ids_have_the_time_of_the_cluster(
    url: str, key: str, set_clock: SetClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    increments = Increments(url, key)
    for ahead_s in (-3_600, -7_200, 0):
        set_clock(ahead_s)
        increments.counter.incr()
        assert abs((uuid.UUID(increments.ids[-1]).int >> 80) / 1_000 - time.time()) < 60
    assert increments.letters() == "abcd"
    # The node's clock may have been the wrong one, so the correction does not last forever.
    monkeypatch.setattr(_op_id, "CORRECTION_LIFETIME_S", 0.0)
    increments.counter.incr()
    set_clock(-3_600)
    with pytest.raises(ProblemError, match="op_id expired"):
        increments.counter.incr()
    assert increments.letters() == "abcde" + "fghi"


def test_a_retry_has_the_id_that_replaced_the_first(
    url: str, key: str, set_clock: SetClock
) -> None:
    increments = Increments(url, key, None, lose)
    set_clock(-3_600)
    assert increments.counter.incr() == 1
    assert increments.letters() == "abb"


@pytest.mark.parametrize("fault", [lose, replace_at_proxy])
def test_an_id_that_may_have_been_applied_is_not_replaced(
    url: str, key: str, set_clock: SetClock, fault: Any
) -> None:
    increments = Increments(url, key, fault)
    set_clock(-3_600)
    with pytest.raises(QuorateError) as raised:
        increments.counter.incr()
    assert raised.value.is_outcome_unknown
    # The rejection has corrected the clock all the same.
    assert increments.counter.incr() == 1
    assert increments.letters() == "aab"


def test_a_callers_id_is_not_replaced(url: str, key: str) -> None:
    increments = Increments(url, key)
    from_2024 = "0190f3a2-7b1c-7def-8123-456789abcdef"
    with pytest.raises(ProblemError, match="the client's clock is behind"):
        increments.counter.incr(op_id=from_2024)
    assert increments.ids == [from_2024]


@pytest.mark.parametrize("date", ["", "soon", "Mon, 04 Jan 99999 00:00:00 GMT"])
def test_an_invalid_date_is_ignored(url: str, key: str, date: str) -> None:
    increments = Increments(url, key)
    increments.date = date
    assert [increments.counter.incr(), increments.counter.incr()] == [1, 2]
    assert increments.letters() == "ab"


@pytest.mark.usefixtures("urls_in_order")
@pytest.mark.parametrize("ahead_s", [0, -65])
def test_a_new_clients_increment_leaves_a_hung_node_soon(
    url: str, key: str, set_clock: SetClock, ahead_s: int
) -> None:
    Client(url).bucket("client-test-counters").ensure(kind="counter")
    sent: list[Attempt] = []
    set_clock(ahead_s)
    with socket.create_server(("127.0.0.1", 0)) as server:
        hung = f"http://127.0.0.1:{server.getsockname()[1]}"
        with hooked(Client(hung, url, timeout=20), sent.append) as client:
            assert client.bucket("client-test-counters").counter(key).incr() == 1
    assert sent[0].timeouts.receive_s == _sending.ATTEMPT_TIMEOUT_MIN_S


def test_a_wrong_clock_does_not_fail_a_first_increment_whose_response_is_lost(
    url: str, key: str, set_clock: SetClock
) -> None:
    methods: list[str] = []

    def lose_first_increment(request: Attempt, response: Response) -> None:
        methods.append(request.method)
        if methods.count("POST") == 1:
            lose(response)

    Client(url).bucket("client-test-counters").ensure(kind="counter")
    set_clock(-3_600)
    with hooked(Client(url, timeout=30), after=lose_first_increment) as client:
        counter = client.bucket("client-test-counters").counter(key)
        assert [counter.incr(), counter.incr()] == [1, 2]
    # The client asks for the time only once.
    assert methods == ["GET", "POST", "POST", "POST"]
