"""Compares what the client sends with the OpenAPI document of the nodes."""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.request import urlopen

from interception import Attempt, hooked
from quorate_client import (
    BatchOperation,
    BucketProperties,
    Client,
    ReadOptions,
    Session,
    WriteOptions,
)

READ: ReadOptions = {"r": "one", "pr": 0, "sloppy": False, "timeout": 10}
WRITE: WriteOptions = {**READ, "w": 1, "pw": 0, "dw": 0}


def read_document(url: str) -> Any:
    with urlopen(f"{url}/openapi.json") as response:
        return json.load(response)


def use_every_method(client: Client, key: str) -> None:
    session = client.in_session(Session())
    bucket = session.bucket("client-test")
    bucket.put(key, "x", if_absent=True, ttl="1h", meta={"a": "b"}, **WRITE)
    found = bucket.get(key, touch="1h", **READ)
    bucket.expire(key, "1h", extend_only=True, **WRITE)
    bucket.delete(key, context=found.context, if_match=found.siblings[0].dot, **WRITE)
    bucket.update_json(key, len)
    list(client.bucket("client-test").keys(key, after=key, limit=1, **READ))
    client.bucket("client-test").ttl(key, **READ)
    client.bucket("client-test").count(key, **READ)
    client.bucket("client-test").delete_prefix(key, **WRITE)
    bucket = session.bucket("client-test-counters").ensure(kind="counter")
    bucket.counter(key).add(1, max=5, ttl_if_new="1h", **WRITE)
    shown = bucket.get_crdt(key, touch="1h", **READ)
    assert shown
    bucket.counter(key).add(1, if_match=shown.context)
    bucket.counter(key).delete(context=shown.context)
    bucket.counter(key).delete(if_present=True, **WRITE)
    client.batch([{"op": "delete", "bucket": "client-test", "key": key}], **WRITE)
    client.bucket("client-test-dropped").ensure(w="all", skip_unreachable_regions=True)
    with client.bucket("locks").ensure(consistency="linearizable").lock(key):
        pass
    client.buckets()
    client.bucket("client-test-dropped").drop()


def test_the_client_sends_only_what_the_document_describes(url: str, key: str) -> None:
    document = read_document(url)
    sent: list[Attempt] = []
    with hooked(Client(url), sent.append) as client:
        use_every_method(client, key)

    used = set()
    for request in sent:
        route = route_of(document, request)
        used.add((request.method, route))
        known = parameters(document, document["paths"][route][request.method.lower()])
        assert set(request.params) <= known["query"], request
        names = map(str.lower, request.headers)
        special = {name for name in names if name.startswith(("quorate-", "if-"))}
        special = {name for name in special if not name.startswith("quorate-meta-")}
        # The introduction of the document describes this header, because all requests take it.
        special.remove("quorate-request-id")
        assert special <= {name.lower() for name in known["header"]}, request
    assert len(used) == 18
    overrides = [request.params.get("skip_unreachable_regions") for request in sent]
    assert overrides.count("true") == 1


def test_documents_have_the_members_of_their_schemas(url: str) -> None:
    schemas = read_document(url)["components"]["schemas"]

    def members(*names: str) -> set[str]:
        return set().union(*(schemas[name]["properties"] for name in names))

    assert BucketProperties.__optional_keys__ == members("BucketProperties")
    operations = members("BatchOperation")
    # The client encodes values and conditions.
    own = {"json", "if_absent", "if_present"}
    assert set(BatchOperation.__annotations__) - own == operations - {
        "value_base64",
        "if_none_match",
    }


def route_of(document: dict[str, Any], request: Attempt) -> str:
    path = request.path
    routes = [
        route
        for route in document["paths"]
        if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", route), path)
    ]
    assert len(routes) == 1, f"{path} fits {routes}"
    return str(routes[0])


def parameters(document: dict[str, Any], operation: dict[str, Any]) -> dict[str, set[str]]:
    """The names of the parameters of an operation, by their place."""
    names: dict[str, set[str]] = {"path": set(), "query": set(), "header": set()}
    for parameter in operation.get("parameters", []):
        if "$ref" in parameter:
            parameter = document["components"]["parameters"][parameter["$ref"].split("/")[-1]]
        names[parameter["in"]].add(parameter["name"])
    return names
