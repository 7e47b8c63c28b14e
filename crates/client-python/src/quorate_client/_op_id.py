"""Operation ids, and the clock for their timestamps (decision 68)."""

from __future__ import annotations

import re
import secrets
import time
import uuid

from ._errors import ProblemError, QuorateError

# How a node's rejection of an expired id begins, in all releases. It has the id's age.
EXPIRED = re.compile(r"op_id expired: client timestamp is (\d+) s old")
# How long a correction applies. It may come from a node whose own clock is wrong.
CORRECTION_LIFETIME_S = 600.0


class OpIdGenerator:
    """Generates UUIDv7s, whose timestamps let nodes reject late retries.

    It uses the local wall clock until a node rejects an id as expired, and then that node's time.
    """

    def __init__(self) -> None:
        self._correction: tuple[int, float] | None = None
        """The cluster's time in milliseconds, and the monotonic time at which it was received."""
        self.is_verified = False
        """Whether a node has accepted or corrected the clock that is in use."""

    def generate(self) -> str:
        """IDs are random because a sequence would repeat in forked processes."""
        time_ms = min(max(self._now_ms(), 0), 2**48 - 1)
        random = secrets.randbits(74)
        return str(
            uuid.UUID(int=time_ms << 80 | 7 << 76 | random >> 62 << 64 | 2 << 62 | random % 2**62)
        )

    def correct(self, op_id: str, error: QuorateError) -> bool:
        """Adopts the cluster's time if `error` says that `op_id` has expired. Returns if it did."""
        if not isinstance(error, ProblemError):
            return False
        expired = EXPIRED.match(error.document["detail"])
        if not expired:
            return False
        created_ms = uuid.UUID(op_id).int >> 80
        self._correction = created_ms + 1_000 * int(expired[1]), time.monotonic()
        self.is_verified = True
        return True

    def _now_ms(self) -> int:
        if correction := self._correction:
            cluster_ms, received_at = correction
            elapsed_s = time.monotonic() - received_at
            if 0 <= elapsed_s < CORRECTION_LIFETIME_S:
                return cluster_ms + int(1_000 * elapsed_s)
            self.is_verified = False
            self._correction = None
        return time.time_ns() // 1_000_000
