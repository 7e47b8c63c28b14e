"""Runs the table of retry cases that the Node.js client's tests run too."""

from __future__ import annotations

import json
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from quorate_client import Bucket, Client, ProblemError, QuorateError

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

TABLE = tomllib.loads((Path(__file__).parents[3] / "tests/clients/retries.toml").read_text())
CASES = [
    pytest.param(case, call, id=f"{case['name']}: {call}")
    for case in TABLE["cases"]
    for group in case["calls"]
    for call in TABLE["groups"].get(group, [group])
]
INCREMENT = {"n_counter": {"increment": 1}}

# The calls take the timeout as an argument, so that a short one affects nothing else.
CALLS: dict[str, Callable[[Client, Bucket, float], object]] = {
    "get": lambda _, b, t: b.get("k", timeout=t),
    "get_crdt": lambda _, b, t: b.get_crdt("k", timeout=t),
    "keys": lambda _, b, t: list(b.keys(timeout=t)),
    "batch_of_gets": lambda _, b, t: b.get_all(["k"], timeout=t),
    "incr": lambda _, b, t: b.counter("k").incr(timeout=t),
    "incr_with_own_id": lambda _, b, t: b.counter("k").incr(op_id="own", timeout=t),
    "incr_with_ttl_if_new": lambda _, b, t: b.counter("k").incr(ttl_if_new="1h", timeout=t),
    "decr_with_min": lambda _, b, t: b.counter("k").decr(min=0, timeout=t),
    "incr_in_map": lambda _, b, t: b.map("k").update(INCREMENT, timeout=t),
    "put": lambda _, b, t: b.put("k", "x", timeout=t),
    "put_if_absent": lambda _, b, t: b.put("k", "x", if_absent=True, timeout=t),
    "delete": lambda _, b, t: b.delete("k", timeout=t),
    "get_with_touch": lambda _, b, t: b.get("k", touch="1h", timeout=t),
    "persist": lambda _, b, t: b.persist("k", timeout=t),
    "delete_prefix": lambda _, b, t: b.delete_prefix("k", timeout=t),
    "batch_of_puts": lambda c, b, t: c.batch(
        [{"op": "put", "bucket": b.name, "key": "k", "value": "x"}], timeout=t
    ),
    "set_add": lambda _, b, t: b.set("k").add("a", timeout=t),
    "set_remove": lambda _, b, t: b.set("k").remove("a", timeout=t),
    "counter_delete": lambda _, b, t: b.counter("k").delete(timeout=t),
    "incr_with_ttl": lambda _, b, t: b.counter("k").incr(ttl="1h", timeout=t),
    "incr_if_match": lambda _, b, t: b.counter("k").incr(if_match="context", timeout=t),
    "incr_with_flag": lambda _, b, t: b.map("k").update({**INCREMENT, "new_flag": True}, timeout=t),
    "bucket_drop": lambda _, b, t: b.drop(),
}


class Node(ThreadingHTTPServer):
    """Sends the replies of `script` in order, and the last of them forever."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.script = ["ok"]
        self.bodies: list[bytes] = []

    def refuse_connections(self) -> None:
        """Stops listening, but keeps the port, so that no other program gets it."""
        self.shutdown()
        self.socket.close()
        self.socket = socket.socket()
        self.server_bind()


class Handler(BaseHTTPRequestHandler):
    """Speaks HTTP/1.0, so no connection outlives its request."""

    server: Node

    def respond(self) -> None:
        bodies, script = self.server.bodies, self.server.script
        bodies.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        name = script[min(len(bodies), len(script)) - 1]
        with suppress(ConnectionError):
            if name == "hang":
                self.rfile.read()
            elif name == "cut":
                self.send_reply(TABLE["replies"]["ok"], missing_bytes=100)
            elif name != "lost":
                self.send_reply(TABLE["replies"][name], missing_bytes=0)

    do_GET = do_PUT = do_POST = do_DELETE = respond

    def send_reply(self, reply: dict[str, Any], missing_bytes: int) -> None:
        headers = reply.get("headers", {})
        text = reply.get("text", "")
        if members := reply.get("problem"):
            headers = {"content-type": "application/problem+json"}
            document = {"title": "Title", "detail": "Detail.", "status": reply["status"], **members}
            text = json.dumps({**document, "type": f"urn:quorate:problem:{members['type']}"})
        self.send_response(reply["status"])
        for name, value in {**headers, "content-length": str(len(text) + missing_bytes)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running_node() -> Iterator[Node]:
    with Node() as node:
        threading.Thread(target=node.serve_forever, args=[0.005]).start()
        try:
            yield node
        finally:
            node.shutdown()


@pytest.mark.parametrize(("case", "call"), CASES)
def test_retry_case(connect: Callable[..., Client], case: dict[str, Any], call: str) -> None:
    with ExitStack() as stack:
        nodes = [stack.enter_context(running_node()) for _ in case["nodes"]]
        client = connect(*(node.url for node in nodes), timeout=60)
        # The order of the nodes is random, so a first request shows where the client begins.
        client.bucket("b").put("k", "x")
        nodes.sort(key=lambda node: not node.bodies)
        for node, script in zip(nodes, case["nodes"]):
            node.script = script
            node.bodies = []
            if script == ["refused"]:
                node.refuse_connections()

        arguments = client, client.bucket("b"), case.get("timeout_ms", 60_000) / 1000
        if "error" in case:
            with pytest.raises(QuorateError) as raised:
                CALLS[call](*arguments)
            check_error(raised.value, case["error"])
        else:
            CALLS[call](*arguments)
        check_requests(nodes, case)


def check_error(error: QuorateError, expected: dict[str, Any]) -> None:
    assert (error.status if isinstance(error, ProblemError) else None) == expected.get("status")
    assert error.is_outcome_unknown == expected["outcome_unknown"]
    assert error.is_retryable == expected["retryable"]
    assert error.is_timeout == expected.get("timeout", error.is_timeout)


def check_requests(nodes: list[Node], case: dict[str, Any]) -> None:
    bodies = [body for node in nodes for body in node.bodies]
    documents: list[Any] = [json.loads(body) if body.startswith(b"{") else {} for body in bodies]
    if "sent" in case:
        assert [len(node.bodies) for node in nodes] == case["sent"]
    if "retries" in case:
        assert [document.get("retry", False) for document in documents] == case["retries"]
    if "op_ids" in case:
        ids = [document["op_id"] for document in documents]
        distinct = list(dict.fromkeys(ids))
        assert "".join("abcdefgh"[distinct.index(op_id)] for op_id in ids) == case["op_ids"]
