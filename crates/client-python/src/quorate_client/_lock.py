"""Locks with leases and fencing tokens, on a key of a linearizable bucket.

The key's owner decides who holds the lock. The client repeats its request until it is granted, and
then renews its lease. It counts the lease from before it sent the last confirmed request, so the
lease always ends here first.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import secrets
import socket
import time
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ._errors import LockedError, LockLostError, NoResponseError, ProblemError, QuorateError
from ._http import Response
from ._requests import Timeout, duration, seconds

if TYPE_CHECKING:
    from ._async import AsyncBucket

LEASE_DEFAULT_S = 15.0
LEASE_MIN_S = 1.0
LEASE_MAX_S = 86_400.0
# The holder uses this part of its lease. The rest is a margin for clock drift and late timers.
USABLE = 0.9
# The holder renews its lease when this part of it remains, which is after a quarter.
RENEW_BELOW = USABLE - 0.25
# A node ends a long poll after this time, or after a third of the lease.
WAIT_MAX_S = 5.0
# The problems for a bucket or key that cannot store a lock.
NOT_A_LOCK = ("conflict", "invalid-argument")
# How often the holder reads its clocks. Timers do not count the time of a system suspend.
CLOCK_INTERVAL_S = 0.1
# The mean backoff after a failed request.
BACKOFF_S = 0.1
# How long a release is retried.
RELEASE_TIMEOUT_S = 5.0
# How long an interrupted acquisition waits for its release, in case the process exits next.
ABANDON_WAIT_S = 0.2
# How often it checks whether the release is done.
ABANDON_POLL_INTERVAL_S = 0.005


class Timestamp:
    """A reading of both the monotonic clock and the wall clock.

    The monotonic clock stops during a system suspend, and the wall clock does not. A step of the
    wall clock can only shorten a lease.
    """

    def __init__(self) -> None:
        self._monotonic = time.monotonic()
        self._wall = time.time()

    def elapsed_s(self) -> float:
        return max(time.monotonic() - self._monotonic, time.time() - self._wall)


class Lease:
    """The holder's view of a lease. It has no mutex, which an exception could leave locked."""

    def __init__(self, usable_s: float, sent_at: Timestamp) -> None:
        self._usable_s = usable_s
        # When the last confirmed request was sent.
        self._start = sent_at
        self._has_ended = False

    def remaining_s(self) -> float:
        left_s = self._usable_s - self._start.elapsed_s()
        if left_s <= 0:
            self.end()
        return 0.0 if self._has_ended else left_s

    def extend(self, sent_at: Timestamp) -> None:
        """Does nothing if the lease has ended."""
        if self.remaining_s():
            self._start = sent_at

    def end(self) -> None:
        self._has_ended = True


