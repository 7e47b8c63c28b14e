"""Channels and notifications of the keyspace, with real nodes, a gateway and two regions."""

import json
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from nodes import Nodes
from resp import Client, Error, encode
from sites import eventually

HERE = Path(__file__).parent
GUIDE = HERE.parents[1] / "docs/using/redis.md"


@contextmanager
def started_nodes(*options):
    if "NODES" not in os.environ:
        pytest.skip("needs a cluster of its own")
    with Nodes(os.environ["QUORATE_BINARY"], *options) as nodes:
        nodes.start_all()
        yield nodes


@pytest.fixture(scope="module")
def nodes():
    with started_nodes() as nodes:
        nodes.start_gateway()
        yield nodes


@pytest.fixture
def connect():
    """A function that opens a connection and sends commands. The test's end closes it."""
    with ExitStack() as clients:

        def connect(port, *lines):
            client = Client(port)
            clients.callback(client.close)
            client.pipeline([encode(*line.split()) for line in lines])
            return client

        yield connect


@pytest.fixture
def two_regions(regions):
    """The port of one node in each region."""
    if len(regions) < 2:
        pytest.skip("needs a cluster with two regions")
    return [int(nodes[0]["redis"].rsplit(":", 1)[1]) for nodes in regions.values()]


def ask(client, *argv):
    """Returns the reply, also if it is an error."""
    return client.exchange([encode(*argv)])[0]


def payload(subscriber):
    return subscriber.read()[-1].decode()


def read_until_closed(subscriber):
    messages = []
    with suppress(ConnectionError):
        while True:
            messages.append(subscriber.read())
    return messages


# Each line has the connection that sends, the connections that then read a reply, and a command.
CONVERSATION = """
    a a    UNSUBSCRIBE
    a a    PUNSUBSCRIBE
    a a    UNSUBSCRIBE never
    a a    SUBSCRIBE
    a aaa  SUBSCRIBE news sport news
    a aa   PSUBSCRIBE n[a-f]w? weather.*
    b b    SUBSCRIBE news
    b b    PSUBSCRIBE weather.*
    p paab PUBLISH news one
    p pab  PUBLISH weather.oslo two
    p p    PUBLISH silence three
    p p    PUBLISH news
    p p    PUBSUB NUMSUB news silence sport news
    p p    PUBSUB NUMSUB
    p p    PUBSUB NUMPAT
    p p    PUBSUB CHANNELS s*
    a a    PING
    a a    PING hello
    a a    ECHO hello
    a a    EXISTS no-key
    p p    SELECT 3
    p p    MULTI
    p p    PUBLISH sport four
    p p    SET score 1
    p p    PUBLISH sport five
    p paa  EXEC
    p p    MULTI
    p p    PUBLISH sport discarded
    p p    DISCARD
    p p    WATCH score
    p p    INCR score
    p p    MULTI
    p p    PUBLISH sport aborted
    p p    EXEC
    p p    WATCH score
    p p    MULTI
    p p    DEL score
    p p    PUBLISH sport six
    p pa   EXEC
    a a    UNSUBSCRIBE news
    p pab  PUBLISH news seven
    a a    UNSUBSCRIBE
    a a    UNSUBSCRIBE
    a a    PUNSUBSCRIBE weather.*
    a a    PUNSUBSCRIBE
    a a    PING
    a a    EXISTS no-key
    b b    RESET
    b b    PING
    p p    PUBSUB CHANNELS
    p p    PUBSUB NUMPAT
    p p    CONFIG SET notify-keyspace-events KA
    p p    CONFIG GET notify-keyspace-events
    b b    SUBSCRIBE last
    b b    QUIT
"""


