"""Watches over server-sent events, with failover between nodes."""

from __future__ import annotations

import json
import random
import time
from collections.abc import AsyncIterator, Callable
from typing import Generic, TypeVar

from ._connection import Connection
from ._errors import NoResponseError, QuorateError, problem
from ._http import TransportError
from ._requests import Request
from ._sending import BACKOFF_INITIAL_S, BACKOFF_MAX_S, Sender
from ._values import Entry, absent, decode_entry

T = TypeVar("T")
Changes = dict[str, Entry]


class AsyncWatch(Generic[T]):
    """An iterator over changes. It holds a dedicated connection until closed.

    It is cancellation-safe: the next call reconnects, and no change is lost. Only an exception from
    a signal handler can lose one, while a call is already returning it.
    """

    def __init__(self, sender: Sender, request: Request, select: Callable[[Changes], T]) -> None:
        self._sender, self._request, self._select = sender, request, select
        # The existing keys, as last reported to the caller.
        self._entries: Changes = {}
        # At most one result that the caller has not got yet, with its changes. It is a list because
        # `pop` removes and returns it in one step.
        self._pending: list[tuple[T, Changes]] = []
        self._last_id = ""
        self._failures = 0
        self._has_started = self._is_closed = False
        self._connection: Connection | None = None
        self._updates: AsyncIterator[tuple[Changes, str]] | None = None

    def __aiter__(self) -> AsyncWatch[T]:
        return self

    async def __anext__(self) -> T:
        deadline, backoff_max = self._sender.deadline({}), BACKOFF_INITIAL_S
        while not self._is_closed:
            try:
                if not self._pending:
                    changes = await self._next_changes()
                    self._pending.append((self._select(changes), changes))
                _, changes = self._pending[0]
                self._record(changes)
                return self._pending.pop()[0]
            except BaseException as error:
                self._updates = None
                self._disconnect()
                if self._is_closed and isinstance(error, Exception):
                    break
                # A wrong URL must not look like a key that never changes.
                is_late = not self._has_started and time.monotonic() > deadline
                if isinstance(error, (TransportError, StopAsyncIteration)):
                    if is_late:
                        raise NoResponseError(f"failed to start watch: {error!r}", False) from error
                elif is_late or not (isinstance(error, QuorateError) and error.is_retryable):
                    raise
            self._failures += 1
            await self._sender.transport.sleep(random.uniform(0, backoff_max))
            backoff_max = min(2 * backoff_max, BACKOFF_MAX_S)
        raise StopAsyncIteration

    async def _next_changes(self) -> Changes:
        # Each event that a forked process read from this connection would be lost to its parent.
        if self._connection and self._connection.is_inherited():
            self._updates = None
            self._disconnect()
        updates = self._updates
        if updates is None:
            connection = self._connection = await self._sender.connect_for_stream(self._failures)
            if self._is_closed:
                raise StopAsyncIteration
            await self._sender.open_stream(connection, self._request, self._last_id)
            updates = self._updates = _updates(
                connection, {key: absent(key) for key in self._entries}
            )
        while not self._is_closed:
            keys, last_id = await updates.__anext__()
            changes = {
                key: now for key, now in keys.items() if now != self._entries.get(key, absent(key))
            }
            self._last_id = last_id or self._last_id
            if changes or not self._has_started:
                return changes
        raise StopAsyncIteration

    def _record(self, changes: Changes) -> None:
        """Records changes as reported. It is idempotent, so an interrupted call can be repeated."""
        for key, now in changes.items():
            if now:
                self._entries[key] = now
            else:
                self._entries.pop(key, None)
        self._has_started = True

    def _disconnect(self) -> None:
        if connection := self._connection:
            connection.abort()

    async def close(self) -> None:
        """Closes the watch, and stops any iteration in another thread or task."""
        self._is_closed = True
        self._disconnect()

    async def __aenter__(self) -> AsyncWatch[T]:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


async def _updates(connection: Connection, keys: Changes) -> AsyncIterator[tuple[Changes, str]]:
    """Yields `keys` with the initial snapshot, and then each change, with the event ID."""
    is_ready, rest = False, bytearray()
    # `str.splitlines` would also split at characters that a value may contain, such as U+2028.
    while chunk := await connection.read_some():
        rest += chunk
        *events, rest = rest.split(b"\n\n") if b"\n" in chunk else [rest]
        for event in events:
            fields = dict(line.partition(": ")[::2] for line in event.decode().split("\n"))
            name = fields.get("event")
            if name == "problem":
                raise problem(json.loads(fields["data"]), is_write=False)
            if name in ("value", "absent"):
                item = json.loads(fields["data"])
                key = item["key"]
                keys[key] = decode_entry(key, item) if name == "value" else absent(key)
            is_ready = is_ready or name == "ready"
            if is_ready:
                yield keys, fields.get("id", "")
                keys = {}