class LockAcquisition:
    """Sends the acquire, renew and release requests for one acquisition."""

    def __init__(self, bucket: AsyncBucket, key: str, lease_s: float, name: str | None) -> None:
        self._bucket = bucket
        self._key = key
        self._lease_s = lease_s
        self._transport = bucket._client._sender.transport
        # Short enough that a renewal gets another attempt if a node hangs.
        self._request_timeout_s = min(max(lease_s / 4, 1.0), 5.0)
        self._id = secrets.token_hex(16)
        self._name = f"{socket.gethostname():.64} (pid {os.getpid()})" if name is None else name
        # Whether a node has confirmed a release that ran in the background.
        self._is_released = False

    async def acquire(self, timeout_s: float) -> tuple[int, Lease]:
        """Returns the fencing token and the lease. After an exception, call `abandon`."""
        deadline = time.monotonic() + timeout_s
        while True:
            left_s = max(deadline - time.monotonic(), 0.001) if timeout_s else 0.0
            try:
                return await self._try_acquire(min(left_s, self._lease_s / 3, WAIT_MAX_S))
            except QuorateError as error:
                if not error.is_retryable or time.monotonic() >= deadline:
                    raise
                if not isinstance(error, LockedError):
                    await self._back_off()

    async def _try_acquire(self, wait_s: float) -> tuple[int, Lease]:
        params = {"name": self._name, "lease": duration(self._lease_s), "wait": duration(wait_s)}
        sent_at = Timestamp()
        try:
            response = await self._send("POST", wait_s, **params)
        except ProblemError as error:
            if error.kind == "locked":
                raise LockedError(self._key, error.document["holder"]) from None
            if error.kind in (*NOT_A_LOCK, "malformed"):
                raise ValueError(error.document["detail"]) from error
            raise
        # After a late response, too little of the lease remains for the first renewal.
        if sent_at.elapsed_s() >= self._lease_s / 2:
            raise NoResponseError(
                "lock granted too late: half of the lease has elapsed", is_outcome_unknown=True
            )
        return int(response.headers["quorate-fencing-token"]), Lease(
            USABLE * self._lease_s, sent_at
        )

    async def keep_renewing(self, lease: Lease) -> None:
        """Returns when the lease has ended."""
        while await self.wait(lease, RENEW_BELOW * self._lease_s):
            try:
                sent_at = Timestamp()
                if await self._send_as_holder("PUT"):
                    lease.extend(sent_at)
                else:
                    lease.end()
            except QuorateError:
                await self._back_off()

    async def wait(self, lease: Lease, rest_s: float) -> float:
        """Waits until at most `rest_s` of the lease remains. Returns what remains."""
        while (remaining_s := lease.remaining_s()) > rest_s:
            await self._transport.sleep(min(remaining_s - rest_s, CLOCK_INTERVAL_S))
        return remaining_s

    async def release(self) -> None:
        deadline = time.monotonic() + RELEASE_TIMEOUT_S
        may_have_released = False
        while True:
            try:
                if await self._send_as_holder("DELETE") or may_have_released:
                    return
                raise LockLostError(f"lock '{self._key}' was lost before it was released")
            except QuorateError as error:
                may_have_released |= error.is_outcome_unknown
                if not error.is_retryable or time.monotonic() >= deadline:
                    raise
            await self._back_off()

    async def abandon(self, may_be_in_flight: bool) -> None:
        """Leaves the queue, or releases the lock. If this fails, others wait for one lease.

        After an interruption, it returns soon even if the node hangs, because the caller's own
        timeout may have expired.
        """
        self.release_in_background(may_be_in_flight)
        wait_s = ABANDON_WAIT_S if may_be_in_flight else self._request_timeout_s
        deadline = time.monotonic() + wait_s
        while not self._is_released and time.monotonic() < deadline:
            await self._transport.sleep(ABANDON_POLL_INTERVAL_S)

    def release_in_background(self, may_be_in_flight: bool) -> None:
        """Retries the release with exponential backoff.

        A request to acquire that is in flight may arrive after any release, even one that has found
        an earlier queue entry. So the release is then repeated regardless of its result.
        """

        async def release() -> None:
            backoff_s = BACKOFF_S
            while True:
                with suppress(Exception):
                    await self._send_as_holder("DELETE")
                    self._is_released = True
                is_final = self._is_released and not may_be_in_flight
                if is_final or backoff_s >= RELEASE_TIMEOUT_S:
                    return
                await self._transport.sleep(backoff_s)
                backoff_s *= 2

        # No thread or task can start while the interpreter or the event loop shuts down.
        with suppress(RuntimeError):
            self._transport.spawn(release())

    async def _send_as_holder(self, method: str) -> bool:
        """Sends a renewal or a release. Returns whether this client still held the lock."""
        try:
            await self._send(method)
        except ProblemError as error:
            if error.kind in (*NOT_A_LOCK, "bucket-not-found", "lock-not-held"):
                return False
            raise
        return True

    async def _send(self, method: str, wait_s: float = 0.0, **params: str) -> Response:
        options = {"id": self._id, "timeout": self._request_timeout_s, **params}
        return await self._bucket._send(method, "locks", self._key, options, wait_s=wait_s)

    async def _back_off(self) -> None:
        """Sleeps with jitter, to avoid synchronized retries."""
        await self._transport.sleep(BACKOFF_S * random.uniform(0.5, 1.5))


class HeldLock(NamedTuple):
    """The state of a lock between its acquisition and its release."""

    claim: LockAcquisition
    token: int
    lease: Lease
    renewal: asyncio.Task[None] | None