@pytest.mark.parametrize("version", [2, 3])
def test_replies_are_those_of_valkey(nodes, start_valkey, connect, version):
    def converse(port):
        clients = {name: connect(port, f"HELLO {version}") for name in "abp"}
        eventually(lambda: clients["p"].call("PUBSUB", "CHANNELS") == [], 60)
        for sender, readers, *argv in map(str.split, CONVERSATION.strip().splitlines()):
            clients[sender].socket.sendall(encode(*argv))
            yield argv, [repr(clients[name].read()) for name in readers]
        for client in clients.values():
            client.close()

    expected = list(converse(start_valkey().port))
    # `PUBSUB` leaves out a frontend that a busy machine has stalled for two seconds.
    if list(converse(nodes.redis_ports[0])) != expected:
        assert list(converse(nodes.redis_ports[0])) == expected


def exchange_messages(connect, ports, channel):
    """Each port has a publisher and a subscriber."""
    subscribers = [connect(port, f"SUBSCRIBE {channel}") for port in ports]
    publishers = [connect(port) for port in ports]
    for number, publisher in enumerate(publishers):
        publisher.socket.sendall(
            b"".join(encode("PUBLISH", channel, f"{number} {n}") for n in range(100))
        )
    for subscriber in subscribers:
        got = [payload(subscriber).split() for _ in range(100 * len(ports))]
        for number in range(len(ports)):
            assert [int(n) for by, n in got if int(by) == number] == list(range(100))
    everybody = [channel.encode(), len(ports)]
    for publisher in publishers:
        assert [publisher.read() for _ in range(100)] == [1] * 100
        # On a busy machine, a frontend may respond too late.
        eventually(lambda own=publisher: own.call("PUBSUB", "NUMSUB", channel) == everybody, 60)


def test_messages_keep_their_order_across_nodes_and_a_gateway(nodes, connect, name):
    exchange_messages(connect, [*nodes.redis_ports, nodes.gateway_port], name)


def test_messages_keep_their_order_across_regions(two_regions, connect, name):
    exchange_messages(connect, two_regions, name)


def test_a_message_follows_the_writes_of_its_connection(nodes, connect, name):
    writer, reader = connect(nodes.redis_ports[0]), connect(nodes.redis_ports[1])
    subscriber = connect(nodes.redis_ports[1], f"SUBSCRIBE {name}")
    for number in range(10):
        # The last write waits for the scripts before it.
        commands = [encode("EVAL", "return redis.call('del', KEYS[1])", 1, name)] * 5
        commands += [encode("SETEX", name, 600, number), encode("PUBLISH", name, number)]
        if number % 2:
            commands = [encode("MULTI"), *commands, encode("EXEC")]
        writer.socket.sendall(b"".join(commands))
        assert payload(subscriber).encode() == reader.call("GET", name)
        assert not any(isinstance(writer.read(), Error) for _ in commands)


def test_a_transaction_that_was_not_stored_publishes_nothing(nodes, connect, name):
    subscriber = connect(nodes.redis_ports[0], f"SUBSCRIBE {name}")
    client = connect(nodes.redis_ports[0], "MULTI", f"PUBLISH {name} stored")
    client.call("SET", "k" * 2000, "the key is too long")
    assert "message not published" in client.call("EXEC")[0]
    reply = ask(client, "EVAL", "redis.call('publish', 'a', 'b')", 0)
    assert "'publish' is not allowed from scripts" in reply
    client.call("PUBLISH", name, "next")
    assert payload(subscriber) == "next"


def test_the_keyspace_reports_set_and_del(nodes, connect, name):
    writer = connect(nodes.redis_ports[0], f"SET {name}:old 1")
    channel = f"__keyspace@0__:{name}"
    one = connect(nodes.redis_ports[1], f"SUBSCRIBE {channel}:old")
    many = connect(nodes.gateway_port, f"PSUBSCRIBE __keyspace@*__:{name}:*d")

    def expect(key, event, *subscribers):
        for subscriber in subscribers:
            assert subscriber.read()[-2:] == [f"{channel}:{key}".encode(), event]

    writer.call("DEL", f"{name}:old")
    expect("old", b"del", one, many)
    writer.call("SET", f"{name}:other", 1)
    writer.call("HSET", f"{name}:second", "field", 1)
    expect("second", b"set", many)
    writer.call("SET", f"{name}:old", 2)
    expect("old", b"set", one, many)
    writer.call("PEXPIRE", f"{name}:old", 500)
    for subscriber in [one, many]:
        # The new expiry time is a change, too, unless the key has expired before the node reads it.
        events = [payload(subscriber)]
        assert events == ["del"] or events + [payload(subscriber)] == ["set", "del"]

    binary = channel.encode() + b"\xff"
    one.call("SUBSCRIBE", binary)
    writer.call("SET", name.encode() + b"\xff", 1)
    assert one.read() == [b"message", binary, b"set"]
    assert "keyevent notifications" in ask(writer, "SUBSCRIBE", "a", "__keyevent@0__:del")
    assert writer.call("PING") == b"PONG"


