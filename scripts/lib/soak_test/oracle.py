"""Models of what a key may contain, given the outcomes of its single writer's requests.

As in docs/using/guarantees.md, a rejected write never takes effect, and a write with an unknown
outcome takes effect at most once, at any later time. `mismatch` describes a value that no such
history explains, or returns None.
"""

import math
import time

ACKNOWLEDGED, REJECTED, UNKNOWN = "acknowledged", "rejected", "unknown"
EXPIRY_MARGIN_SECONDS = 5


class Items:
    """Siblings or collection items. Each is added once, and removed only after it was read."""

    def __init__(self):
        self.required, self.optional = set(), set()

    def record(self, outcome, added=(), removed=()):
        if outcome == ACKNOWLEDGED:
            self.required = self.required.difference(removed).union(added)
            self.optional.difference_update(removed)
        elif outcome == UNKNOWN:
            self.required.difference_update(removed)
            self.optional.update(added, removed)

    def mismatch(self, items, _read_at):
        lost = sorted(self.required.difference(items))
        extra = sorted(set(items) - self.required - self.optional)
        return f"lost {lost[:5]}, unexpected {extra[:5]}" if lost or extra else None


class Counter:
    """Increments vary in size, so an unknown one rarely hides the loss of an acknowledged one."""

    def __init__(self):
        self.total = 0
        self.unknown_sums = 1  # Bit n is set if some of the unknown increments add up to n.

    def record(self, outcome, amount):
        if outcome == ACKNOWLEDGED:
            self.total += amount
        elif outcome == UNKNOWN:
            self.unknown_sums |= self.unknown_sums << amount

    def mismatch(self, value, _read_at):
        if value >= self.total and self.unknown_sums >> (value - self.total) & 1:
            return None
        return f"read {value}, acknowledged {self.total}"


class Register:
    """The last write wins. None stands for an absent value."""

    def __init__(self):
        self.value, self.unknown = None, set()
        self.expiry_min = self.expiry_max = math.inf

    def record(self, outcome, value, sent_at=0, ttl=None):
        if outcome == ACKNOWLEDGED:
            self.value = value
            self.expiry_min = sent_at + (ttl or math.inf) - EXPIRY_MARGIN_SECONDS
            self.expiry_max = time.time() + (ttl or math.inf) + EXPIRY_MARGIN_SECONDS
        elif outcome == UNKNOWN:
            self.unknown.update([value, None] if ttl else [value])

    def mismatch(self, value, read_at):
        if value in self.unknown or (value is None and time.time() > self.expiry_min):
            return None
        if value != self.value:
            return f"read {value}, acknowledged {self.value}"
        return f"read {value} after its expiry" if read_at > self.expiry_max else None
