"""Uses the frontend through redis-py, with both versions of the protocol."""

import time

import pytest
import redis
from sites import eventually

BINARY = bytes(range(256))


@pytest.fixture(params=[2, 3], ids=["RESP2", "RESP3"])
def client(request, url):
    with redis.Redis.from_url(url, protocol=request.param) as client:
        yield client


def test_strings(client, name):
    assert client.set(name, "milk") is True
    assert client.get(name) == b"milk"
    assert client.set(name, "eggs", nx=True) is None
    assert client.set(name, "eggs", xx=True, get=True) == b"milk"
    assert client.append(name, "!") == client.strlen(name) == 5
    assert client.getrange(name, 1, -2) == b"ggs"
    assert client.getex(name, ex=100) == b"eggs!"
    assert client.set(name, "tea", keepttl=True) is True
    assert 90 < client.ttl(name) <= 100
    assert client.getset(name, "rice") == b"tea"
    assert client.getdel(name) == b"rice"
    assert client.get(name) is None
    assert client.mset({f"{name}-1": "a", f"{name}-2": "b"}) is True
    assert client.mget(f"{name}-1", name, f"{name}-2") == [b"a", None, b"b"]
    assert client.setnx(f"{name}-1", "c") is False


def test_counters(client, name):
    assert client.incr(name) == 1
    assert client.incr(name, 9) == 10
    assert client.decr(name, 12) == -2
    assert client.get(name) == b"-2"
    with pytest.raises(redis.ResponseError, match="^increment or decrement would overflow$"):
        client.decr(name, 2**63 - 1)


def test_hashes(client, name):
    assert client.hset(name, "a", "1", mapping={"b": "2"}) == 2
    assert client.hset(name, mapping={"b": "3", "c": "4"}) == 1
    assert client.hsetnx(name, "a", "5") == 0
    assert client.hget(name, "b") == b"3"
    assert client.hmget(name, ["a", "none"]) == [b"1", None]
    assert client.hincrby(name, "a", 41) == 42
    assert client.hgetall(name) == {b"a": b"42", b"b": b"3", b"c": b"4"}
    assert client.hdel(name, "c", "none") == 1
    assert client.hexists(name, "b") is True
    assert sorted(client.hkeys(name)) == [b"a", b"b"]
    assert sorted(client.hvals(name)) == [b"3", b"42"]
    assert dict(client.hscan_iter(name, match="a*")) == {b"a": b"42"}
    # A key is gone with its last field.
    assert client.hdel(name, "a", "b") == 2
    assert client.exists(name) == client.hlen(name) == 0


def test_sets(client, name):
    assert client.sadd(name, "a", "b", "a") == 2
    assert client.smembers(name) == {b"a", b"b"}
    assert client.sismember(name, "a") == 1
    assert client.smismember(name, ["a", "c"]) == [1, 0]
    assert client.srem(name, "a", "c") == client.scard(name) == 1
    assert set(client.sscan_iter(name)) == {b"b"}


def test_keys(client, name):
    client.mset({f"{name}-{number}": "x" for number in range(40)})
    # The pattern is not at the beginning only.
    found = list(client.scan_iter(match=f"{name}-?[0-4]", count=7))
    assert len(found) == len(set(found)) == 15
    assert sorted(client.keys(f"{name}-?[0-4]")) == sorted(found)
    assert client.exists(*found, name) == client.touch(*found, name) == 15
    assert client.delete(*found[:5], name) == 5
    assert client.unlink(*found) == 10
    client.hset(name, "a", "b")
    assert client.type(name) == b"hash"
    renamed = f"{{{name}}}-1"
    client.set(renamed, "x")
    assert client.rename(name, renamed) is True
    assert client.type(name) == b"none"
    assert client.hgetall(renamed) == {b"a": b"b"}
    with pytest.raises(redis.ResponseError, match="^no such key$"):
        client.rename(name, renamed)


def test_a_database_of_its_own(url, name):
    with redis.Redis.from_url(f"{url}/9") as client:
        client.set(name, "x")
        assert client.dbsize() >= 1
        assert client.flushdb() is True
        assert client.dbsize() == 0
        assert client.keys() == []


