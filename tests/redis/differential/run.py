"""Chooses the steps, sends them to both servers, and compares the data."""

import time
from collections import Counter, deque

from resp import Client, encode

from .grammar import FILLING, NEED_ONE_TAG, SYNTAX, TAGS, TYPES, Generator, keys_of
from .steps import (
    CANDIDATES,
    FRACTIONS,
    Command,
    Difference,
    Pipeline,
    Script,
    Transaction,
    digest,
    expect_equal,
    items,
    show,
)

# Commands without a syntax in `grammar`, because `Run` has code for them.
SPECIAL = {"eval", "evalsha", "eval_ro", "evalsha_ro", "script", "scan", "flushdb", "flushall"}
SPECIAL |= {"multi", "exec", "discard", "watch", "unwatch"}

NOT_COMPARED = {
    "auth client hello quit reset": "They use no data, and only change the connection.",
    "command config info time": "They describe the server, so their replies must differ.",
    "cluster readonly readwrite function": "They only tell a client that a feature is absent.",
    "subscribe unsubscribe psubscribe punsubscribe publish pubsub": "See test_channels.py.",
    "wait": "Valkey has no replicas here.",
}

# These commands reach beyond one tag. So scripts, and transactions after `WATCH`, cannot use them.
BEYOND_A_TAG = {"keys", "dbsize", "select"}

# Only Quorate rejects a huge number, and with it the whole script or transaction.
MAY_EXCEED_A_LIMIT = FRACTIONS

# Scripts that compute, with the syntax of their keys and arguments.
PROGRAMS = {
    """local amount = math.min(tonumber(redis.call('get', KEYS[1])) or 0, ARGV[1])
    if amount <= 0 then return false end
    return {redis.call('decrby', KEYS[1], amount), redis.call('incrby', KEYS[2], amount)}
    """: "2 string string count",
    """redis.call('zremrangebyscore', KEYS[1], '-inf', ARGV[1] - 5)
    if redis.call('zcard', KEYS[1]) < 8 then redis.call('zadd', KEYS[1], ARGV[1] / 3, ARGV[2]) end
    return cjson.encode(redis.call('zrange', KEYS[1], 0, -1, 'WITHSCORES'))
    """: "1 zset index member",
    """local element = redis.call('rpop', KEYS[1])
    local text = cjson.encode({element, {[ARGV[1]] = ARGV[2] / 7}, {}, cjson.null})
    if element then redis.call('lpush', KEYS[2], cjson.decode(text)[1]) end
    return text
    """: "2 list list member fraction",
}

READ_ALL = {
    b"none": ["exists"],
    b"string": ["get"],
    b"hash": ["hgetall"],
    b"set": ["smembers"],
    b"list": ["lrange", 0, -1],
    b"zset": ["zrange", 0, -1, "WITHSCORES"],
}
KEYS = [key for tag in TAGS for kind in [*TYPES, "lex"] for key in keys_of(tag, kind)]
DATABASES = [0, 1]
COMMANDS_BETWEEN_COMPARISONS = 2000


class Link:
    """A connection to a node, and one to Valkey that has the same state."""

    def __init__(self, port, valkey_port, protocol):
        self.ours, self.theirs = Client(port), Client(valkey_port)
        self.name = f"port {port}, RESP{protocol}"
        for client in [self.ours, self.theirs]:
            client.call("hello", protocol)


