"""Makes random commands from their syntax."""

import re
from random import Random

from resp import to_bytes

# In a syntax, `[a]` is optional, `(a|b)` is a choice, and `a+` is repeated. Lowercase words
# stand for a key of this type, or for an argument from `Generator`. All other words are literals.
SYNTAX = {
    "get getdel strlen incr decr": "string",
    "getrange substr": "string index index",
    "getex": "string [expiry|PERSIST]",
    "set": "string text [NX|XX] [GET] [expiry|KEEPTTL]",
    "setex": "string in_s text",
    "psetex": "string in_ms text",
    "setnx getset append": "string text",
    "setrange": "string index text",
    "incrby decrby": "string integer",
    "incrbyfloat": "string fraction",
    "mget": "string+",
    "mset msetnx": "(string text)+",
    "hget hexists hstrlen": "hash member",
    "hmget hdel": "hash member+",
    "hlen hgetall hkeys hvals": "hash",
    "hscan": "hash 0 COUNT 1000 [MATCH pattern] [NOVALUES]",
    "hset hmset": "hash (member text)+",
    "hsetnx": "hash member text",
    "hincrby": "hash member integer",
    "hincrbyfloat": "hash member fraction",
    "hrandfield": "hash [index [WITHVALUES]]",
    "sadd srem smismember": "set member+",
    "sismember": "set member",
    "scard smembers": "set",
    "sscan": "set 0 COUNT 1000 [MATCH pattern]",
    "spop": "set [count]",
    "srandmember": "set [index]",
    "sunion sinter sdiff": "set+",
    "sunionstore sinterstore sdiffstore": "set set+",
    "lpush rpush lpushx rpushx": "list member+",
    "lpop rpop": "list [count]",
    "lrange": "list index index",
    "ltrim": "list (index index|count -1|0 -2)",
    "lindex": "list index",
    "llen": "list",
    "lrem": "list index member",
    "lpos": "list member [RANK index] [COUNT count] [MAXLEN count]",
    "zadd": "(zset [NX|XX] [GT|LT] [CH] ((score member)+|INCR score member)|lex (0 member)+)",
    "zincrby": "zset score member",
    "zrem zmscore": "zset member+",
    "zscore": "zset member",
    "zcard": "zset",
    "zcount zremrangebyscore": "zset bound bound",
    "zlexcount zremrangebylex": "lex edge edge",
    "zrank zrevrank": "zset member [WITHSCORE]",
    "zrange": """(zset index index [REV] [WITHSCORES]
                 |zset bound bound BYSCORE [REV] [limit] [WITHSCORES]
                 |lex edge edge BYLEX [REV] [limit])""",
    "zrevrange": "zset index index [WITHSCORES]",
    "zrangebyscore zrevrangebyscore": "zset bound bound [WITHSCORES] [limit]",
    "zrangebylex zrevrangebylex": "lex edge edge [limit]",
    "zremrangebyrank": "zset index index",
    "zpopmin zpopmax": "zset [count]",
    "zscan": "zset 0 COUNT 1000 [MATCH pattern] [NOSCORES]",
    "zrandmember": "zset [index [WITHSCORES]]",
    "del unlink": "key [key]",
    "exists touch": "key+",
    "type ttl pttl expiretime pexpiretime persist": "key",
    "expire": "key (in_s|in_s|in_s|-1) [condition]",
    "pexpire": "key (in_ms|in_ms|in_ms|0) [condition]",
    "expireat": "key at_s [condition]",
    "pexpireat": "key at_ms [condition]",
    "rename": "(string string|hash hash|set set|list list|zset zset)",
    "keys": "pattern",
    "dbsize": "",
    "select": "(0|0|0|1|16)",
    "ping": "[text]",
    "echo": "text",
}
SYNTAX = {name: syntax for names, syntax in SYNTAX.items() for name in names.split()}

# Parts that several commands have.
PARTS = {
    "expiry": "(EX in_s|PX in_ms|EXAT at_s|PXAT at_ms)",
    "condition": "(NX|XX|GT|LT|XX GT|XX LT)",
    "limit": "LIMIT count index",
}

# Quorate rejects these commands if their keys have several tags.
NEED_ONE_TAG = {"msetnx", "sunionstore", "sinterstore", "sdiffstore"}
# These commands run more often, so that values grow.
FILLING = ["hset", "sadd", "zadd", "zadd", "lpush", "rpush"]

TAGS = [b"a", b"user:1", b"\xff\x00", b"\\x41"]
TYPES = ["string", "hash", "set", "list", "zset"]
MEMBERS = [b"", b"\x00", b"\xff\r\n", "é", *"a aa ab b B c d 1 10 2 -3".split()]
# The year 2200. Relative expiry times end earlier.
ABSOLUTE_MS = 7_258_118_400_000


