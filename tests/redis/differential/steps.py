"""What both servers are sent, and how their replies are compared.

Quorate runs a step first. `mirror` then gets its reply, and returns the commands for Valkey. So
Valkey can follow where Quorate was free to choose. Each difference that `check` allows is in the
section "Differences from Redis" or "Scripts" of docs/reference/redis.md.
"""

import hashlib
import math
import re

from resp import Error, Status

from .grammar import ABSOLUTE_MS, Key

# How much later Valkey may run a command than Quorate.
DELAY_MS_MAX = 120_000

# The replies of these commands have no order. The number is that of the elements in an item.
UNORDERED = {"hgetall": 2, "hscan": 2, "zscan": 2, "hkeys": 1, "hvals": 1, "keys": 1}
UNORDERED |= dict.fromkeys(["smembers", "sscan", "sunion", "sinter", "sdiff"], 1)
# The unit of each command that returns an expiry time, in milliseconds.
EXPIRIES = {"ttl": 1000, "pttl": 1, "expiretime": 1000, "pexpiretime": 1}
# For each command that chooses at random, the one that returns all candidates.
CANDIDATES = {
    "spop": ["smembers"],
    "srandmember": ["smembers"],
    "hrandfield": ["hgetall"],
    "zrandmember": ["zrange", 0, -1, "WITHSCORES"],
}
FRACTIONS = {"incrbyfloat", "hincrbyfloat"}


class Difference(Exception):
    def __init__(self, argv, ours, theirs):
        super().__init__(f"{show(argv)}\n  Quorate: {ours!r}\n  Valkey:  {theirs!r}")
        self.keys = {arg for arg in argv if isinstance(arg, Key)}


def show(argv):
    """A command as `redis-cli` reads it."""
    texts = (repr(bytes(arg))[2:-1] if isinstance(arg, bytes) else str(arg) for arg in argv)
    return " ".join(text if re.fullmatch(r"[^\s\\'\"]+", text) else f'"{text}"' for text in texts)


def expect_equal(argv, ours, theirs):
    if repr(ours) != repr(theirs):
        raise Difference(argv, ours, theirs)


def flat(reply):
    """All strings and numbers in a reply."""
    if not isinstance(reply, list):
        return [] if reply is None else [reply]
    return [element for part in reply for element in flat(part)]


def shape(reply):
    return (type(reply), [shape(part) for part in reply] if isinstance(reply, list) else None)


def with_shortest_scores(reply):
    """Several texts with 16 or 17 digits can stand for one double. Valkey may print any of them."""
    if isinstance(reply, list):
        return type(reply)(map(with_shortest_scores, reply))
    if not isinstance(reply, bytes):
        return reply
    long = rb"(?=[\d.]{17})\d+\.\d+(e[+-]\d+)?"
    return type(reply)(re.sub(long, lambda m: b"%r%b" % (float(m[0]), m[1] or b""), reply))


def items(reply, width):
    elements = flat(reply)
    return sorted(repr(elements[at : at + width]) for at in range(0, len(elements), width))


class Command:
    def __init__(self, argv, is_garbled=False):
        self.argv = argv
        self.name = argv[0]
        self.is_garbled = is_garbled
        self.has_succeeded = False

    def commands(self):
        return [self]

    def mirror(self, ours):
        if len(self.argv) < 2 or not (self.name in CANDIDATES or self.name in FRACTIONS):
            return [self.argv]
        name, key, *rest = self.argv
        # The first command reads what was there before.
        if name in FRACTIONS:
            first = [["get", key] if name == "incrbyfloat" else ["hget", key, (rest or [""])[0]]]
        else:
            first = [[CANDIDATES[name][0], key, *CANDIDATES[name][1:]]]
            if name != "spop":
                return [*first, self.argv]
        # Valkey runs the command on a copy. The key itself gets the result of Quorate.
        first += [["del", "spare"], ["copy", key, "spare"]]
        if flat(ours) and not isinstance(ours, Error):
            adopt = {
                "spop": ["srem", key, *flat(ours)],
                "incrbyfloat": ["set", key, ours, "KEEPTTL"],
                "hincrbyfloat": ["hset", key, *rest[:1], ours],
            }
            first.append(adopt[name])
        return [*first, [name, "spare", *rest], ["del", "spare"]]

    def check(self, ours, replies):
        # After a command on a copy, one more command deletes the copy.
        theirs = replies[-2 if len(replies) > 2 else -1]
        self.has_succeeded = not isinstance(ours, Error)
        if repr(ours) == repr(theirs):
            return
        parts = [ours, theirs, replies[0]]
        if self.name.startswith(("z", "eval")):
            parts = [with_shortest_scores(part) for part in parts]
        if repr(parts[0]) != repr(parts[1]) and not self.may_differ(*parts):
            raise Difference(self.argv, ours, theirs)

    def may_differ(self, ours, theirs, before):
        if self.name in FRACTIONS and re.search(r"below 1e20|E-\d{4}", f"{ours} {before}"):
            # Quorate rejects a huge number, and rounds a tiny one to 0. `APPEND` makes such texts.
            return True
        if isinstance(ours, Error) and isinstance(theirs, Error):
            return self.is_garbled or without_place(ours) == without_place(theirs)
        if isinstance(ours, Error) and self.is_garbled:
            # Valkey does not read all arguments if the key has no value.
            return flat(theirs) in ([], [b"0"])
        if shape(ours) != shape(theirs):
            return False
        if 2**63 - 1 in flat(ours):
            # Lua rounds this number up. Valkey then overflows when a script returns it.
            return flat(ours) == [2**63 - 1 if part == -(2**63) else part for part in flat(theirs)]
        if self.name in UNORDERED:
            if self.name.endswith("scan"):
                ours, theirs = ours[1] if ours[0] == theirs[0] else None, theirs[1]
            width = 1 if self.argv[-1] in (b"NOVALUES", b"NOSCORES") else UNORDERED[self.name]
            return items(ours, width) == items(theirs, width)
        if self.name in EXPIRIES:
            unit_ms = EXPIRIES[self.name]
            is_exact = min(ours, theirs) < 0 or theirs * unit_ms >= ABSOLUTE_MS
            return not is_exact and abs(ours - theirs) * unit_ms < DELAY_MS_MAX
        if self.name in CANDIDATES:
            return self.is_a_choice(ours, before)
        if self.name in FRACTIONS:
            # Valkey shows the rounding errors of its binary numbers in the last digits.
            is_close = math.isclose(float(ours), float(theirs), rel_tol=1e-15, abs_tol=1e-15)
            return len(theirs) > 17 and is_close
        return False

    def is_a_choice(self, ours, candidates):
        has_values = len(self.argv) == 4
        candidates = flat(candidates)
        if self.name in ("hrandfield", "zrandmember") and not has_values:
            candidates = candidates[::2]
        chosen, candidates = items(ours, 1 + has_values), items(candidates, 1 + has_values)
        may_repeat = len(self.argv) > 2 and int(self.argv[2]) < 0
        return set(chosen) <= set(candidates) and (may_repeat or len(set(chosen)) == len(chosen))


