"""The data set: how each kind of key is read and written."""

import base64
import json
import time
import zlib
from http.client import HTTPConnection, HTTPException

import resp

from .cluster import require
from .oracle import ACKNOWLEDGED, REJECTED, UNKNOWN, Counter, Items, Register

BUCKETS = {
    "multi-value": "--kind multi-value",
    # Later altered to two replicas, so that the third machine of a region stores hints.
    "hinted": "--kind multi-value --keyspace hinted",
    "lww": "--kind lww",
    "counter": "--kind counter",
    "busy-counter": "--kind counter",
    "set": "--kind set",
    "map": "--kind map",
    "redis-0": "--kind redis",
    "linearizable": "--consistency linearizable --keyspace linearizable",
}
# Large enough to flush the write buffers several times per hour, even at a low rate.
VALUE_BYTES = (100, 1_000, 16_000, 64_000)
DELETE_SHARE = 0.15
TIMEOUT_SECONDS = 8


class Connection:
    """One thread's connections to one machine. Never retries, which would hide unknown outcomes."""

    def __init__(self, machine):
        self.machine, self.redis = machine, None
        self.http = HTTPConnection("127.0.0.1", machine.port, timeout=TIMEOUT_SECONDS)

    def request(self, method, path, body=None):
        try:
            self.http.request(method, path, body, {"Content-Type": "application/json"})
            response = self.http.getresponse()
            return response.status, json.loads(response.read())
        except (OSError, HTTPException):
            self.close()
            raise

    def operate(self, key, op, query="", **fields):
        """Sends a batch of one operation, which has the same format for all bucket kinds."""
        body = json.dumps({"ops": [{"op": op, "bucket": key.bucket, "key": key.name, **fields}]})
        status, document = self.request("POST", f"/v1/batch{query}", body.encode())
        result = document["results"][0] if status == 200 else document
        assert result["status"] not in (400, 422, 500), f"{op} {key}: {result}"
        return result

    def write(self, key, op, **fields):
        try:
            status = self.operate(key, op, **fields)["status"]
        except (OSError, HTTPException):
            return UNKNOWN
        return ACKNOWLEDGED if status < 400 else UNKNOWN if status == 504 else REJECTED

    def command(self, *argv, removes=False):
        try:
            self.redis = self.redis or resp.Client(self.machine.redis_port)
            self.redis.socket.settimeout(TIMEOUT_SECONDS)
            [reply] = self.redis.exchange([resp.encode(*argv)])
        except OSError:
            self.close()
            return UNKNOWN
        if isinstance(reply, resp.Error):
            return REJECTED if reply.startswith(("LOADING", "NOREPLICAS")) else UNKNOWN
        # During failures, a removal may miss its target and return 0.
        return UNKNOWN if removes and reply == 0 else ACKNOWLEDGED

    def close(self):
        self.http.close()
        if self.redis:
            self.redis.close()
        self.redis = None


def fingerprint(value):
    return f"{value.partition(':')[0]}/{zlib.crc32(value.encode()):08x}"


