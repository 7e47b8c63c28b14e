"""An argument has its effect, or is rejected. Each method gets every option of every method."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from typing import Any

import pytest
import quorate_client
from interception import Attempt, mocked, reply
from quorate_client import Client, NoResponseError, ProblemError, Session
from quorate_client._http import Response, TransportError

# A valid value of each option that is not its default.
VALUES: dict[str, Any] = {
    **dict.fromkeys(["r", "w", "pr", "pw", "dw", "n", "min", "max", "max_siblings", "limit"], 2),
    **dict.fromkeys(["ttl", "ttl_if_new", "touch", "timeout", "increment"], 60),
    **dict.fromkeys(["if_absent", "if_present", "retry", "extend_only", "reverse", "atomic"], True),
    **dict.fromkeys(["return_body", "local_conditions", "non_atomic_multi"], True),
    **dict.fromkeys(["context", "if_match", "op_id", "content_type", "group_by", "kind"], "text"),
    **dict.fromkeys(["value", "json", "start", "end", "after", "keyspace"], "text"),
    **dict.fromkeys(["add", "remove", "regions"], ["text"]),
    **dict.fromkeys(["meta", "update"], {"by": "ada"}),
    "sloppy": False,
    "consistency": "linearizable",
}
# With `None`, these have their default.
OPTIONAL = {"r", "pr", "w", "pw", "dw", "sloppy", "timeout", "ttl", "ttl_if_new", "touch"}
OPTIONAL |= {"start", "end", "after", "limit"}

Call = Callable[..., object]
CALLS: dict[str, Call] = {
    "get": lambda c, **o: c.bucket("b").get("k", **o),
    "get_json": lambda c, **o: c.bucket("b").get_json("k", **o),
    "get_all": lambda c, **o: c.bucket("b").get_all(["k"], **o),
    "put": lambda c, **o: c.bucket("b").put("k", "v", **o),
    "put_json": lambda c, **o: c.bucket("b").put_json("k", 1, **o),
    "update_json": lambda c, **o: c.bucket("b").update_json("k", len, **o),
    "delete": lambda c, **o: c.bucket("b").delete("k", **o),
    "expire": lambda c, **o: c.bucket("b").expire("k", 5, **o),
    "keys": lambda c, **o: list(c.bucket("b").keys(**o)),
    "range": lambda c, **o: list(c.bucket("b").range(**o)),
    "get_crdt": lambda c, **o: c.bucket("b").get_crdt("k", **o),
    "ensure": lambda c, **o: c.bucket("b").ensure(**o),
    "batch": lambda c, **o: c.batch([], **o),
    "operation": lambda c, **o: c.batch([{"op": "put", "bucket": "b", "key": "k", **o}]),
    "counter.get": lambda c, **o: c.bucket("b").counter("k").get(**o),
    "map.get": lambda c, **o: c.bucket("b").map("m").get(**o),
    "persist": lambda c, **o: c.bucket("b").persist("k", **o),
    "counter.add": lambda c, **o: c.bucket("b").counter("k").add(5, **o),
    "counter.incr": lambda c, **o: c.bucket("b").counter("k").incr(**o),
    "counter.decr": lambda c, **o: c.bucket("b").counter("k").decr(**o),
    "counter.delete": lambda c, **o: c.bucket("b").counter("k").delete(**o),
    "set.remove": lambda c, **o: c.bucket("b").set("k").remove("a", **o),
    "flag.set": lambda c, **o: c.bucket("b").map("k").flag("f").set(True, **o),
}


class Recorder:
    """A client whose requests all succeed. Other tests check what nodes do with them."""

    def __init__(self) -> None:
        self._sent: list[object] = []
        self.client = mocked(Client("http://a", timeout=5), self._response)

    def _response(self, request: Attempt) -> Response:
        if request.path == "/healthz":
            return reply(200)
        params, headers = dict(request.params), dict(request.headers)
        is_long = int(params.pop("timeout", "0").removesuffix("ms")) > 5_000
        del headers["Quorate-Request-Id"]
        body = json.loads(request.content) if request.content.startswith(b"{") else {}
        if len(body.get("op_id", "")) == 36:
            del body["op_id"]
        self._sent.append((params, headers, body, is_long))
        document: dict[str, Any] = {"type": "counter", "value": 1, "context": "c", "next": None}
        if request.path.endswith("/crdt/m"):
            document |= {"type": "map", "value": {}}
        document |= {"results": [], "keys": [], "items": [], "created": False}
        return reply(200, json=document, headers={"quorate-context": "c", "etag": '"a:1"'})

    def sent(self, call: Call, **options: Any) -> list[object] | None:
        """The requests of a call. `None` if the client rejects it."""
        self._sent = []
        try:
            call(self.client, **options)
        except (TypeError, ValueError):
            assert not self._sent
            return None
        return self._sent


def test_every_option_has_a_value() -> None:
    types = [getattr(quorate_client, name) for name in quorate_client.__all__]
    names = {name for one in types for name in getattr(one, "__optional_keys__", ())}
    assert len(names) > 30 and names <= set(VALUES)


@pytest.mark.parametrize("method", CALLS)
def test_an_option_has_an_effect_or_is_rejected(method: str) -> None:
    recorder, call = Recorder(), CALLS[method]
    plain = recorder.sent(call)
    assert plain
    alone = {name: recorder.sent(call, **{name: value}) for name, value in VALUES.items()}
    assert [name for name, sent in alone.items() if sent == plain] == []
    taken = [name for name, sent in alone.items() if sent]
    for name in taken:
        for other in set(taken) - {name}:
            both = recorder.sent(call, **{name: VALUES[name], other: VALUES[other]})
            assert both != alone[other], f"{other} overrides {name}"


@pytest.mark.parametrize("method", CALLS)
def test_none_turns_nothing_off(method: str) -> None:
    recorder = Recorder()
    # `json=None` stores the value `null`.
    names = [*(set(VALUES) - OPTIONAL - {"json"}), "if_mach"]
    assert [name for name in names if recorder.sent(CALLS[method], **{name: None})] == []


@pytest.mark.parametrize("method", sorted(CALLS.keys() - {"ensure", "operation"}))
def test_all_reads_and_all_writes_share_their_options(method: str) -> None:
    is_read = "get" in method or method in ("keys", "range")
    expected = quorate_client.ReadOptions if is_read else quorate_client.WriteOptions
    recorder, call = Recorder(), CALLS[method]
    for name in quorate_client.WriteOptions.__optional_keys__:
        is_accepted = bool(recorder.sent(call, **{name: VALUES[name]}))
        assert is_accepted == (name in expected.__optional_keys__), name


def test_the_read_after_an_increment_uses_its_options() -> None:
    def respond(request: Attempt) -> Response:
        if request.path == "/healthz":
            return reply(200)
        assert request.params["sloppy"] == "false"
        assert int(request.params["timeout"].removesuffix("ms")) > 5_000
        counter = {"type": "counter", "value": 7, "context": "c"}
        return reply(200, json=counter if request.method == "GET" else {})

    client = mocked(Client("http://a"), respond)
    assert client.bucket("b").counter("k").incr(sloppy=False, timeout=60) == 7


def test_an_empty_end_is_sent() -> None:
    recorder = Recorder()
    assert recorder.sent(CALLS["range"], end="") != recorder.sent(CALLS["range"])


@pytest.mark.parametrize("method", ["get_all", "operation", "keys", "range"])
def test_a_batch_or_listing_in_a_session_is_rejected(method: str) -> None:
    with pytest.raises(ValueError, match="session"):
        CALLS[method](Recorder().client.in_session(Session()))


def test_a_watch_in_a_session_is_rejected() -> None:
    bucket = Recorder().client.in_session(Session()).bucket("b")
    for watch in (bucket.watch, bucket.watch_prefix):
        with pytest.raises(ValueError, match="session"):
            watch("k")


def test_a_set_add_rejects_a_context() -> None:
    with pytest.raises(ValueError, match="context has no effect"):
        Recorder().client.bucket("b").set("k").add("a", context="c")


@pytest.mark.parametrize("is_timeout", [True, False])
def test_only_a_missed_deadline_is_a_timeout(is_timeout: bool) -> None:
    def respond(_request: Attempt) -> Response:
        raise TransportError("failed", is_timeout)

    client = mocked(Client("http://a"), respond)
    with pytest.raises(quorate_client.QuorateError) as raised:
        client.bucket("b").put("k", "v")
    assert raised.value.is_timeout == is_timeout


def test_a_token_appears_in_no_error(connect: Callable[..., Client], url: str) -> None:
    # The cluster may accept or reject the token, but it gets the request.
    with suppress(ProblemError):
        connect(url, token="secret\n").buckets()
    for token in ("secret\nsecond line", "secret\0", "secret\u2019"):
        with pytest.raises(ValueError, match="invalid token") as raised:
            connect(url, token=token)
        assert "secret" not in repr(raised.value)


@pytest.mark.parametrize("scheme", ["http://", "ftp://", ""])
def test_a_password_in_a_url_appears_in_no_error(scheme: str, refusing: str) -> None:
    address = refusing.removeprefix("http://")
    with pytest.raises((ValueError, NoResponseError), match=address) as raised:
        Client(f"{scheme}ada:secret@{address}", timeout=0.01).buckets()
    assert "secret" not in repr(raised.value)


@pytest.mark.parametrize(
    "meta", [{"note": "two\nlines"}, {"note": "x\n"}, {"note": " padded"}, {"a name": "x"}]
)
def test_a_put_rejects_metadata_that_no_header_can_hold(
    client: Client, key: str, meta: dict[str, str]
) -> None:
    with pytest.raises(ValueError, match="invalid metadata .* batch"):
        client.bucket("client-test").put(key, "x", meta=meta)


INJECTION = "x\r\nQuorate-Meta-Injected: 1"


@pytest.mark.parametrize("option", ["content_type", "context", "if_match"])
@pytest.mark.parametrize("text", [INJECTION, "x\n", "x\ry", "x\0"])
def test_an_option_cannot_add_a_header(client: Client, key: str, option: str, text: str) -> None:
    bucket = client.bucket("client-test")
    options: Any = {option: text}
    with pytest.raises(ValueError, match="control character"):
        bucket.put(key, "x", **options)
    assert not bucket.get(key)


def test_a_stored_session_cannot_add_a_header(client: Client, key: str) -> None:
    cookie = base64.urlsafe_b64encode(json.dumps([["client-test", key, INJECTION]]).encode())
    with pytest.raises(ValueError, match="control character"):
        client.in_session(Session(cookie.decode())).bucket("client-test").put(key, "x")


def test_keys_and_parameters_cannot_change_the_request(client: Client, key: str) -> None:
    bucket = client.bucket("client-test")
    name = f"{key}?ttl=1ms&a=#%2F+ HTTP/1.1{INJECTION}\r\n\r\n"
    bucket.put(name, "x", w="all")
    [value] = bucket.get(name).siblings
    assert (value.meta, value.expires) == ({}, None)
    assert list(bucket.keys(name)) == [name]
    with pytest.raises(ProblemError, match="ttl"):
        bucket.put(key, "x", ttl="1h&w=1")


def test_a_string_enum_is_sent_as_its_value(client: Client, key: str) -> None:
    class Text(str, Enum):
        KEY = key
        CSV = "text/csv"
        DONE = "done"

    bucket = client.bucket("client-test")
    bucket.put(Text.KEY, "x", content_type=Text.CSV, meta={"state": Text.DONE}, w="all")
    [value] = bucket.get(key).siblings
    assert (value.content_type, value.meta) == ("text/csv", {"state": "done"})
    assert list(bucket.keys(Text.KEY)) == [key]


def test_metadata_may_be_empty_or_not_ascii(client: Client, key: str) -> None:
    meta = {"empty": "", "name": "\u00a0Zoë\u2028\t\u0085"}
    client.bucket("client-test").put(key, "x", meta=meta, w="all")
    assert client.bucket("client-test").get(key).siblings[0].meta == meta


@pytest.mark.parametrize(
    "url", ["http://a b", "http://a:port", "http://a?x=1", "http://ada:secret/@a", "http://[::1"]
)
def test_an_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(ValueError, match="invalid URL") as raised:
        Client(url)
    assert "secret" not in repr(raised.value) and not raised.value.__context__
