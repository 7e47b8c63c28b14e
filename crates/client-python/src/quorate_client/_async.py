"""The implementation of both clients, as coroutines that only await a `Transport`.

`_sync` derives the blocking client from them with a blocking transport.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import copy
import math
import os
import random
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from . import _values
from ._errors import (
    BatchError,
    BucketNotFoundError,
    ConditionError,
    ContentionError,
    NoResponseError,
    QuorateError,
    lacks_majority,
    problem,
)
from ._http import Response
from ._lock import LEASE_DEFAULT_S, AsyncLock
from ._pool import REQUESTS_MAX, Pool
from ._queue import RequestQueue
from ._requests import (
    BatchOperation,
    BucketProperties,
    ConditionalOptions,
    CrdtUpdateOptions,
    GetOptions,
    IncrementOptions,
    PutOptions,
    ReadOptions,
    Request,
    Timeout,
    Ttl,
    WriteOptions,
    check_options,
    duration,
    duration_ms,
    encode_ttls,
    has_increment,
    path,
)
from ._routes import Verify
from ._sending import Sender, resolve_cluster
from ._session import Session
from ._streams import AsyncioStream
from ._values import CrdtValue, Entry, IncrementResult, PutResult, UpdateResult
from ._watch import AsyncWatch

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

T = TypeVar("T")
HandleT = TypeVar("HandleT", bound="AsyncCrdtHandle")

# The page size of listings, and the maximum batch size.
PAGE_KEYS = 1_000
BATCH_MAX = 1_000

# The keys that one request counts or deletes, so that it ends within the default timeout.
COUNT_KEYS = 10_000
DELETE_KEYS = 500

# How often a get in a session reads a value that changes before its metadata has been read.
METADATA_ATTEMPTS_MAX = 10

# Exponential backoff with full jitter. The cap lets a few dozen clients update one key.
UPDATE_BACKOFF_INITIAL_S = 0.005
UPDATE_BACKOFF_MAX_S = 0.1


class AsyncTransport:
    """The transport for `asyncio`."""

    def __init__(self) -> None:
        self._pools: dict[asyncio.AbstractEventLoop, Pool] = {}
        # An event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

    def pool(self) -> Pool:
        loop = asyncio.get_running_loop()
        pool = self._pools.get(loop)
        if pool is None or pool.process != os.getpid():
            pool = Pool(AsyncioStream.connect, RequestQueue(REQUESTS_MAX, asyncio.Event))
            # Connections cannot be used any more when their event loop is closed.
            open_loops = {loop: old for loop, old in self._pools.items() if not loop.is_closed()}
            self._pools = {**open_loops, loop: pool}
        return pool

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task


class BaseClient:
    """The transport-independent client methods."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._session: Session | None = None

    def bucket(self, name: str) -> AsyncBucket:
        """Returns a bucket handle without sending a request."""
        return AsyncBucket(self, name)

    def in_session(self, session: Session) -> Self:
        """Returns a client whose single-key requests use this session.

        Batches, listings, watches and locks do not support sessions, and raise `ValueError`.
        """
        client = copy.copy(self)
        client._session = session
        return client

    def _reject_session(self, requests: str, hint: str) -> None:
        if self._session:
            raise ValueError(f"{requests} do not support sessions; {hint}")

    async def buckets(self) -> list[dict[str, Any]]:
        """Returns the properties of all buckets, sorted by name."""
        response = await self._sender.send(Request("GET", path("buckets"), takes_timeout=False))
        buckets: list[dict[str, Any]] = response.json()["buckets"]
        return buckets

    async def batch(
        self,
        operations: Iterable[BatchOperation],
        *,
        atomic: bool = False,
        **options: Unpack[WriteOptions],
    ) -> list[Entry]:
        """Executes up to 1,000 operations on distinct keys, and returns one result per operation.

        A get returns the values, and a put only the context. Operations succeed or fail
        independently: if any fail, `BatchError` holds the errors and the remaining results.
        `timeout` covers the whole batch, and operations that have not started by then fail with
        kind `batch-deadline-exceeded`. Sessions are not supported.

        With `atomic`, all operations succeed or fail together. They must be writes to one group,
        which may span several buckets with `group_by`. A failure raises the same error as a single
        write, such as `ConditionError`.
        """
        check_options(options, WriteOptions, atomic=atomic)
        self._reject_session("batches", "send one request per key")
        ops = [_encode_operation(operation) for operation in operations]
        reads_only = all(op["op"] == "get" for op in ops)
        body = {"ops": ops, "atomic": atomic}
        request = Request("POST", path("batch"), options, json=body, reads_only=reads_only)
        documents = (await self._sender.send(request)).json()["results"]
        results, errors = [], {}
        for index, (op, document) in enumerate(zip(ops, documents)):
            is_written = op["op"] in ("put", "change") and "error" not in document
            results.append(_values.decode_entry(op["key"], document, is_written))
            if "error" in document:
                error = problem(document["error"], is_write=op["op"] != "get")
                if error.kind != "key-not-found":
                    errors[index] = error
        if errors:
            writes = [index for index, op in enumerate(ops) if op["op"] != "get"]
            unchanged = {index for index, error in errors.items() if not error.is_outcome_unknown}
            raise BatchError(results, errors, is_outcome_unknown=not unchanged.issuperset(writes))
        return results

    async def close(self) -> None:
        """Closes the connections. A later request opens new ones."""
        self._sender.transport.pool().close()


