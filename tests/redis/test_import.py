"""`quorate import --from`, from a real Valkey into a cluster of its own."""

import json
import os
import socket
import subprocess
from contextlib import suppress
from socketserver import ThreadingTCPServer
from threading import Thread

import pytest
import redis
from nodes import ENVIRONMENT, Nodes, free_ports

PASSWORD = "open/sesame#1"
IN_AN_HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def running_nodes():
    if "VALKEY_SERVER" not in os.environ:
        pytest.skip("needs Valkey")
    with Nodes(os.environ["QUORATE_BINARY"]) as nodes:
        nodes.start_all()
        yield nodes


@pytest.fixture
def nodes(running_nodes):
    """A cluster without keys."""
    redis.Redis(port=running_nodes.redis_ports[0]).flushall()
    return running_nodes


def run(nodes, url, *options, code=0, password=None):
    """Runs an import, and returns all that it has printed. Without nodes, there is no cluster."""
    config = nodes.dir / "cluster/client.toml" if nodes else "/nonexistent"
    environment = {**ENVIRONMENT, "QUORATE_CONFIG": str(config)}
    if password:
        environment["REDISCLI_AUTH"] = password
    command = [os.environ["QUORATE_BINARY"], "import", "--from", url, *map(str, options)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == code, done.stdout + done.stderr
    assert "sesame" not in done.stdout + done.stderr
    return json.loads(done.stdout) if "json" in options else done.stdout + done.stderr


def content(port, database):
    """All keys of a database, each with its type, its value and its expiry time."""
    client = redis.Redis(port=port, db=database)
    keys = sorted(set(client.scan_iter(count=1_000)))
    # A busy node rejects a part of a long pipeline.
    parts = [read_keys(client, keys[at : at + 50]) for at in range(0, len(keys), 50)]
    return {key: found for part in parts for key, found in part.items()}


def read_keys(client, keys):
    pipeline = client.pipeline(transaction=False)
    for key in keys:
        pipeline.type(key)
    types = pipeline.execute()
    read = {
        b"string": pipeline.get,
        b"hash": pipeline.hgetall,
        b"set": pipeline.smembers,
        b"list": lambda key: pipeline.lrange(key, 0, -1),
        b"zset": lambda key: pipeline.zrange(key, 0, -1, withscores=True),
    }
    for key, name in zip(keys, types, strict=True):
        read[name](key)
        pipeline.pexpiretime(key)
    responses = pipeline.execute()
    return dict(zip(keys, zip(types, responses[::2], responses[1::2], strict=True), strict=True))


def fill(client):
    """Stores each type twice, with and without an expiry time."""
    scores = {b"\xff": "-inf", "": 0.1 + 0.2, "\\x41": 1e300, "top": "inf", "tiny": 5e-324}
    for suffix in [b"", b"\xfe{tag}"]:
        client.set(b"string" + suffix, b"\x00\xff")
        client.hset(b"hash" + suffix, mapping={"": "", b"\xff": 1.5})
        client.sadd(b"set" + suffix, 1, b"\xff", "")
        client.rpush(b"list" + suffix, "b", "a", "b", b"\xff", "")
        client.zadd(b"zset" + suffix, scores)
    for key in client.keys(b"*\xfe*"):
        client.pexpire(key, IN_AN_HOUR_MS)
    client.set("", "")


def fill_with_misfits(valkey):
    """Stores keys that do not fit. Returns their names, with a part of each reason."""
    client = redis.Redis(port=valkey.port)
    client.hset("wide", mapping={field: 1 for field in range(12_000)})
    client.setrange("huge string", 40 << 20, "x")
    client.hset("huge hash", mapping={field: bytes(4 << 20) for field in range(10)})
    client.hset("large hash", mapping={field: bytes(3 << 20) for field in range(3)})
    client.rpush("long list", *[bytes(1 << 10)] * 1_100)
    client.set(b"\xff" * 512, 1)
    client.xadd("stream", {"a": 1})
    client.hset("fields that end", mapping={"a": 1, "b": 2})
    client.execute_command("HEXPIRE", "fields that end", 3_600, "FIELDS", 1, "b")
    redis.Redis(port=valkey.port, db=16).set("beyond", 1)
    return {
        "wide": "12000 items",
        "huge string": f"{(40 << 20) + 1} bytes",
        "huge hash": "bytes in memory",
        "large hash": "limit 8388608",
        "long list": "limit 1048576",
        "\\x" + "ff" * 512: "key too long: 512 bytes",
        "stream": "unsupported type: stream",
        "fields that end": "per-field TTLs",
        None: "databases 0 to 15",
    }


def assert_left_out(result, expected):
    found = {entry.get("key"): entry["reason"] for entry in result["skipped_keys"]}
    assert found.keys() == expected.keys()
    assert all(expected[key] in why for key, why in found.items()), found
    assert result["skipped"] == len(expected)


def test_all_databases_arrive_with_their_own_expiries(nodes, start_valkey):
    valkey = start_valkey()
    for database in [0, 7, 15]:
        fill(redis.Redis(port=valkey.port, db=database))
    # More than one page of a scan.
    redis.Redis(port=valkey.port).mset({f"key:{number}": number for number in range(1_200)})
    nodes.run("bucket", "create", "redis-7", "--kind", "redis", "--ttl", "1m")
    assert run(nodes, valkey.url, "-o", "json")["stored"] == 1_233
    for database in [0, 7, 15]:
        assert content(nodes.redis_ports[1], database) == content(valkey.port, database)


def test_a_key_that_does_not_fit_is_named_and_nothing_of_it_arrives(nodes, start_valkey):
    valkey = start_valkey("--databases", 20)
    source = redis.Redis(port=valkey.port)
    misfits = fill_with_misfits(valkey)
    source.hset("widest", mapping={field: 1 for field in range(10_000)})
    source.set("k" * 1_024, 1)
    assert_left_out(run(nodes, valkey.url, "-o", "json", code=1), misfits)
    arrived = content(nodes.redis_ports[0], 0)
    assert arrived.keys() == {b"widest", b"k" * 1_024}
    assert len(arrived[b"widest"][1]) == 10_000
    # The two huge values were not transferred.
    assert source.info()["total_net_output_bytes"] < 20 << 20


def test_a_bucket_with_keys_needs_overwrite_and_loses_keys_only_with_delete(nodes, start_valkey):
    valkey = start_valkey("--databases", 4)
    source, port = redis.Redis(port=valkey.port, db=3), nodes.redis_ports[0]
    fill(source)
    redis.Redis(port=valkey.port).set("first", 1)
    redis.Redis(port=port, db=3).set(b"surplus\xff", 1)
    redis.Redis(port=port, db=9).set("first", 1)
    assert "'redis-3': bucket is not empty" in run(nodes, valkey.url, code=1)
    assert content(port, 0) == {}

    assert "12 stored, 0 unchanged, 0 deleted" in run(nodes, valkey.url, "--overwrite")
    source.hdel("hash", "")
    source.lpop("list")
    source.zincrby("zset", 1, "")
    source.delete("set")
    source.set("set", "another type")
    source.expire("string", 3_600)
    source.persist(b"hash\xfe{tag}")
    assert "6 stored, 6 unchanged, 0 deleted" in run(nodes, valkey.url, "--overwrite")
    printed = run(nodes, valkey.url, "--overwrite", "--delete")
    assert "0 stored, 12 unchanged, 2 deleted" in printed and "database 9: 1 deleted" in printed
    assert content(port, 3) == content(valkey.port, 3)
    assert content(port, 9) == {}


def test_a_url_with_a_database_copies_and_deletes_only_there(nodes, start_valkey):
    valkey, port = start_valkey(), nodes.redis_ports[0]
    for database in [0, 3]:
        redis.Redis(port=valkey.port, db=database).set("new", database)
        redis.Redis(port=port, db=database).set("old", 1)
    for database, left in [(0, b"old"), (3, b"new")]:
        printed = run(nodes, f"{valkey.url}/{database}", "--overwrite", "--delete")
        assert "1 stored, 0 unchanged, 1 deleted" in printed
        assert content(port, database) == content(valkey.port, database)
        assert list(content(port, 3)) == [left]


def test_a_wrong_source_or_a_wrong_option_deletes_and_writes_nothing(nodes, start_valkey, tmp_path):
    port = nodes.redis_ports[0]
    redis.Redis(port=port).set("kept", 1)
    for url, why in [
        (start_valkey().url, "has no keys"),
        (f"redis://127.0.0.1:{port}", "Quorate server"),
    ]:
        assert why in run(nodes, url, "--overwrite", "--delete", code=1)
    assert content(port, 0).keys() == {b"kept"}
    (tmp_path / "empty").touch()
    command = [os.environ["QUORATE_BINARY"], "import", tmp_path / "empty", "--delete"]
    assert b"cannot be used with" in subprocess.run(command, capture_output=True).stderr


def test_a_server_without_absolute_expiries_can_be_imported(nodes, start_valkey):
    valkey = start_valkey("--rename-command", "PEXPIRETIME", "", "--rename-command", "MEMORY", "")
    fill(redis.Redis(port=valkey.port))
    run(nodes, valkey.url)
    target = redis.Redis(port=nodes.redis_ports[0])
    assert IN_AN_HOUR_MS - 120_000 < target.pttl(b"list\xfe{tag}") <= IN_AN_HOUR_MS
    assert target.pttl("list") == -1


def test_a_check_needs_no_cluster_and_does_not_list_its_own_commands(start_valkey):
    valkey = start_valkey("--databases", 20)
    # A replica sends commands, too.
    start_valkey("--replicaof", "127.0.0.1", valkey.port)
    fill(redis.Redis(port=valkey.port))
    for _ in range(2):
        printed = run(None, valkey.url, "--check")
        assert "11 compatible, 0 incompatible; 0 unsupported commands" in printed
    misfits = fill_with_misfits(valkey)
    assert_left_out(run(None, valkey.url, "--check", "-o", "json", code=1), misfits)
    redis.Redis(port=valkey.port).eval("return 1", 0)
    printed = run(None, valkey.url, "--check", code=1)
    assert "note: multi-key commands in use (EVAL);" in printed
    assert "key 'wide' in database 0" in printed and "command XADD (calls: 1)" in printed


def test_a_check_lists_the_commands_that_the_frontend_rejects(nodes, start_valkey):
    valkey = start_valkey()
    lines = """CLIENT GETNAME, CLIENT ID, CLIENT INFO, CLIENT LIST, CLIENT NO-EVICT off,
        CLIENT NO-TOUCH off, CLIENT SETINFO lib-name a, CLIENT SETNAME a, CLIENT UNPAUSE,
        CLIENT TRACKING off, COMMAND COUNT, COMMAND DOCS get, COMMAND INFO get, COMMAND LIST,
        COMMAND GETKEYS get a, CONFIG GET save, CONFIG HELP, CONFIG SET maxmemory 1gb,
        FUNCTION FLUSH, FUNCTION LIST, SCRIPT EXISTS a, SCRIPT FLUSH, SCRIPT LOAD return,
        SCRIPT DEBUG no, SLOWLOG LEN, lolwut, pfadd a, lpush l a, blpop l 1,
        PUBSUB NUMPAT, PUBSUB SHARDCHANNELS, publish a b, spublish a b, subscribe a"""
    source, target = [redis.Connection(port=port) for port in [valkey.port, nodes.redis_ports[0]]]
    rejected = set()
    for argv in map(str.split, lines.split(",")):
        source.send_command(*argv)
        source.read_response(push_request=True)
        target.send_command(*argv)
        try:
            target.read_response(push_request=True)
        except redis.ResponseError:
            rejected.add(" ".join(argv[: 2 if argv[0].isupper() else 1]).upper())
    listed = run(None, valkey.url, "--check", "-o", "json", code=1)["rejected_commands"]
    assert {entry["command"] for entry in listed} == rejected
    assert len(rejected) == 13


def test_tls_and_a_user_who_may_only_read(nodes, start_valkey, tmp_path):
    def certify(name, *options):
        files = ["-keyout", f"{name}.key", "-out", f"{name}.pem", "-subj", f"/CN={name}"]
        curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
        command = ["openssl", "req", "-x509", *curve, *files, *options]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)
        return tmp_path / f"{name}.pem", tmp_path / f"{name}.key"

    ca, ca_key = certify("ca")
    extensions = ["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]
    certificate, key = certify("valkey", "-CA", ca, "-CAkey", ca_key, *extensions)
    rights = ["~*", "+@read", "+info", "+select"]
    valkey = start_valkey(
        *["--port", 0, "--tls-port", "{port}", "--tls-ca-cert-file", ca],
        *["--tls-cert-file", certificate, "--tls-key-file", key],
        *["--user", "mover", "on", f">{PASSWORD}", *rights, "--requirepass", "sesame"],
    )
    files = {"ssl_ca_certs": ca, "ssl_certfile": certificate, "ssl_keyfile": key}
    fill(redis.Redis("127.0.0.1", valkey.port, password="sesame", ssl=True, **files))
    address = f"127.0.0.1:{valkey.port}"
    tls = ["--from-ca", ca, "--from-certificate", certificate, "--from-key", key]

    assert "REDISCLI_AUTH" in run(nodes, f"rediss://{address}", *tls, code=1)
    assert "invalid username" in run(nodes, f"rediss://mover:sesame@{address}", *tls, code=1)
    assert "--from-ca" in run(nodes, f"rediss://:sesame@{address}", code=1)
    assert "rediss://" in run(nodes, f"redis://:sesame@{address}", code=1)
    assert "REDISCLI_AUTH" in run(nodes, f"rediss://mover:{PASSWORD}@{address}", *tls, code=2)
    assert "11 stored" in run(nodes, f"rediss://mover@{address}", *tls, password=PASSWORD)
    assert "11 unchanged" in run(nodes, f"rediss://:sesame@{address}", *tls, "--overwrite")


def test_a_source_that_may_lack_data_is_rejected(start_valkey):
    absent = free_ports(1)
    printed = run(None, f"redis://:sesame@127.0.0.1:{absent}", code=1)
    assert f"failed to read from 127.0.0.1:{absent}: Connection refused" in printed
    clustered = start_valkey("--cluster-enabled", "yes")
    assert "Redis Cluster" in run(None, clustered.url, code=1)
    replica = start_valkey("--replicaof", "127.0.0.1", 1)
    assert "master link is down" in run(None, replica.url, code=1)
    assert "[/DATABASE]" in run(None, f"{replica.url}/sesame@host", code=2)


def fill_memory(valkey, share):
    """Stores 3,000 keys of 10 KB, and sets a limit of which they use this share.

    A check then fails, because it lists CONFIG SET as an unsupported command.
    """
    client = redis.Redis(port=valkey.port)
    for number in range(3_000):
        client.set(f"key:{number}", bytes(10_000))
    client.config_set("maxmemory", int(client.info()["used_memory"] / share))
    return client


def test_an_almost_full_source_evicts_nothing(start_valkey):
    valkey = start_valkey("--maxmemory-policy", "allkeys-lru")
    source = fill_memory(valkey, 0.95)
    assert "3000 compatible" in run(None, valkey.url, "--check", code=1)
    assert source.dbsize() == 3_000

    source.config_set("maxmemory", source.info()["used_memory"] + (4 << 20))
    source.setrange("large", 2 << 20, "x")
    assert "raise maxmemory" in run(None, valkey.url, "--check", code=1)
    assert source.dbsize() == 3_001


def test_a_full_source_without_eviction_can_be_read(start_valkey):
    valkey = start_valkey()
    fill_memory(valkey, 1.1)
    assert "3000 compatible" in run(None, valkey.url, "--check", code=1)


def test_nothing_is_deleted_once_the_source_has_evicted_keys(nodes, start_valkey):
    valkey = start_valkey("--maxmemory-policy", "allkeys-random")
    source = redis.Redis(port=valkey.port)
    source.mset({f"key:{number}": bytes(1_000) for number in range(2_000)})
    run(nodes, valkey.url)
    # Another client causes evictions when the import begins to scan.
    with Relay(valkey.port, b"SCAN", lambda: evict_some(source)) as url:
        assert "is evicting keys" in run(nodes, url, "--overwrite", "--delete", code=1)
    assert source.dbsize() < 2_000
    assert len(content(nodes.redis_ports[0], 0)) == 2_000


def evict_some(client):
    client.config_set("maxmemory", client.info()["used_memory"] - 500_000)
    client.config_set("maxmemory", 0)


class Relay(ThreadingTCPServer):
    """Forwards connections to a port, and calls `action` before the first `word` passes."""

    daemon_threads = True

    def __init__(self, port, word, action):
        super().__init__(("127.0.0.1", 0), None)
        self.port, self.word, self.action = port, word, action

    def __enter__(self):
        Thread(target=self.serve_forever).start()
        return f"redis://127.0.0.1:{self.server_address[1]}"

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def finish_request(self, client, _):
        with socket.create_connection(("127.0.0.1", self.port)) as server:
            Thread(target=self.forward, args=(server, client), daemon=True).start()
            self.forward(client, server)

    def forward(self, source, target):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if self.action and self.word in data:
                    self.action()
                    self.action = None
                target.sendall(data)
