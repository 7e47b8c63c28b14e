"""The requests that measure-builds and measure-instructions measure, and the data that they need.

Values have 1 KiB, and HTTP and Redis clients send a token.
"""

import argparse
import fnmatch
import json
import shlex
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import harness

SETTINGS = {"QUORATE_LOG": "error", "QUORATE_HTTP_AUTHENTICATION": "token"}
BATCH_KEYS = 100
SET_MEMBERS = 9_000
MEMBERS_PER_REQUEST = 500
VALUE = "0123456789abcdef" * 64

GET = "--mix=get --keys=KEYS --preload=0"
PUT = "--mix=put --write=blind --keys=KEYS --preload=0"
INCREMENT = "--mix=put --write=increment --keys=COUNTERS"
BATCH = f"--batch={BATCH_KEYS}"
COMMAND = "--keys=KEYS --"
# A sixteenth of the keys has this prefix.
LIST = "-- GET /v1/buckets/bench/keys?prefix=key-1&limit=10"


def is_ready(port: int) -> bool:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200


class Cluster:
    """Running nodes with a token, and their load generator."""

    def __init__(self, nodes: harness.Nodes, generator: Path, keys: int) -> None:
        self.nodes = nodes
        self.generator = generator
        # The size of the working set.
        self.keys = keys
        self.counters = keys // 5
        self.token_file = nodes.dir / "token"
        self.token_file.write_text(nodes.run("access", "create", "bench", "--role=write"))
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Unlike `quorate ready`, this waits until the nodes have loaded the credentials."""
        ports = self.nodes.http_ports
        harness.wait_until(lambda: all(map(is_ready, ports)), "the HTTP frontends")

    def bench(self, client: str, options: str, generator: Path | None = None) -> dict[str, Any]:
        """Runs `quorate bench`. In `options`, KEYS and COUNTERS stand for their numbers."""
        if client == "rust":
            servers = [f"--config={self.nodes.dir}/cluster/client.toml"]
        else:
            ports = self.nodes.http_ports if client == "http" else self.nodes.redis_ports
            servers = [harness.url_option(client, ports), f"--token-file={self.token_file}"]
        options = options.replace("KEYS", str(self.keys)).replace("COUNTERS", str(self.counters))
        return harness.bench(generator or self.generator, *servers, *shlex.split(options))

    def preload(self, client: str, options: str = "") -> None:
        """Writes the working set."""
        self.bench(client, f"--requests=1 --mix=get --keys=KEYS --preload=4 {options}")

    def create_counters(self, client: str, options: str = "") -> None:
        """Increments random counters, until all but about 2 % of them exist."""
        self.bench(client, f"--requests={4 * self.counters} --in-flight=4 {INCREMENT} {options}")


def create_values(cluster: Cluster) -> None:
    cluster.nodes.run("bucket", "create", "bench")
    cluster.preload("http")


def create_redis_values(cluster: Cluster) -> None:
    cluster.nodes.run("bucket", "create", "redis-0", "--kind=redis")
    cluster.preload("redis")
    cluster.create_counters("redis")


def create_counter_bucket(cluster: Cluster) -> None:
    cluster.nodes.run("bucket", "create", "counters", "--kind=counter")
    cluster.create_counters("http", "--bucket=counters")


def create_linearizable_values(cluster: Cluster) -> None:
    cluster.nodes.run("bucket", "create", "linearizable", "--consistency=linearizable")
    cluster.preload("http", "--bucket=linearizable")


def create_large_set(cluster: Cluster) -> None:
    cluster.nodes.run("bucket", "create", "sets", "--kind=set")
    for first in range(0, SET_MEMBERS, MEMBERS_PER_REQUEST):
        members = [f"member-{first + offset}" for offset in range(MEMBERS_PER_REQUEST)]
        body = json.dumps({"add": members})
        cluster.bench("http", f"--requests=1 -- POST /v1/buckets/sets/crdt/large '{body}'")


@dataclass(frozen=True)
class Case:
    """A kind of request."""

    create_data: Callable[[Cluster], None]
    client: str
    # The options of `quorate bench`.
    options: str
    keys_per_request: int = 1
    # The concurrency that saturates three nodes without overloading them.
    in_flight: int = 64


def batch_case(create_data: Callable[[Cluster], None], client: str, options: str) -> Case:
    return Case(create_data, client, options, keys_per_request=BATCH_KEYS, in_flight=3)


# Reads come first, so that they are not charged for the flushes and compactions after writes.
CASES = {
    "http-get": Case(create_values, "http", GET),
    "rust-get": Case(create_values, "rust", "--mix=get --keys=KEYS"),
    "http-batch-get": batch_case(create_values, "http", f"{BATCH} {GET}"),
    "rust-get-all": batch_case(create_values, "rust", f"{BATCH} {GET}"),
    "list-ten": Case(create_values, "http", LIST, in_flight=6),
    "http-put": Case(create_values, "http", PUT),
    "rust-put": Case(create_values, "rust", "--mix=put --overwrite --keys=KEYS"),
    "http-batch-put": batch_case(create_values, "http", f"{BATCH} {PUT}"),
    "redis-get": Case(create_redis_values, "redis", GET),
    "redis-mget": batch_case(
        create_redis_values, "redis", f"{COMMAND} MGET" + " __key__" * BATCH_KEYS
    ),
    "redis-get-pipeline": batch_case(create_redis_values, "redis", f"{BATCH} {GET}"),
    "redis-set": Case(create_redis_values, "redis", PUT),
    "redis-set-pipeline": batch_case(create_redis_values, "redis", f"{BATCH} {PUT}"),
    "redis-incr": Case(create_redis_values, "redis", INCREMENT),
    "redis-hset": Case(
        create_redis_values, "redis", f"{COMMAND} HSET h/__key__ __number__ {VALUE}"
    ),
    "redis-sadd": Case(create_redis_values, "redis", f"{COMMAND} SADD s/__key__ member-__number__"),
    "redis-zadd": Case(
        create_redis_values, "redis", f"{COMMAND} ZADD z/__key__ __number__ member-__number__"
    ),
    "http-increment": Case(create_counter_bucket, "http", f"--bucket=counters {INCREMENT}"),
    "linearizable-put": Case(create_linearizable_values, "http", f"--bucket=linearizable {PUT}"),
    "read-large-set": Case(
        create_large_set, "http", "-- GET /v1/buckets/sets/crdt/large", in_flight=3
    ),
}


def add_cases_option(parser: argparse.ArgumentParser, names: Iterable[str]) -> None:
    """Adds `--cases`, whose value is a list of these names, in this order."""
    known = list(names)

    def parse(text: str) -> list[str]:
        patterns = text.split(",")
        for pattern in patterns:
            if not fnmatch.filter(known, pattern):
                raise argparse.ArgumentTypeError(f"unknown case: {pattern}; see --help")
        return [name for name in known if any(fnmatch.fnmatch(name, p) for p in patterns)]

    meaning = f"names or patterns, such as 'http-get,redis-*' (default: {', '.join(known)})"
    parser.add_argument("--cases", type=parse, default=known, help=meaning)