def test_expiry(client, name):
    client.set(name, "x")
    assert client.ttl(name) == client.pttl(name) == -1
    assert client.expire(name, 100) is True
    assert client.expire(name, 200, lt=True) is False
    assert 90_000 < client.pttl(name) <= 100_000
    assert client.persist(name) is True
    assert client.expireat(name, int(time.time()) + 50) is True
    assert 40 <= client.ttl(name) <= 50
    assert client.pexpire(name, 40) is True
    eventually(lambda: client.get(name) is None)
    assert client.ttl(name) == client.pttl(name) == -2
    assert client.expire(name, 100) is False
    # An expiry time that has passed deletes the key at once.
    client.set(name, "x")
    assert client.expire(name, -1) is True
    assert client.exists(name) == 0


def test_bytes(client, name):
    key = name.encode() + BINARY
    client.set(key, BINARY)
    assert client.get(key) == BINARY
    assert list(client.scan_iter(match=f"{name}*")) == [key]
    client.delete(key)
    client.hset(key, BINARY, BINARY)
    client.sadd(name, BINARY, b"")
    assert client.hgetall(key) == {BINARY: BINARY}
    assert client.smembers(name) == {BINARY, b""}


def test_pipelines(client, name):
    missing = f"{{{name}}}-none"
    for transaction in [False, True]:
        with client.pipeline(transaction=transaction) as pipeline:
            pipeline.hset(name, "a", 1).expire(name, 100).hincrby(name, "a", 2).get(missing)
            assert pipeline.execute()[1:] == [True, 3, None]
        # An error of one command leaves the others as they are.
        with client.pipeline(transaction=transaction) as pipeline:
            pipeline.incr(name).hget(name, "a")
            wrong, right = pipeline.execute(raise_on_error=False)
            assert str(wrong).startswith("WRONGTYPE ")
            assert right == b"3"
    numbers = range(200)
    with client.pipeline(transaction=False) as pipeline:
        for number in numbers:
            pipeline.set(f"{name}-{number % 50}", number).get(f"{name}-{number % 50}")
        assert pipeline.execute()[1::2] == [b"%d" % number for number in numbers]


def test_a_transaction_with_an_unknown_command_changes_nothing(client, name):
    with client.pipeline() as pipeline:
        pipeline.set(name, "x").execute_command("NONSENSE")
        with pytest.raises(redis.ResponseError, match="unknown command"):
            pipeline.execute()
    assert client.get(name) is None


def test_scripts(client, name):
    script = client.register_script("""
        redis.call('HSET', KEYS[1], 'a', ARGV[1])
        return {redis.call('HGET', KEYS[1], 'a'), 7, false}
    """)
    assert client.script_exists(script.sha) == [False]
    with pytest.raises(redis.exceptions.NoScriptError):
        client.evalsha(script.sha, 1, name, BINARY)
    assert script(keys=[name], args=[BINARY]) == [BINARY, 7, None]
    assert client.script_exists(script.sha) == [True]
    with pytest.raises(redis.ResponseError, match="my words"):
        client.eval("return redis.error_reply('ERR my words')", 1, name)
    client.script_flush()
    assert client.script_exists(script.sha) == [False]


def test_a_lock(client, name):
    with client.lock(name, timeout=100) as lock:
        assert client.lock(name).acquire(blocking=False) is False
        assert lock.extend(100) is True
        assert 190 < client.ttl(name) <= 200
    assert client.exists(name) == 0


def test_errors(client, name):
    client.set(name, "x")
    with pytest.raises(redis.ResponseError) as wrong_type:
        client.sadd(name, "x")
    assert str(wrong_type.value) == (
        "WRONGTYPE Operation against a key holding the wrong kind of value"
    )
    with pytest.raises(redis.ResponseError, match="^value is not an integer or out of range$"):
        client.incr(name)
    with pytest.raises(redis.ResponseError, match="^syntax error$"):
        client.execute_command("SET", name, "y", "NX", "XX")
    with pytest.raises(redis.ResponseError, match="^wrong number of arguments for 'get' command$"):
        client.execute_command("GET")
    with pytest.raises(redis.ResponseError, match="^unknown command 'NONSENSE'"):
        client.execute_command("NONSENSE")
    assert client.get(name) == b"x"


def test_the_connection(client, name):
    assert client.ping() is True
    assert client.echo(BINARY) == BINARY
    assert abs(client.time()[0] - time.time()) < 5
    assert client.client_setname("tests") is True
    assert client.client_getname() in ("tests", b"tests")
    assert client.client_id() > 0
    version = client.info("server")["redis_version"]
    assert int(version.split(".")[0]) >= 7
    assert client.info()["cluster_enabled"] == 0
    assert "get" in client.command()
    assert client.config_get("maxmemory") == {"maxmemory": "0"}
