"""The client with nodes of later versions, and with what earlier clients have stored."""

from __future__ import annotations

from typing import Any

import pytest
from interception import reply
from quorate_client import ProblemError, Session
from quorate_client._http import Response
from test_sending import Nodes, rejection

NEW: dict[str, Any] = {"new_member": {"a": [1]}}


def response(status: int = 200, **members: Any) -> Response:
    return reply(status, headers={"Quorate-New": "1"}, json={**members, **NEW})


def test_new_members_and_texts_are_ignored() -> None:
    sibling = {"value": "x", "content_type": "text/new", "meta": {}, "dot": "d", **NEW}
    nodes = Nodes(response(300, siblings=[sibling, sibling], context="c"))
    [first, second] = nodes.client.bucket("b").get("k").siblings
    assert first == second and (first.text(), first.dot) == ("x", "d")

    nodes = Nodes(response(type="queue", value=["x"], context="c"))
    shown = nodes.client.bucket("b").get_crdt("k")
    assert shown and (shown.value, shown.context) == (["x"], "c")

    nodes = Nodes(response(keys=["k"], next=None))
    assert list(nodes.client.bucket("b").keys()) == ["k"]

    nodes = Nodes(response(results=[{"siblings": [sibling], "context": "c", **NEW}]))
    [found] = nodes.client.batch([{"op": "get", "bucket": "b", "key": "k"}])
    assert found.siblings == [first]

    nodes = Nodes(response(buckets=[{"name": "b", "kind": "queue", "w": "most"}]))
    assert nodes.client.buckets()[0]["kind"] == "queue"


def test_a_new_kind_of_problem_is_an_error_like_others() -> None:
    nodes = Nodes(rejection(409, type="urn:quorate:problem:new-kind", **NEW))
    with pytest.raises(ProblemError, match="Title: Detail") as raised:
        nodes.client.bucket("b").put("k", "x")
    assert (raised.value.kind, raised.value.status) == ("new-kind", 409)
    assert raised.value.document["new_member"] == NEW["new_member"]


def test_a_problem_of_a_proxy_may_lack_members() -> None:
    headers = {"Content-Type": "application/problem+json; charset=utf-8"}
    nodes = Nodes(reply(403, headers=headers, json={"title": "Go away"}))
    with pytest.raises(ProblemError, match="Go away") as raised:
        nodes.client.bucket("b").put("k", "x")
    assert raised.value.status == 403


def test_a_stored_session_can_be_continued() -> None:
    session = Session("W1siY2FydHMiLCAiYWRhIiwgInRva2VuLTEiLCAidG9rZW4tMiJdXQ==")
    assert session.key("carts", "ada").tokens() == ["token-1", "token-2"]