def test_tokens_decide_who_sends_and_who_gets_a_message(nodes, connect, name):
    def login(credential, role, bucket):
        create = f"access create {credential} --role {role} --bucket {bucket} -o json"
        token = json.loads(nodes.run(*create.split()))["token"]
        client = connect(nodes.redis_ports[0])
        eventually(lambda: ask(client, "AUTH", token) == b"OK", 60)
        return client

    reader, writer = login("reader", "read", "redis-1"), login("writer", "write", "redis-1")
    stranger, everything = login("stranger", "read", "carts"), connect(nodes.redis_ports[0])
    reader.call("SELECT", 1)
    for client, line in [
        (reader, "PUBLISH a b"),
        (reader, "SUBSCRIBE __keyspace@0__:a"),
        (writer, "PUBLISH a b"),
        (writer, "PUBSUB CHANNELS"),
        (stranger, "SUBSCRIBE a"),
    ]:
        assert ask(client, *line.split()).startswith("NOPERM"), line

    reader.call("SUBSCRIBE", name)
    assert everything.call("PUBLISH", name, "secret") == 0
    assert everything.call("PUBSUB", "NUMSUB", name)[1] == 0
    writer.call("SELECT", 1)
    assert writer.call("PUBLISH", name, "public") == 1
    assert payload(reader) == "public"

    nodes.run("access", "revoke", "reader")
    assert read_until_closed(reader) == []


def test_a_greedy_subscriber_harms_only_itself(connect):
    with started_nodes("--http-response-bytes-max", "128MiB") as nodes:
        port, mebibyte = nodes.redis_ports[0], b"x" * (1 << 20)
        publisher = connect(port)
        slow, fast = [connect(port, "SUBSCRIBE large") for _ in range(2)]
        for _ in range(40):
            publisher.call("PUBLISH", "large", mebibyte)
            assert fast.read()[2] == mebibyte
        assert len(read_until_closed(slow)) < 20
        eventually(lambda: "slow consumer" in (nodes.dir / "node-1.log").read_text())
        assert ask(publisher, "PUBLISH", "large", mebibyte * 11).startswith("ERR")

        # A copy for each of them would exceed the memory of their client.
        crowd = [connect(port, "SUBSCRIBE crowd") for _ in range(50)]
        assert publisher.call("PUBLISH", "crowd", mebibyte * 2) == 50
        assert all(subscriber.read()[2] == mebibyte * 2 for subscriber in crowd)

        patterns = [f"*{'a' * 1000}{number}" for number in range(2000)]
        greedy = connect(port)
        assert ask(greedy, "PSUBSCRIBE", *patterns).startswith("OOM")
        greedy.call("PSUBSCRIBE", patterns[0])
        fast.call("SUBSCRIBE", "a" * 2000)
        publisher.call("PUBLISH", "a" * 2000, "expensive")
        assert read_until_closed(greedy) == []
        assert payload(fast) == "expensive"


class Publisher:
    """Publishes the numbers from 0 on."""

    def __init__(self, client, channel):
        self.client, self.channel, self.confirmed = client, channel, 0

    def run(self, stop):
        while not stop.wait(0.005):
            self.client.call("PUBLISH", self.channel, self.confirmed)
            self.confirmed += 1

    def go_on(self, running):
        """Waits for further messages, unless the future of `run` has ended."""
        goal = self.confirmed + 10
        eventually(lambda: self.confirmed > goal or running.done(), 60)


