"""The limit on a client's concurrent requests.

A semaphore would lose a slot whenever an exception interrupts its release. `gevent.Timeout` can do
that wherever a greenlet blocks, and a signal handler between any two instructions. So this queue
has no counter and no mutex. A request has a slot for as long as its coroutine runs, which the
interpreter tracks, and each change of the queue is one atomic list operation.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import CoroutineType
from typing import Any, Protocol, TypeVar, cast

T = TypeVar("T")

# How often a blocked thread checks the queue, in case an exception has interrupted its wakeup.
CHECK_INTERVAL_S = 1.0


class Wakeup(Protocol):
    """The methods of `asyncio.Event` that the queue uses. `wait` may return early."""

    def set(self) -> None: ...

    async def wait(self) -> object: ...


class BlockingWakeup:
    """Wakes one thread. Unlike `threading.Event`, it has no mutex that could stay locked."""

    def __init__(self) -> None:
        self._unset = threading.Lock()
        self._unset.acquire()

    def set(self) -> None:
        if self._unset.locked():
            # Another thread may release it first.
            with suppress(RuntimeError):
                self._unset.release()

    async def wait(self) -> None:
        self._unset.acquire(timeout=CHECK_INTERVAL_S)


class Ticket:
    """A request's place in the queue."""

    request: CoroutineType[Any, Any, Any]
    wakeup: Wakeup | None = None
    """Set while the request waits for a slot."""

    def has_ended(self) -> bool:
        return not self.request.cr_running and self.request.cr_frame is None


class RequestQueue:
    """Runs up to `limit` requests at once, in arrival order."""

    def __init__(self, limit: int, new_wakeup: Callable[[], Wakeup]) -> None:
        self._limit = limit
        self._new_wakeup = new_wakeup
        self._tickets: list[Ticket] = []
        """In arrival order. The first `limit` tickets may run."""

    async def run(self, send: Callable[[], Awaitable[T]]) -> T:
        """Waits for a slot, and returns the result of `send`."""
        ticket = Ticket()
        request = self._wait_and_send(ticket, send)
        ticket.request = cast("CoroutineType[Any, Any, T]", request)
        try:
            return await request
        finally:
            # If an exception prevents this, the next request to wait or end does it.
            self._advance()

    async def _wait_and_send(self, ticket: Ticket, send: Callable[[], Awaitable[T]]) -> T:
        self._tickets.append(ticket)
        if len(self._tickets) > self._limit:
            wakeup = ticket.wakeup = self._new_wakeup()
            while ticket not in self._advance():
                await wakeup.wait()
            ticket.wakeup = None
        return await send()

    def _advance(self) -> list[Ticket]:
        """Frees the slots of ended requests. Wakes the requests that may run, and returns them."""
        while True:
            admitted = self._tickets[: self._limit]
            ended = [ticket for ticket in admitted if ticket.has_ended()]
            if not ended:
                break
            for ticket in ended:
                # Another thread may remove it first.
                with suppress(ValueError):
                    self._tickets.remove(ticket)
        for ticket in admitted:
            if wakeup := ticket.wakeup:
                wakeup.set()
        return admitted
