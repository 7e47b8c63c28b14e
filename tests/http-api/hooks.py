"""Makes more of the requests that schemathesis generates valid.

Otherwise, nodes would reject most of them for the same few reasons, without executing them.
"""

import requests
import schemathesis

# The buckets for CRDTs, and their kinds.
CRDT_BUCKETS = {"counters": "counter", "sets": "set", "maps": "map"}

CONDITIONS = {"If-Match", "If-None-Match"}


@schemathesis.hook
def after_load_schema(context, schema):
    for name, kind in CRDT_BUCKETS.items():
        url = f"{schema.get_base_url()}/v1/buckets/{name}"
        requests.put(url, json={"kind": kind}).raise_for_status()


@schemathesis.hook
def before_call(context, case, kwargs):
    headers, query = case.headers or {}, case.query or {}
    # The two conditions exclude each other.
    if CONDITIONS <= set(headers):
        for name in CONDITIONS:
            headers.pop(name)
    # A context cannot be made up. Those from earlier responses are longer than this.
    if len(headers.get("Quorate-Context", "")) < 40:
        headers.pop("Quorate-Context", None)
    # Most writes take read quorums only together with a condition.
    if case.method in ("PUT", "POST") and not CONDITIONS & set(headers):
        query.pop("r", None)
        query.pop("pr", None)