class AsyncLock:
    """A lock whose lease is renewed in the background. Get it from `AsyncBucket.lock`.

    `async with` acquires and releases it, and raises `LockLostError` if the lease has ended in
    between. A paused process cannot react in time, so an outside resource must check the
    `fencing_token`. The lock is not reentrant.
    """

    def __init__(
        self,
        bucket: AsyncBucket,
        key: str,
        lease: Timeout,
        timeout: Timeout | None,
        name: str | None,
    ) -> None:
        self._bucket = bucket
        self._key = key
        self._name = name
        self._lease_s = seconds(lease)
        if not LEASE_MIN_S <= self._lease_s <= LEASE_MAX_S:
            raise ValueError("lease must be between 1 second and 1 day")
        self._timeout_s = math.inf if timeout is None else seconds(timeout) if timeout else 0.0
        self._holding: HeldLock | None = None

    async def acquire(self) -> None:
        """Waits for the lock. Waiters get it in arrival order.

        After the timeout, this raises `LockedError`, or the error of the last attempt if that has
        failed. Any exception leaves the queue. Raises `ValueError` if the name is
        invalid, the bucket is not linearizable, or the key has another kind of value. Raises
        `BucketNotFoundError` if the bucket does not exist.
        """
        if self._holding:
            raise RuntimeError(f"lock '{self._key}' is already held; locks are not reentrant")
        claim = LockAcquisition(self._bucket, self._key, self._lease_s, self._name)
        lease: Lease | None = None
        try:
            token, lease = await claim.acquire(self._timeout_s)
            # Renewal stops if the lock is garbage-collected.
            self._end_lease = weakref.finalize(self, lease.end)
            renewal = self._bucket._client._sender.transport.spawn(claim.keep_renewing(lease))
            self._holding = HeldLock(claim, token, lease, renewal)
        except BaseException as error:
            if lease:
                lease.end()
            self._holding = None
            # The `ValueError` for a wrong bucket, key or name is caused by a rejection.
            cause = error.__cause__ if isinstance(error, ValueError) else error
            is_rejected = isinstance(cause, QuorateError) and not cause.is_outcome_unknown
            # A single attempt does not join the queue.
            may_have_entry = self._timeout_s > 0 or not is_rejected
            can_await = not isinstance(error, GeneratorExit)
            if may_have_entry and can_await:
                await claim.abandon(may_be_in_flight=not is_rejected)
            raise

    @property
    def fencing_token(self) -> int:
        """A token that increases strictly with each acquisition."""
        return self._acquired().token

    def is_held(self) -> bool:
        """Whether the lease is still valid. A lost lease is never regained."""
        holding = self._holding
        return holding is not None and holding.lease.remaining_s() > 0

    async def lost(self) -> None:
        """Waits until the lock is released or its lease is lost, even if a renewal hangs.

        The lease is lost if no renewal was confirmed for nine tenths of it, or if the key was
        deleted or overwritten.
        """
        if holding := self._holding:
            await holding.claim.wait(holding.lease, 0)

    async def release(self) -> None:
        """Releases the lock. Has no effect on a later holder.

        Raises `LockLostError` if this client no longer holds the lock. After any other error, other
        clients wait for at most one lease.
        """
        holding = self._acquired()
        try:
            self._end_lease()
            self._holding = None
            if holding.renewal:
                holding.renewal.cancel()
                await asyncio.wait([holding.renewal])
            await holding.claim.release()
        except QuorateError:
            raise
        except BaseException:
            holding.lease.end()
            self._holding = None
            holding.claim.release_in_background(may_be_in_flight=False)
            raise

    def _acquired(self) -> HeldLock:
        if self._holding is None:
            raise RuntimeError(f"lock '{self._key}' is not held")
        return self._holding

    async def __aenter__(self) -> AsyncLock:
        await self.acquire()
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        if self._holding is None:
            return
        is_lost = not self.is_held()
        try:
            await self.release()
        except QuorateError as error:
            # Any other error only delays others, so it must not look like a failure of the work.
            is_lost |= isinstance(error, LockLostError)
        if is_lost and kind is None:
            raise LockLostError(f"lock '{self._key}' was lost: its lease expired")
