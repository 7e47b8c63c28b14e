"""Collections large enough for snapshots and indexes, which nodes use from 128 items on."""

from .grammar import Key
from .run import reads_of
from .steps import Command, Pipeline, Transaction

# Each phase resizes the collection, and then sends so many groups of random commands.
PHASES = [(120, 8), (128, 16), (400, 24), (128, 16), (30, 8), (300, 16), (9000, 8), (100, 8)]
ITEMS_PER_COMMAND = 3000

# `@` is a name, `#` a small integer, and `+` a count. Scans are absent, because Valkey paginates
# large collections.
TEMPLATES = {
    "hash": """hset @ #, hset @ # @ #, hsetnx @ #, hincrby @ #, hdel @, hdel @ @ @, hget @,
        hmget @ @, hexists @, hlen, hrandfield #""",
    "set": "sadd @, sadd @ @ @, srem @ @, spop, sismember @, smismember @ @, scard, srandmember #",
    "zset": """zadd # @ # @ # @, zadd GT CH # @, zincrby # @, zrem @ @, zpopmin, zpopmax +,
        zremrangebyrank + +, zscore @, zrank @, zcard, zcount # #, zrange + 9 WITHSCORES,
        zrevrange 0 +, zrangebyscore # # LIMIT + +""",
    "list": """lpush @ @, rpush @ @, lpop, rpop +, lrem # @, ltrim 1 -1, llen, lindex #, lpos @,
        lrange + 9""",
}
ANY_TYPE = ["expire 100000", "persist", "ttl"]

# The commands that list the names of the items, add items, and remove them.
RESIZING = {
    "hash": ("hkeys", "hset", "hdel"),
    "set": ("smembers", "sadd", "srem"),
    "zset": ("zrange 0 -1", "zadd", "zrem"),
    "list": ("lrange 0 -1", "rpush", "lpop"),
}


class LargeCollections:
    """Uses one key for each type in turn, so that nothing may survive its deletion."""

    def __init__(self, run):
        self.run, self.random = run, run.generator.random
        self.key = Key(b"large")
        self.valkey = run.links[0].theirs
        self.names = []

    def compare(self):
        for kind, templates in TEMPLATES.items():
            for size, groups in PHASES:
                self.names = [b"n%d" % number for number in range(2 * size)]
                self.resize(kind, size)
                for _ in range(groups):
                    self.send_random(templates.split(",") * 2 + ANY_TYPE)
                self.send(*reads_of(self.valkey, [self.key]))
            self.resize(kind, 200)
            self.send(["del", self.key], ["exists", self.key])

    def send(self, *commands):
        self.run.send_commands(self.random.choice(self.run.links), *commands)

    def send_random(self, templates):
        chosen = self.random.choices(templates, k=self.random.choice([1, 1, 2, 6]))
        steps = [Command(self.expand(template)) for template in chosen]
        group = Transaction(steps, "exec") if self.run.chance(0.2) else Pipeline(steps)
        self.run.send(self.random.choice(self.run.links), group)

    def expand(self, template):
        name, *words = template.split()
        choices = {"@": self.names, "#": range(-5, 6), "+": range(4)}
        return [name, self.key, *(self.random.choice(choices.get(word, [word])) for word in words)]

    def resize(self, kind, size):
        read, add, remove = RESIZING[kind]
        present = sorted(map(bytes, self.valkey.call(*self.expand(read))))
        if len(present) > size:
            names = self.random.sample(present, len(present) - size)
            for part in batches(names):
                self.send([remove, self.key, *([len(part)] if kind == "list" else part)])
        else:
            names = self.random.sample(sorted(set(self.names) - set(present)), size - len(present))
            for part in batches(names):
                self.send([add, self.key, *(arg for name in part for arg in self.item(kind, name))])

    def item(self, kind, name):
        number = self.random.randint(-5, 5)
        return {"hash": [name, number], "zset": [number, name]}.get(kind, [name])


def batches(names):
    return [names[at : at + ITEMS_PER_COMMAND] for at in range(0, len(names), ITEMS_PER_COMMAND)]