class AsyncClient(BaseClient):
    """The `asyncio` client. It has the same methods as `Client`."""

    def __init__(
        self,
        *urls: str,
        token: str | None = None,
        timeout: Timeout | None = None,
        verify: Verify = True,
    ) -> None:
        """See `Client`."""
        nodes, token = resolve_cluster(urls, token)
        super().__init__(Sender(AsyncTransport(), nodes, token, timeout, verify))

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncBucket:
    """A bucket handle, returned by `AsyncClient.bucket`."""

    def __init__(self, client: BaseClient, name: str) -> None:
        self._client = client
        self.name = name

    async def get(self, key: str, **options: Unpack[GetOptions]) -> Entry:
        """Reads the siblings and the causal context of a key.

        Metadata that no HTTP header can hold takes another request, with its own `timeout`.
        """
        check_options(options, GetOptions)
        for attempt in range(METADATA_ATTEMPTS_MAX):
            if attempt:
                backoff_max = min(UPDATE_BACKOFF_INITIAL_S * 2**attempt, UPDATE_BACKOFF_MAX_S)
                await self._client._sender.transport.sleep(random.uniform(0, backoff_max))
            response = await self._send("GET", "keys", key, options)
            entry = _values.parse_get(key, response)
            if "quorate-missing-meta" not in response.headers:
                return entry
            complete = await self._get_with_all_metadata(key, options)
            if not self._client._session:
                return complete
            # The session's guarantees hold only for the value that the first request has read.
            same = [value for value in complete.siblings if value.dot == entry.siblings[0].dot]
            if same:
                return Entry(key, same, entry.context)
        raise ContentionError(f"get failed: '{key}' kept changing while its metadata was read")

    async def _get_with_all_metadata(self, key: str, options: GetOptions) -> Entry:
        """Reads a key in a batch, whose JSON can hold any metadata. Ignores the session."""
        sender = self._client._sender
        get: BatchOperation = {"op": "get", "bucket": self.name, "key": key}
        reads = _read_options(options, sender.deadline(options))
        try:
            [entry] = await BaseClient(sender).batch([get], **reads)
        except BatchError as error:
            raise error.errors[0] from None
        return entry if entry else _values.absent(key)

    async def get_json(
        self,
        key: str,
        *,
        resolve: Callable[[list[Any]], Any] | None = None,
        **options: Unpack[GetOptions],
    ) -> Any:
        """Reads a key and decodes it as JSON. Returns `None` if the key does not exist.

        For conflicting siblings, returns `resolve(values)`, or raises `SiblingsError` without
        `resolve`. Raises `ValueError` for invalid JSON.
        """
        return (await self.get(key, **options)).json(resolve=resolve)

    async def get_all(
        self, keys: Iterable[str], **options: Unpack[ReadOptions]
    ) -> dict[str, Entry]:
        """Reads any number of keys from a bucket of any kind. Missing keys are omitted.

        Keys are read in batches of 1,000, and `timeout` applies per batch. Sessions are not
        supported. Raises `BatchError` if any read fails.
        """
        check_options(options, ReadOptions)
        if isinstance(keys, str):
            raise TypeError(f"keys must be a list, not the string '{keys}'; use get for one key")
        waiting, entry = list(dict.fromkeys(keys)), {}
        while waiting:
            some, waiting = waiting[:BATCH_MAX], waiting[BATCH_MAX:]
            gets: list[BatchOperation] = [
                {"op": "get", "bucket": self.name, "key": key} for key in some
            ]
            entry.update({one.key: one for one in await self._client.batch(gets, **options) if one})
        return entry

    async def put(self, key: str, value: str | bytes, **options: Unpack[PutOptions]) -> PutResult:
        """Stores a string or bytes, and returns a context that covers only this write.

        With the `context` of an earlier get, it replaces exactly the values that get returned.
        Without a context, it replaces the current values, and only concurrent puts create siblings.
        With `context="none"`, it replaces nothing. In a linearizable bucket, the result has a
        `fencing_token`. Raises `ConditionError` if a condition fails.
        """
        check_options(options, PutOptions)
        return await self._put(key, _values.encode(value), options)

    async def put_json(self, key: str, value: Any, **options: Unpack[PutOptions]) -> PutResult:
        """Like `put`, for any JSON-serializable value."""
        check_options(options, PutOptions)
        return await self._put(key, _values.encode_json(value), options)

    async def _put(
        self, key: str, value: tuple[bytes, str], options: PutOptions, **parts: Any
    ) -> PutResult:
        data, content_type = value
        params: dict[str, Any] = {**options}
        headers = {
            "Content-Type": params.pop("content_type", content_type),
            **_values.encode_meta(params.pop("meta", {})),
            **_preconditions(params),
        }
        response = await self._send(
            "PUT", "keys", key, params, headers=headers, content=data, **parts
        )
        return _values.parse_put(response)

    async def update_json(
        self,
        key: str,
        merge: Callable[[list[Any]], T],
        *,
        ttl: Ttl | None = None,
        ttl_if_new: Ttl | None = None,
        **options: Unpack[WriteOptions],
    ) -> T:
        """Read-modify-write: stores `merge(values)` as JSON, and returns it.

        `values` holds the decoded siblings, and is empty if the key does not exist. `merge` must
        reconcile all of them, and is called again after a conflicting write. To abort the update,
        raise an exception in `merge`. Raises `ContentionError` if conflicts persist until the
        timeout, and `TypeError` if `merge` returns `None`.

        Each retry takes a reservation at the key's write owner in the bucket's home region. Other
        updates then wait briefly, so that remote regions do not starve.

        `ttl` defaults to the bucket's TTL, not the previous value's. Use `ttl_if_new` to preserve
        an existing expiry time.

        Without a majority of the primaries in the home region, the result is stored without a
        condition, and can become a sibling. If no primary is reachable, `merge` receives only the
        values stored on fallbacks (usually none). The update fails instead if the bucket is `lww`,
        with `pr` or `sloppy=False`, or if `merge` raises an exception for an empty list.
        """
        check_options(options, WriteOptions)
        deadline = self._client._sender.deadline(options)
        given = {**options, "ttl": ttl, "ttl_if_new": ttl_if_new}
        try:
            return await self._update(key, merge, given, deadline)
        except QuorateError as error:
            is_strict = options.get("pr") is not None or options.get("sloppy") is False
            if not lacks_majority(error) or is_strict:
                raise
            # A bucket that this write creates is multi-value, and has no `pr`.
            with contextlib.suppress(BucketNotFoundError):
                properties = await self._manage("GET", params={"timeout": _remaining_s(deadline)})
                if (properties["kind"], properties["pr"]) != ("multi-value", 0):
                    raise
            unavailable = error

        def merge_reachable(values: list[Any]) -> T:
            try:
                return merge(values)
            except Exception as error:
                if values:
                    raise
                # The caller must not mistake an unavailable value for a missing one.
                raise unavailable from error

        weaker = {**given, "pr": 0}
        return await self._update(key, merge_reachable, weaker, deadline, has_majority=False)

    async def _update(
        self,
        key: str,
        merge: Callable[[list[Any]], T],
        options: dict[str, Any],
        deadline: float,
        *,
        has_majority: bool = True,
    ) -> T:
        """Retries the read-modify-write until it succeeds without a conflict."""
        waits = options.get("pr") is not None
        reads = _read_options(options, deadline)
        backoff_max = UPDATE_BACKOFF_INITIAL_S
        while True:
            reads["timeout"] = _remaining_s(deadline)
            response = await self._send("GET", "keys", key, reads, waits_for_primary=waits)
            entry = _values.parse_get(key, response)
            try:
                merged = _apply_merge(entry, merge)
            except Exception:
                if "reservation" in reads:
                    # This put always fails, and ends the reservation before its timeout.
                    release: Any = {**reads, "if_match": "none", "timeout": _remaining_s(deadline)}
                    with contextlib.suppress(QuorateError):
                        await self._put(key, _values.encode(b""), release, waits_for_primary=False)
                raise
            changes: Any = {**reads, **options, "context": entry.context}
            # HTTP has no condition for siblings, and a minority checks none. If another write comes
            # first, it becomes a sibling of the merged value, and the next update merges the two.
            if has_majority and not entry:
                changes["if_absent"] = True
            elif has_majority and len(entry.siblings) == 1:
                changes["if_match"] = entry.siblings[0].dot
            else:
                # A put without a condition does not read, and takes no quorums for it.
                changes |= {"r": None, "pr": None}
            changes["timeout"] = _remaining_s(deadline)
            try:
                await self._put(key, _values.encode_json(merged), changes, waits_for_primary=waits)
                return merged
            except ConditionError as error:
                backoff = random.uniform(0, backoff_max)
                if time.monotonic() + backoff >= deadline:
                    raise ContentionError(
                        f"update timed out: too much contention on '{key}'; "
                        "the write was not applied"
                    ) from error
            await self._client._sender.transport.sleep(backoff)
            backoff_max = min(2 * backoff_max, UPDATE_BACKOFF_MAX_S)
            reads["reservation"] = secrets.randbits(31)

    async def delete(self, key: str, **options: Unpack[ConditionalOptions]) -> int | None:
        """Deletes the values covered by `context`, or by default those that a read returns.

        Returns the fencing token if the bucket is linearizable.
        """
        check_options(options, ConditionalOptions)
        params: dict[str, Any] = {**options}
        headers = _preconditions(params)
        response = await self._send("DELETE", "keys", key, params, headers=headers)
        return _values.fencing_token(response)

    async def expire(
        self, key: str, ttl: Ttl, *, extend_only: bool = False, **options: Unpack[WriteOptions]
    ) -> bool:
        """Sets the TTL of a key without changing its value. Returns whether the key exists.

        With `extend_only`, the TTL is only ever extended.
        """
        check_options(options, WriteOptions, extend_only=extend_only)
        params = {**options, "ttl": ttl, "extend_only": extend_only}
        response = await self._send("PUT", "ttl", key, params)
        return response.is_success

    async def persist(self, key: str, **options: Unpack[WriteOptions]) -> bool:
        """Removes the TTL of a key. Returns whether the key exists."""
        return await self.expire(key, "none", **options)

    async def ttl(self, key: str, **options: Unpack[ReadOptions]) -> float | None:
        """Returns the seconds that a key has left, in a bucket of any kind.

        Returns `math.inf` if the key does not expire, and `None` if it does not exist.
        """
        check_options(options, ReadOptions)
        self._client._reject_session("TTL reads", "read the TTL without the session")
        response = await self._send("GET", "ttl", key, options)
        if not response.is_success:
            return None
        ttl_ms: int | None = response.json()["ttl_ms"]
        return math.inf if ttl_ms is None else ttl_ms / 1000

    async def count(self, prefix: str = "", **options: Unpack[ReadOptions]) -> int:
        """Counts the keys with `prefix`, by reading them. `timeout` applies per 10,000 keys."""
        check_options(options, ReadOptions)
        params = {**options, "prefix": prefix or None, "limit": COUNT_KEYS}
        return await self._sum_counts("GET", "count", params)

    async def delete_prefix(self, prefix: str, **options: Unpack[WriteOptions]) -> int:
        """Deletes all keys with `prefix`, which must not be empty, and returns their number.

        This is not atomic, and a key that is written meanwhile may survive. After an error, call it
        again to delete the other keys. `timeout` applies per 500 keys.
        """
        check_options(options, WriteOptions)
        if not prefix:
            raise ValueError("the prefix is empty; drop the bucket to delete all its keys")
        params = {**options, "prefix": prefix, "confirm": self.name, "limit": DELETE_KEYS}
        return await self._sum_counts("POST", "delete-prefix", params)

    async def _sum_counts(self, method: str, route: str, params: dict[str, Any]) -> int:
        """Repeats a request that returns a count and a cursor, until the keys end."""
        self._client._reject_session("listings", "use a client without the session")
        total = 0
        while True:
            request = Request(method, path("buckets", self.name, route), params)
            page = (await self._client._sender.send(request)).json()
            total += int(page["count"])
            if page["next"] is None:
                return total
            params = {**params, "after": page["next"]}

    async def keys(
        self,
        prefix: str = "",
        *,
        after: str = "",
        limit: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncIterator[str]:
        """Iterates over the keys with `prefix` in byte order, with automatic pagination.

        Starts after the key `after`, and returns at most `limit` keys. `timeout` applies per page.
        """
        check_options(options, ReadOptions)
        params = {**options, "prefix": prefix or None, "after": after or None}
        async for key in self._list("keys", params, limit):
            yield key

    async def range(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        after: str = "",
        reverse: bool = False,
        limit: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncIterator[Entry]:
        """Iterates over the entries with `prefix`, with automatic pagination.

        `start` is inclusive and `end` is exclusive. `reverse` selects descending order, and `after`
        resumes after a key in iteration order. `timeout` applies per page. Use
        `entry.json(resolve=merge)` for keys that may have siblings.

        With `group_by`, a range within one group reads a single partition. To delete a range, send
        a batch of deletes with the contexts of its entries.
        """
        check_options(options, ReadOptions, reverse=reverse)
        params = {**options, "prefix": prefix or None, "after": after or None}
        params |= {"start": start, "end": end}
        params |= {"values": "true", "reverse": "true" if reverse else None}
        async for item in self._list("items", params, limit):
            yield _values.decode_entry(item["key"], item)

    async def _list(
        self, member: str, params: dict[str, Any], limit: int | None
    ) -> AsyncIterator[Any]:
        """Yields the keys or items of all pages."""
        self._client._reject_session("listings", "list without the session")
        left = sys.maxsize if limit is None else limit
        if left < 0:
            raise ValueError(f"limit must be non-negative, got {left}")
        while left > 0:
            params["limit"] = min(left, PAGE_KEYS)
            request = Request("GET", path("buckets", self.name, "keys"), params)
            page = (await self._client._sender.send(request)).json()
            for item in page[member]:
                yield item
            left -= len(page[member])
            if page["next"] is None:
                return
            params["after"] = page["next"]

    def watch(self, key: str) -> AsyncWatch[Entry]:
        """Watches a key of any kind. Yields its current state, and then its changes.

        An `Entry` is falsy if the key does not exist. Intermediate states may be skipped, but the
        watch converges to what a read in its region returns. After the first result, node failures
        only delay it. Raises `ProblemError` without read permission.
        """
        self._client._reject_session("watches", "watch without the session")
        request = Request("GET", path("buckets", self.name, "keys", key))
        nothing = _values.absent(key)
        return AsyncWatch(self._client._sender, request, lambda keys: keys.get(key, nothing))

    def watch_prefix(self, prefix: str = "") -> AsyncWatch[dict[str, Entry]]:
        """Like `watch`, for up to 10,000 keys with `prefix`.

        The first dictionary contains all existing keys, and later ones contain the changed keys.
        """
        self._client._reject_session("watches", "watch without the session")
        request = Request("GET", path("buckets", self.name, "keys"), {"prefix": prefix})
        return AsyncWatch(self._client._sender, request, dict)

    def lock(
        self,
        key: str,
        *,
        lease: Timeout = LEASE_DEFAULT_S,
        timeout: Timeout | None = None,
        name: str | None = None,
    ) -> AsyncLock:
        """A lock in a linearizable bucket. This sends no request: `async with` acquires the lock.

        - `lease` is how long others wait if this holder fails: from 1 second to 1 day.
        - `timeout` is how long to wait for the lock. 0 means one attempt, and `None` no limit.
        - `name` is what others see in `LockedError`. The default is the host and the process id.
        """
        self._client._reject_session("locks", "lock without the session")
        return AsyncLock(self, key, lease, timeout, name)

    async def get_crdt(self, key: str, **options: Unpack[GetOptions]) -> CrdtValue | None:
        """Reads a counter, set or map with its context. `None` if the key does not exist."""
        check_options(options, GetOptions)
        return _values.parse_crdt(await self._send("GET", "crdt", key, options))

    def counter(self, key: str) -> AsyncCounter:
        """A counter, in a bucket of kind `counter`."""
        return AsyncCounter(self, key)

    def set(self, key: str) -> AsyncSet:
        """A set of strings, in a bucket of kind `set`."""
        return AsyncSet(self, key)

    def map(self, key: str) -> AsyncMap:
        """A map, in a bucket of kind `map`."""
        return AsyncMap(self, key)

    async def properties(self) -> dict[str, Any]:
        """Returns the bucket properties, or raises `BucketNotFoundError`."""
        return await self._manage("GET")

    async def ensure(
        self, *, skip_unreachable_regions: bool = False, **properties: Unpack[BucketProperties]
    ) -> AsyncBucket:
        """Creates or updates the bucket to match these properties, and returns it.

        Requires the `buckets` role only if a change is needed. An update needs all regions. With
        `skip_unreachable_regions`, a bucket of generation 0 is updated without the unreachable
        ones, and a concurrent change there can undo the update.
        """
        check_options(
            properties, BucketProperties, skip_unreachable_regions=skip_unreachable_regions
        )
        wanted: dict[str, Any] = {**properties}
        if "ttl" in wanted:
            wanted["ttl"] = duration(wanted["ttl"])
        if "group_by" in wanted:
            wanted["group_by"] = wanted["group_by"] or "none"
        if "regions" in wanted:
            wanted["regions"] = sorted(wanted["regions"])
        try:
            now = await self.properties()
        except BucketNotFoundError:
            now = {"created": False}
        has_all = all(
            duration_ms(now.get(name, "none")) == duration_ms(value)
            for name, value in wanted.items()
        )
        if not (now["created"] and has_all):
            params = {"skip_unreachable_regions": True} if skip_unreachable_regions else {}
            await self._manage("PUT", json=wanted, params=params)
        return self

    async def drop(self) -> None:
        """Deletes the bucket and everything in it."""
        await self._manage("DELETE", params={"confirm": self.name})

    async def _manage(self, method: str, **parts: Any) -> dict[str, Any]:
        request = Request(method, path("buckets", self.name), takes_timeout=False, **parts)
        response = await self._client._sender.send(request)
        properties: dict[str, Any] = response.json() if response.content else {}
        return properties

    async def _send(
        self, method: str, kind: str, key: str, options: Mapping[str, Any], **parts: Any
    ) -> Response:
        session = self._client._session
        tokens = session.key(self.name, key) if session else None
        route = path("buckets", self.name, kind, key)
        request = Request(method, route, encode_ttls(options), session=tokens, **parts)
        return await self._client._sender.send(request)


class AsyncCrdtHandle:
    """A handle to a CRDT: a whole key or a map field."""

    _kind = "map"
    """The bucket kind, unless this is a map field."""

    def __init__(self, bucket: AsyncBucket, key: str, fields: tuple[str, ...] = ()) -> None:
        self._bucket = bucket
        self._key = key
        self._fields = fields
        """The fields that lead to the value, from the outermost map."""

    async def delete(self, **options: Unpack[CrdtUpdateOptions]) -> int | None:
        """Removes the state covered by `context`, or by default the state that a read returns.

        Returns the fencing token if the bucket is linearizable.
        """
        if self._fields:
            *outer, field = self._fields
            parent = AsyncMap(self._bucket, self._key, tuple(outer))
            return (await parent.remove(field, **options)).fencing_token
        check_options(options, ConditionalOptions)
        params: dict[str, Any] = {**options}
        headers = _preconditions(params)
        response = await self._bucket._send("DELETE", "crdt", self._key, params, headers=headers)
        return _values.fencing_token(response)

    async def _read(self, options: GetOptions) -> Any:
        """The value, or `None` if it is absent."""
        check_options(options, GetOptions)
        response = await self._bucket._send("GET", "crdt", self._key, options)
        return self._select(_values.parse_crdt(response, "map" if self._fields else self._kind))

    def _select(self, crdt: CrdtValue | UpdateResult | None) -> Any:
        """Extracts this handle's field from the value of the whole key."""
        value = crdt and crdt.value
        for field in self._fields:
            value = value and value.get(field)
        return value

    async def _change(self, options: CrdtUpdateOptions, operation: Any) -> UpdateResult:
        if "context" in options and isinstance(operation, dict) and set(operation) == {"add"}:
            raise ValueError("context has no effect: this update removes nothing; omit it")
        for field in reversed(self._fields):
            operation = {"update": {field: operation}}
        check_options(options, CrdtUpdateOptions)
        if options.get("retry") and "op_id" not in options:
            raise ValueError("retry=True requires the op_id of the first attempt")
        params: dict[str, Any] = {**options}
        document = {**operation, **_pop_options(params, "context", "op_id", "retry")}
        parts = {
            "headers": _preconditions(params),
            "json": document,
            "generates_op_id": has_increment(document) and "op_id" not in document,
        }
        response = await self._bucket._send("POST", "crdt", self._key, params, **parts)
        return _values.parse_update(response)


class AsyncCounter(AsyncCrdtHandle):
    """A counter CRDT. Concurrent increments are all counted."""

    _kind = "counter"

    async def get(self, **options: Unpack[GetOptions]) -> int:
        """Reads the counter. Returns 0 if it does not exist."""
        # Integers wider than 64 bits are encoded as strings.
        return int(await self._read(options) or 0)

    async def add(self, by: int, **options: Unpack[IncrementOptions]) -> IncrementResult:
        """Adds `by`, which may be negative, and returns the new value.

        The result may not include concurrent increments. If it would fall below `min` or exceed
        `max`, the write is not applied and raises `ConditionError`. For example, `add(-1, min=0)`
        reserves an item in stock.

        After an unknown outcome, the client retries increments without a `ttl` or a condition, and
        they count once. To retry a failed call yourself, pass a unique `op_id`, and repeat the call
        with the same `op_id` and `retry=True`: within a day, or a minute if the id is a UUIDv7.
        """
        check_options(options, IncrementOptions)
        deadline = self._bucket._client._sender.deadline(options)
        params: Any = {**options, "return_body": True}
        operation = {"increment": by, **_pop_options(params, "min", "max")}
        result = await self._change(params, operation)
        # The response omits the value after a concurrent delete, or under memory pressure.
        reads = _read_options(options, deadline)
        try:
            value = self._select(result) if result else await self.get(**reads)
        except QuorateError as error:
            text = f"increment applied, but reading the new value failed: {error}"
            raise NoResponseError(text, is_outcome_unknown=True) from error
        number = IncrementResult(value or 0)
        number.fencing_token = result.fencing_token
        return number

    async def incr(self, **options: Unpack[IncrementOptions]) -> IncrementResult:
        """Increments by 1, and returns the new value. See `add`."""
        return await self.add(1, **options)

    async def decr(self, **options: Unpack[IncrementOptions]) -> IncrementResult:
        """Decrements by 1, and returns the new value. See `add`."""
        return await self.add(-1, **options)


class AsyncSet(AsyncCrdtHandle):
    """An add-wins set of strings."""

    _kind = "set"

    async def get(self, **options: Unpack[GetOptions]) -> set[str]:
        """Reads the elements."""
        return set(await self._read(options) or ())

    async def add(self, *elements: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Adds elements."""
        return await self._change(options, {"add": elements})

    async def remove(self, *elements: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Removes elements. A concurrent add wins."""
        return await self._change(options, {"remove": elements})


class AsyncMap(AsyncCrdtHandle):
    """A map CRDT whose fields are counters, sets, maps, registers and flags.

    Stored field names have a type suffix: `counter("visits")` is the field `visits_counter`. `get`,
    `update` and `remove` use the stored names.
    """

    async def get(self, **options: Unpack[GetOptions]) -> dict[str, Any]:
        """Reads all fields, such as `{"name_register": "Ada", "visits_counter": 2}`."""
        return await self._read(options) or {}

    async def update(
        self, fields: Mapping[str, Any], **options: Unpack[CrdtUpdateOptions]
    ) -> UpdateResult:
        """Updates several fields in one write.

        Example: `{"name_register": "Ada", "visits_counter": {"increment": 1}}`.
        """
        return await self._change(options, {"update": fields})

    async def remove(self, *fields: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Removes fields, such as `visits_counter`."""
        return await self._change(options, {"remove": fields})

    def counter(self, name: str) -> AsyncCounter:
        """Returns a handle to a counter field."""
        return self._field(AsyncCounter, name, "counter")

    def set(self, name: str) -> AsyncSet:
        """Returns a handle to a set field."""
        return self._field(AsyncSet, name, "set")

    def map(self, name: str) -> AsyncMap:
        """Returns a handle to a nested map."""
        return self._field(AsyncMap, name, "map")

    def register(self, name: str) -> AsyncRegister:
        """Returns a handle to a register field."""
        return self._field(AsyncRegister, name, "register")

    def flag(self, name: str) -> AsyncFlag:
        """Returns a handle to a flag field."""
        return self._field(AsyncFlag, name, "flag")

    def _field(self, handle: type[HandleT], name: str, kind: str) -> HandleT:
        return handle(self._bucket, self._key, (*self._fields, f"{name}_{kind}"))


class AsyncRegister(AsyncCrdtHandle):
    """A last-writer-wins string in a map."""

    async def get(self, **options: Unpack[GetOptions]) -> str | None:
        """Reads the register. Returns `None` if the field does not exist."""
        text: str | None = await self._read(options)
        return text

    async def set(self, text: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Sets the register."""
        return await self._change(options, text)


class AsyncFlag(AsyncCrdtHandle):
    """An enable-wins boolean in a map."""

    async def get(self, **options: Unpack[GetOptions]) -> bool:
        """Whether the flag is set."""
        return bool(await self._read(options))

    async def set(self, is_set: bool, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Sets the flag, or clears it."""
        return await self._change(options, is_set)


def _apply_merge(entry: Entry, merge: Callable[[list[Any]], T]) -> T:
    """Decodes the siblings, and calls the merge function of `update_json`."""
    merged = merge([_values.decode_json(entry.key, value) for value in entry.siblings])
    if merged is None:
        raise TypeError(
            f"merge function returned None: '{entry.key}' was not updated; "
            "it must return the new value"
        )
    return merged


def _read_options(options: Mapping[str, Any], deadline: float) -> Any:
    """The options for a read that is part of a write."""
    shared = {name: options[name] for name in ReadOptions.__optional_keys__ if name in options}
    return {**shared, "timeout": _remaining_s(deadline)}


def _remaining_s(deadline: float) -> float:
    """The seconds until the deadline. Requests need a positive timeout."""
    return max(deadline - time.monotonic(), 0.001)


def _pop_options(params: dict[str, Any], *names: str) -> dict[str, Any]:
    """Removes these options from `params`, and returns those that are not `None`."""
    given = {name: params.pop(name, None) for name in names}
    return {name: value for name, value in given.items() if value is not None}


def _preconditions(params: dict[str, Any]) -> dict[str, str]:
    """Removes the context and conditions from `params`, and returns them as headers."""
    given = _pop_options(params, "context", "if_absent", "if_present", "if_match")
    headers = {}
    if "context" in given:
        headers["Quorate-Context"] = given["context"]
    if given.get("if_absent"):
        headers["If-None-Match"] = "*"
    if given.get("if_present"):
        headers["If-Match"] = "*"
    if "if_match" in given:
        headers["If-Match"] = f'"{given["if_match"]}"'
    return headers


def _encode_operation(operation: BatchOperation) -> dict[str, Any]:
    """Converts a batch operation to its wire format."""
    check_options(operation, BatchOperation)
    document = encode_ttls(operation)
    if "value" in document or "json" in document:
        is_json = "json" in document
        encode = _values.encode_json if is_json else _values.encode
        data, content_type = encode(document.pop("json" if is_json else "value"))
        document.setdefault("content_type", content_type)
        try:
            document["value"] = data.decode()
        except UnicodeDecodeError:
            document["value_base64"] = base64.b64encode(data).decode()
    if document.pop("if_absent", False):
        document["if_none_match"] = "*"
    if document.pop("if_present", False):
        document["if_match"] = "*"
    return document