def without_place(error):
    """An error of a script, without the words that say where it has happened."""
    return re.sub(r" script: .*", "", error)


class Group:
    """Steps whose replies arrive together."""

    def __init__(self, steps):
        self.steps = steps
        self.mirrored = []

    def commands(self):
        return [command for step in self.steps for command in step.commands()]

    def mirror_each(self, replies):
        """Without a list of replies, the steps have not run."""
        if not isinstance(replies, list) or len(replies) != len(self.steps):
            replies = [None] * len(self.steps)
        pairs = zip(self.steps, replies, strict=False)
        self.mirrored = [step.mirror(reply) for step, reply in pairs]
        return [argv for commands in self.mirrored for argv in commands]

    def check_each(self, ours, theirs):
        theirs = iter(theirs)
        for step, reply, commands in zip(self.steps, ours, self.mirrored, strict=True):
            step.check(reply, [next(theirs) for _ in commands])


class Script(Group):
    """A script that runs the commands in its arguments, and returns all replies."""

    TEXT = """redis.setresp(%d)
        local replies, at = {}, 1
        while at <= #ARGV do
            replies[#replies + 1] = {redis.%s(unpack(ARGV, at + 1, at + ARGV[at]))}
            at = at + ARGV[at] + 1
        end
        return replies"""
    TEXTS = {
        (2, "call"): TEXT % (2, "call"),
        (2, "pcall"): TEXT % (2, "pcall"),
        (3, "pcall"): TEXT % (3, "pcall"),
    }

    def __init__(self, name, text, key, steps):
        """Only `key` is declared. The others have the same tag."""
        super().__init__(steps)
        self.head = [name, digest(text) if "sha" in name else text, 1, key]
        self.argv = self.running([step.argv for step in steps])
        self.whole = Command(self.argv)

    def running(self, commands):
        return self.head + [arg for argv in commands for arg in [len(argv), *argv]]

    def commands(self):
        return [self.whole, *self.steps]

    def mirror(self, ours):
        return [self.running(self.mirror_each(unwrapped(ours)))]

    def check(self, ours, replies):
        if isinstance(ours, list) and isinstance(replies[0], list):
            self.whole.has_succeeded = True
            self.check_each(unwrapped(ours), unwrapped(replies[0]))
        else:
            self.whole.check(ours, replies)


def digest(text):
    return hashlib.sha1(text.encode()).hexdigest()


def unwrapped(replies):
    """Each reply has a table of its own, because a nil would end the list."""
    return [(reply or [None])[0] for reply in replies] if isinstance(replies, list) else None


class Pipeline(Group):
    """Commands and scripts that are sent together. Unlike a step, it has many replies."""

    def requests(self):
        return [step.argv for step in self.steps]

    mirror = Group.mirror_each
    check = Group.check_each


class Transaction(Group):
    """Like a pipeline, but between `MULTI` and `EXEC` or `DISCARD`."""

    def __init__(self, steps, end):
        super().__init__(steps)
        self.begin, self.end = Command(["multi"]), Command([end])

    def commands(self):
        return [self.begin, *super().commands(), self.end]

    def requests(self):
        return [self.begin.argv, *(step.argv for step in self.steps), self.end.argv]

    def mirror(self, ours):
        return [self.begin.argv, *self.mirror_each(ours[-1]), self.end.argv]

    def check(self, ours, theirs):
        self.begin.check(ours[0], theirs[:1])
        rest = iter(theirs[1:])
        for step, reply, commands in zip(self.steps, ours[1:], self.mirrored, strict=False):
            is_queued = all([isinstance(next(rest), Status) for _ in commands])
            if is_queued != (repr(reply) == repr(Status(b"QUEUED"))):
                raise Difference(step.argv, reply, "queued" if is_queued else "an error")
        if isinstance(ours[-1], list) and isinstance(theirs[-1], list):
            self.end.has_succeeded = True
            self.check_each(ours[-1], theirs[-1])
        else:
            self.end.check(ours[-1], theirs[-1:])