class Key(bytes):
    """A word that names a key."""


def keys_of(tag, kind):
    """The tag alone is a key, too."""
    first = tag if kind == "string" else b"{%b}:%b" % (tag, kind.encode())
    return [Key(first), Key(b"%b{%b}{2}" % (kind.encode(), tag))]


def parse(syntax):
    """Returns a list of choices. Each is a list of words, and of such lists for brackets."""
    stack = [[[]]]
    for token in re.findall(r"[\w-]+|\S", syntax):
        if token in ("(", "["):
            stack.append([[]])
        elif token in (")", "]"):
            choices = stack.pop()
            stack[-1][-1].append(choices if token == ")" else [[choices], []])
        elif token == "|":
            stack[-1].append([])
        elif token == "+":
            part = stack[-1][-1].pop()
            stack[-1][-1].append([[part] * times for times in (1, 1, 2, 3, 5)])
        else:
            stack[-1][-1].append(parse(PARTS[token]) if token in PARTS else token)
    return stack.pop()


class Generator:
    """The source of all random words. Few different ones exist, so that commands meet."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.pick = self.random.choice
        self.parsed = {}
        self.hours = 0

    def expand(self, syntax, tag=None):
        """Random words of this syntax. With a tag, all keys have it."""
        if syntax not in self.parsed:
            self.parsed[syntax] = parse(syntax)
        return list(self.walk(self.parsed[syntax], tag))

    def walk(self, choices, tag):
        for part in self.pick(choices):
            if isinstance(part, list):
                yield from self.walk(part, tag)
            elif part in TYPES or part in ("key", "lex"):
                yield self.key(part, tag)
            else:
                yield to_bytes(getattr(self, part)() if part.islower() else part)

    def chance(self, probability):
        return self.random.random() < probability

    def key(self, kind, tag):
        # Ranges of names are defined only if all scores are equal, so `lex` has keys of its own.
        if kind == "key" or (kind != "lex" and self.chance(0.02)):
            kind = self.pick(TYPES)
        return self.pick(keys_of(tag or self.pick(TAGS), kind))

    def member(self):
        return self.pick(MEMBERS)

    def text(self):
        return self.pick([self.member, self.integer, self.integer, self.fraction])()

    def integer(self):
        if self.chance(0.05):
            return self.pick([2**63 - 1, -(2**63), 2**63, 2**53 + 1, "007", "+1", "-0", "1.0"])
        return self.random.randint(-20, 20)

    def index(self):
        return self.pick([0, -1, self.random.randint(-4, 4), self.random.randint(-20, 20)])

    def count(self):
        return self.pick([0, 1, 1, 2, 2, 3, 5, 20, -1])

    def fraction(self):
        return self.pick(["0.1", "0.2", "-0.3", "1.5", "-2.25", ".5", "3.", "1e2", "25E-3", "7"])

    def score(self):
        if self.chance(0.1):
            return self.pick(["inf", "-inf", "+inf", 1e-7, 1e17, 1e300, 1798086800.773512])
        return self.fraction() if self.chance(0.3) else self.random.randint(-3, 6)

    def bound(self):
        return self.pick(["-inf", "+inf", self.score(), self.score(), f"({self.score()}"])

    def edge(self):
        member = to_bytes(self.member())
        return self.pick(["-", "+", b"[" + member, b"(" + member])

    def pattern(self):
        return self.pick(["*", "a*", "?", "*[a-c1]", "[^a]*", "*{a}*", "*set*", "\\a", "*\\\\*"])

    def in_s(self):
        """The servers run a command at different times. So relative expiry times differ by at least
        an hour, and `GT` and `LT` have the same result on both."""
        self.hours = (self.hours + 618_034) % 1_000_003
        return 3600 * (self.hours + 1)

    def in_ms(self):
        return 1000 * self.in_s()

    def at_ms(self):
        return 1000 if self.chance(0.1) else ABSOLUTE_MS + 250 * self.random.randrange(12)

    def at_s(self):
        return self.at_ms() // 1000

    def garble(self, words):
        """Removes, adds or replaces a word that is no key. Most commands are wrong afterwards."""
        places = [at for at, word in enumerate(words) if at and not isinstance(word, Key)]
        junk = self.pick([b"x", b"", b"1x", b"nan", b"1 "])
        if not places or self.chance(0.3):
            return words[:-1] or [*words, junk]
        at = self.pick(places)
        return [*words[:at], junk, *words[at + 1 :]]