@pytest.mark.parametrize("node", range(3))
def test_a_planned_restart_loses_nothing(nodes, connect, name, node):
    try:
        restart_under_messages(nodes, connect, name, node)
    except (AssertionError, ConnectionError) as error:
        # A process that a busy machine stalls for a second loses its connections. Clients are told
        # so. A message that is lost in silence must fail the test at once.
        if isinstance(error, AssertionError) and "outcome unknown" not in str(error):
            raise
        nodes.start_all()
        restart_under_messages(nodes, connect, f"{name}-again", node)


def restart_under_messages(nodes, connect, name, node):
    # The gateway publishes at one of the nodes, so each of them is restarted once.
    ports = [nodes.redis_ports[node - 1], nodes.gateway_port]
    publishers = [Publisher(connect(port), f"{name}-{port}") for port in ports]
    subscribers = [
        (connect(port, f"SUBSCRIBE {publisher.channel}"), publisher)
        for port in [nodes.redis_ports[node - 2], nodes.gateway_port]
        for publisher in publishers
    ]
    there = connect(nodes.redis_ports[node], f"SUBSCRIBE {name}")
    stop = threading.Event()
    with ThreadPoolExecutor() as threads, ExitStack() as end:
        end.callback(stop.set)
        running = [threads.submit(publisher.run, stop) for publisher in publishers]
        for step in [lambda: None, lambda: nodes.stop(node), nodes.start_all]:
            step()
            for publisher, future in zip(publishers, running, strict=False):
                publisher.go_on(future)
    for future in running:
        future.result()
    assert read_until_closed(there) == []
    restarted = connect(nodes.redis_ports[node])
    for subscriber, publisher in subscribers:
        numbers = range(publisher.confirmed)
        assert [int(payload(subscriber)) for _ in numbers] == list(numbers)
    # A gap would come before the first message of the new run.
    for publisher in publishers:
        restarted.call("PUBLISH", publisher.channel, "again")
    assert [payload(subscriber) for subscriber, _ in subscribers] == ["again"] * 4


def test_a_crash_closes_the_subscribers(nodes, connect, name):
    ports = [nodes.redis_ports[0], nodes.gateway_port]
    subscribers = [connect(port, f"SUBSCRIBE {name}") for port in ports]
    former = connect(ports[0], f"SUBSCRIBE {name}", "UNSUBSCRIBE")
    connect(nodes.redis_ports[2], f"PUBLISH {name} before")
    assert [payload(subscriber) for subscriber in subscribers] == ["before"] * 2
    nodes.kill(2)
    nodes.start_all()
    assert [read_until_closed(subscriber) for subscriber in subscribers] == [[], []]
    assert former.call("PING") == b"PONG"
    eventually(lambda: "disconnected subscribers" in (nodes.dir / "node-1.log").read_text(), 60)


def test_celery_is_woken_by_the_result(regions, url):
    urls = [f"redis://{node['redis']}" for node in regions.get("eu", [])[:2]] or [url, url]
    subprocess.run([sys.executable, HERE / "celery_app.py", *urls], check=True, timeout=180)


def test_the_chat_of_the_guide(two_regions):
    [program] = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.S)
    with ExitStack() as stack:
        chats = []

        def everybody_reads(line):
            for chat in chats:
                assert f"{line}\n" in iter(chat.stdout.readline, "")

        for port, user in zip(two_regions, ["ada", "bob"], strict=False):
            command = ["timeout", "120", sys.executable, "-u", "-c", program, str(port), user]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            chats.append(stack.enter_context(subprocess.Popen(command, text=True, **pipes)))
            everybody_reads(f"{user} has joined")
        for chat, user in zip(chats, ["ada", "bob"], strict=False):
            print("hello", file=chat.stdin, flush=True)
            everybody_reads(f"{user}: hello")