class Key:
    """Subclasses `parse` a read result for their `Model`, and `write` based on that value."""

    def __init__(self, bucket, name, ttl=None, size=None, kind=None):
        self.bucket, self.name, self.ttl, self.size, self.kind = bucket, name, ttl, size, kind
        self.is_redis = bucket.startswith("redis-")
        self.model = self.Model()
        self.serial = 0
        self.mismatch_since = None

    def __str__(self):
        return f"{self.bucket}/{self.name}"

    def new_item(self):
        self.serial += 1
        return f"{self.serial:08}"

    def new_value(self, rng):
        padding = base64.b64encode(rng.randbytes(rng.choice(VALUE_BYTES) * 3 // 4))
        return f"{self.new_item()}:{padding.decode()}"

    def read(self, connection, query=""):
        """Returns the value, its context, and any mismatch with the model."""
        read_at = time.time()
        result = connection.operate(self, "get", query)
        require(result["status"] in (200, 300, 404), f"failed to read {self}: {result}")
        value = self.parse(result)
        return value, result.get("context", "none"), self.model.mismatch(value, read_at)


class SiblingsKey(Key):
    Model = Items

    def parse(self, result):
        return [fingerprint(sibling["value"]) for sibling in result.get("siblings", [])]

    def write(self, connection, rng, seen, context):
        if seen and rng.random() < DELETE_SHARE:
            outcome = connection.write(self, "delete", context=context)
            self.model.record(outcome, removed=seen)
            return outcome
        if len(seen) == 1 and rng.random() < 0.2:
            seen, context = [], "none"  # Creates a sibling.
        value = self.new_value(rng)
        outcome = connection.write(self, "put", value=value, context=context)
        self.model.record(outcome, [fingerprint(value)], seen)
        return outcome


class RegisterKey(Key):
    Model = Register

    def parse(self, result):
        if "value" in result:
            return fingerprint(result["value"]["string"])
        return ",".join(fingerprint(s["value"]) for s in result.get("siblings", [])) or None

    def write(self, connection, rng, seen, context):
        fields = {"context": context} if self.bucket == "lww" and seen else {}
        if seen and seen == self.model.value and rng.random() < DELETE_SHARE:
            if self.is_redis:
                outcome = connection.command("DEL", self.name, removes=True)
            else:
                outcome = connection.write(self, "delete", **fields)
            self.model.record(outcome, None)
            return outcome
        value, sent_at = self.new_value(rng), time.time()
        if self.is_redis:
            expiry = ["EX", self.ttl] if self.ttl else []
            outcome = connection.command("SET", self.name, value, *expiry)
        else:
            outcome = connection.write(self, "put", value=value, ttl=self.ttl or "none", **fields)
        self.model.record(outcome, fingerprint(value), sent_at, self.ttl)
        return outcome


class CounterKey(Key):
    Model = Counter

    def parse(self, result):
        value = result.get("value", 0)
        return int(value["string"] if isinstance(value, dict) else value)

    def write(self, connection, rng, _seen, _context):
        amount = rng.randint(1, 10_000)
        if self.is_redis:
            outcome = connection.command("INCRBY", self.name, amount)
        else:
            outcome = connection.write(self, "change", increment=amount)
        self.model.record(outcome, amount)
        return outcome


class CollectionKey(Key):
    """Alternately adds a new item and removes the oldest, so it stays at `size` items."""

    Model = Items

    def parse(self, result):
        value = result.get("value", {})
        return list(value.get(self.kind, []) if self.is_redis else value)

    def write(self, connection, _rng, seen, context):
        if len(seen) > self.size:
            outcome = self.remove(connection, min(seen), context)
            self.model.record(outcome, removed=[min(seen)])
        else:
            # Map fields need the type suffix.
            items = [f"{self.new_item()}_register" for _ in range(self.size + 1 - len(seen))]
            outcome = self.add(connection, items)
            self.model.record(outcome, added=items)
        return outcome

    def add(self, connection, items):
        if self.bucket == "set":
            return connection.write(self, "change", add=items)
        if self.bucket == "map":
            return connection.write(self, "change", update=dict.fromkeys(items, "value"))
        command, arguments = {
            "set": ("SADD", items),
            "list": ("RPUSH", items),
            "hash": ("HSET", [word for item in items for word in (item, "value")]),
            "zset": ("ZADD", [word for item in items for word in (1, item)]),
        }[self.kind]
        return connection.command(command, self.name, *arguments)

    def remove(self, connection, item, context):
        if not self.is_redis:
            return connection.write(self, "change", remove=[item], context=context)
        command = {"set": "SREM", "list": "LREM", "hash": "HDEL", "zset": "ZREM"}[self.kind]
        count = [0] if self.kind == "list" else []
        return connection.command(command, self.name, *count, item, removes=True)


def data_set():
    keys = []
    for i in range(50):
        keys += [SiblingsKey(bucket, f"value-{i}") for bucket in ("multi-value", "hinted")]
        ttl = (None, None, None, 10, 300)[i % 5]
        keys += [RegisterKey(b, f"value-{i}", ttl) for b in ("lww", "redis-0", "linearizable")]
    for i in range(15):
        keys += [CounterKey(bucket, f"counter-{i}") for bucket in ("counter", "redis-0")]
    # Collections above 128 items are stored differently. Those of size 128 keep crossing the limit.
    for i, size in enumerate((8, 128, 200) * 4):
        keys += [CollectionKey(bucket, f"items-{i}", size=size) for bucket in ("set", "map")]
        for kind in ("set", "list", "hash", "zset"):
            keys.append(CollectionKey("redis-0", f"{kind}-{i}", size=size, kind=kind))
    return keys
