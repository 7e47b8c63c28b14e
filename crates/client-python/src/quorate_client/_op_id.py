"""Operation ids, and the clock for their timestamps.

Nodes reject a UUIDv7 that is over a minute old. The rejection states the id's age, from which the
client learns the cluster's time. The `Date` header alone is not enough, because a gateway or proxy
sends its own clock, which may be behind.

An id is replaced only if each attempt with it was rejected or never sent. The client abandons slow
attempts, so it needs the time before it sends an id, and requests `/healthz` if it has none.
"""

from __future__ import annotations

import re
import secrets
import time
import uuid
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz

from ._errors import ProblemError, QuorateError

# How a node's rejection of an expired id begins, in all releases. It has the id's age.
EXPIRED = re.compile(r"op_id expired: client timestamp is (\d+) s old")
# How long a correction applies. It may come from a node whose own clock is wrong.
CORRECTION_LIFETIME_S = 600.0
# How often one request replaces an expired id. Once is enough if the nodes' clocks agree.
REPLACEMENTS_MAX = 3


class RemoteTime:
    """A reading of another machine's clock, which continues with the local monotonic clock."""

    def __init__(self, time_ms: int) -> None:
        self._time_ms = time_ms
        self._received_at = time.monotonic()

    def age_s(self) -> float:
        return time.monotonic() - self._received_at

    def now_ms(self) -> int:
        return self._time_ms + int(1_000 * self.age_s())


class OpIdClock:
    """The clock for the timestamps of generated ids.

    Nodes reject only ids that are too old. So it shows the latest of the local wall clock, the last
    `Date` header, and the time in a recent rejection.
    """

    def __init__(self) -> None:
        self.has_seen_response = False
        self._date: RemoteTime | None = None
        self._date_text = ""
        self._correction: RemoteTime | None = None

    def on_response(self, date: str) -> None:
        """`date` is the `Date` header. A proxy may omit it."""
        # It changes only once per second, and parsing it is slow.
        if date != self._date_text:
            with suppress(ValueError, OverflowError):
                if parts := parsedate_tz(date):
                    self._date = RemoteTime(1_000 * mktime_tz(parts))
            self._date_text = date
        self.has_seen_response = True

    def correct(self, op_id: str, error: QuorateError) -> bool:
        """Adopts the cluster's time if `error` says that `op_id` has expired. Returns if it did."""
        if not isinstance(error, ProblemError):
            return False
        expired = EXPIRED.match(error.document["detail"])
        if not expired:
            return False
        created_ms = uuid.UUID(op_id).int >> 80
        self._correction = RemoteTime(created_ms + 1_000 * int(expired[1]))
        return True

    def now_ms(self) -> int:
        times_ms = [time.time_ns() // 1_000_000]
        if self._date:
            times_ms.append(self._date.now_ms())
        if self._correction and self._correction.age_s() < CORRECTION_LIFETIME_S:
            times_ms.append(self._correction.now_ms())
        return max(times_ms)


class GeneratedId:
    """The id that the client generates for the attempts of one request."""

    def __init__(self, clock: OpIdClock) -> None:
        self._clock = clock
        self._text = ""
        self._may_have_applied = False
        self._expirations = 0

    def begin_attempt(self) -> str:
        """Returns the id for an attempt. It is new unless an earlier one may have been applied."""
        if not self._may_have_applied:
            self._text = generate(self._clock.now_ms())
        return self._text

    def on_failure(self, error: QuorateError) -> bool:
        """Records a failed attempt. Returns whether its id has expired and will be replaced."""
        self._may_have_applied |= error.is_outcome_unknown
        if not self._clock.correct(self._text, error):
            return False
        self._expirations += 1
        return not self._may_have_applied and self._expirations <= REPLACEMENTS_MAX


def generate(time_ms: int) -> str:
    """Returns a UUIDv7. It is random, because a sequence would repeat in forked processes."""
    time_ms = min(max(time_ms, 0), 2**48 - 1)
    random = secrets.randbits(74)
    return str(
        uuid.UUID(int=time_ms << 80 | 7 << 76 | random >> 62 << 64 | 2 << 62 | random % 2**62)
    )