class Run:
    def __init__(self, ports, valkey_port, seed):
        self.generator = Generator(seed)
        self.pick, self.chance = self.generator.pick, self.generator.chance
        self.links = [Link(port, valkey_port, protocol) for port in ports for protocol in (2, 3)]
        self.history = deque(maxlen=5000)
        self.count = 0
        self.successes = Counter()
        table = self.links[0].ours.call("command")
        self.table = {row[0].decode() for row in table} - set(" ".join(NOT_COMPARED).split())
        self.writers = {row[0].decode() for row in table if b"write" in row[2]}
        missing = sorted(self.table - set(SYNTAX) - SPECIAL)
        assert not missing, f"add these commands to SYNTAX, or to NOT_COMPARED: {missing}"
        self.names = sorted(self.table & set(SYNTAX)) + FILLING * 3

    def run(self, count):
        """Sends at least so many commands. Raises the first `Difference`."""
        for link in self.links:
            texts = [*Script.TEXTS.values(), *PROGRAMS]
            self.send_commands(link, *(["script", "LOAD", text] for text in texts))
        while self.count < count:
            end = min(count, self.count + COMMANDS_BETWEEN_COMPARISONS)
            while self.count < end:
                self.pick([self.mixture, self.mixture, self.watch, self.watch, self.expiry])()
            self.compare_data()
            print(f"{self.count} of {count} commands", flush=True)
        for name in ["flushdb", "flushall"]:
            self.send_commands(self.links[0], ["select", 0], [name])
            self.compare_data()
        untried = sorted(self.table - set(self.successes))
        assert not untried, f"these commands have never succeeded: {untried}"

    def send(self, link, *groups):
        """Sends pipelines and transactions at once, first to Quorate and then to Valkey."""
        requests = [group.requests() for group in groups]
        self.history.extend((link, argv) for part in requests for argv in part)
        ours = exchange(link.ours, requests)
        mirrored = [group.mirror(part) for group, part in zip(groups, ours, strict=True)]
        theirs = exchange(link.theirs, mirrored)
        for group, our_part, their_part in zip(groups, ours, theirs, strict=True):
            group.check(our_part, their_part)
            commands = group.commands()
            self.count += len(commands)
            self.successes.update(command.name for command in commands if command.has_succeeded)

    def send_commands(self, link, *commands):
        self.send(link, Pipeline([Command(argv) for argv in commands]))

    def command(self, tag=None, without=(), may_garble=True):
        while (name := self.pick(self.names)) in without:
            pass
        if name in NEED_ONE_TAG or self.chance(0.5):
            tag = tag or self.pick(TAGS)
        argv = [name, *self.generator.expand(SYNTAX[name], tag)]
        # If a value is missing, Valkey queues `MSET` after `MULTI`, and Quorate rejects it at once.
        if may_garble and name not in ("mset", "msetnx") and self.chance(0.04):
            return Command(self.generator.garble(argv), is_garbled=True)
        return Command(argv)

    def script(self, tag):
        tag = tag or self.pick(TAGS)
        name = self.pick(["eval", "evalsha"])
        if self.chance(0.3):
            text, syntax = self.pick(list(PROGRAMS.items()))
            script = digest(text) if name == "evalsha" else text
            return Command([name, script, *self.generator.expand(syntax, tag)])
        (_, call), text = self.pick(list(Script.TEXTS.items()))
        without = BEYOND_A_TAG | MAY_EXCEED_A_LIMIT | {"ping", "echo"}
        if call == "call":
            # An error hides the earlier replies, which Valkey needs to follow these commands.
            without = without | set(CANDIDATES)
        if self.chance(0.25):
            name += "_ro"
            without = without | self.writers if self.chance(0.8) else without
        count = self.pick([1, 2, 4, 8])
        steps = [self.command(tag, without, may_garble=call == "pcall") for _ in range(count)]
        return Script(name, text, self.generator.key("key", tag), steps)

    def step(self, tag=None, without=()):
        return self.script(tag) if self.chance(0.05) else self.command(tag, without)

    def transaction(self, tags, without=()):
        """Each command has one of these tags. With `None`, it may have several."""
        count = self.pick([0, 1, 2, 4, 8])
        without = MAY_EXCEED_A_LIMIT.union(without)
        steps = [self.step(self.pick(tags), without) for _ in range(count)]
        return Transaction(steps, "discard" if self.chance(0.1) else "exec")

    def mixture(self):
        """Commands, scripts and transactions in one pipeline."""
        groups = []
        for _ in range(self.pick([1, 2, 8])):
            groups.append(Pipeline([self.step() for _ in range(self.pick([1, 5, 40]))]))
            groups.append(self.transaction([self.pick([None, self.pick(TAGS)])]))
        self.send(self.pick(self.links), *groups)

    def watch(self):
        """A second connection may change the watched keys before the transaction."""
        link, other = self.generator.random.sample(self.links, 2)
        tag = self.pick(TAGS)
        keys = self.generator.expand("key+", tag)
        self.send_commands(link, ["select", 0], ["watch", *keys])
        before = snapshot(link.theirs, keys)
        steps = [self.step(tag, without={"select"}) for _ in range(self.pick([0, 2, 6]))]
        meanwhile = Pipeline([Command(["select", 0]), *steps])
        self.send(other, meanwhile)
        writes = [command for command in meanwhile.commands() if command.name in self.writers]
        is_written = any(key in command.argv for command in writes for key in keys)
        # If writes leave a value as it was, each server may count them or not.
        is_open = is_written and snapshot(link.theirs, keys) == before
        first = [Command(["unwatch"])] if self.chance(0.1) or is_open else []
        self.send(link, Pipeline(first), self.transaction(self.pick([[tag], TAGS]), BEYOND_A_TAG))

    def expiry(self):
        """Lets a value reach its expiry time."""
        link, key = self.pick(self.links), self.generator.key("key", None)
        self.send_commands(link, ["pexpire", key, 1])
        # Both servers use the clock of this machine, in whole milliseconds.
        end = time.time() + 0.002
        while time.time() < end:
            pass
        # Valkey's `DBSIZE` counts an expired key until a command has used it.
        link.theirs.call("exists", key)

    def compare_data(self):
        link, count = self.pick(self.links), self.count
        for database in reversed(DATABASES):
            self.send_commands(link, ["select", database], ["keys", "*"])
            expect_equal(["scan"], scan(link.ours), scan(link.theirs))
            self.successes["scan"] += 1
            self.send_commands(link, *reads_of(link.theirs, KEYS))
        self.count = count

    def explain(self, difference: Difference):
        """The difference, after the last commands that have used its keys."""
        related = [
            f"{link.name}: {show(argv)}"
            for link, argv in self.history
            if not difference.keys or difference.keys.intersection(argv)
        ]
        return "\n".join([*related[-30:], "", f"After {self.count} commands: {difference}"])


def exchange(client, parts):
    """Sends lists of commands at once. Returns a list of replies for each."""
    replies = iter(client.exchange([encode(*argv) for part in parts for argv in part]))
    return [[next(replies) for _ in part] for part in parts]


def reads_of(valkey, keys):
    """The commands that return the values and expiry times of these keys."""
    for key, kind in zip(keys, valkey.pipeline([encode("type", key) for key in keys]), strict=True):
        name, *rest = READ_ALL[kind]
        yield from [[name, key, *rest], ["pexpiretime", key]]


def snapshot(valkey, keys):
    replies = valkey.pipeline([encode(*argv) for argv in reads_of(valkey, keys)])
    return [items(reply, 1) for reply in replies]


def scan(client):
    cursor, keys = client.call("scan", 0)
    while cursor != b"0":
        cursor, more = client.call("scan", cursor)
        keys += more
    return sorted(set(keys))
