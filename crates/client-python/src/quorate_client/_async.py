"""What both clients do, as coroutines that wait only for a `Transport`.

`_sync` makes the blocking client of them, with a transport that blocks.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import copy
import functools
import os
import random
import secrets
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import httpx

from . import _values
from ._errors import (
    BatchError,
    ConditionError,
    ContentionError,
    NoResponseError,
    QuorateError,
    lacks_primary,
    problem,
)
from ._lock import LEASE_DEFAULT_S, AsyncLock
from ._pool import REQUESTS_MAX, Pool, http_options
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
    new_op_id,
    path,
)
from ._sending import Sender, resolve_urls
from ._session import Session
from ._values import CrdtValue, Entry, IncrementResult, PutResult, UpdateResult
from ._watch import AsyncWatch

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

T = TypeVar("T")
HandleT = TypeVar("HandleT", bound="AsyncCrdtHandle")

# How many keys a listing returns with one request, and how many operations a batch may have.
PAGE_KEYS = 1_000
BATCH_MAX = 1_000

# The upper bound of the random pause before the second attempt of an update. It doubles with each
# further attempt, up to a maximum that lets a few dozen clients update one key.
UPDATE_BACKOFF_INITIAL_S = 0.005
UPDATE_BACKOFF_MAX_S = 0.1


class AsyncTransport:
    """Waits in the event loop."""

    def __init__(self, options: Mapping[str, Any], urls: Sequence[str]) -> None:
        self._new_http = functools.partial(httpx.AsyncClient, **http_options(options, urls))
        self._new_http()  # This raises an error at once if an option is wrong.
        self._pools: dict[asyncio.AbstractEventLoop, Pool] = {}

    def pool(self) -> Pool:
        loop = asyncio.get_running_loop()
        pool = self._pools.get(loop)
        if pool is None or pool.process != os.getpid():
            pool = Pool(self._new_http, asyncio.Semaphore(REQUESTS_MAX))
            # Connections cannot be used any more when their event loop is closed.
            open_loops = {loop: old for loop, old in self._pools.items() if not loop.is_closed()}
            self._pools = {**open_loops, loop: pool}
        return pool

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.create_task(work)


class BaseClient:
    """The methods of a client, for any transport."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._session: Session | None = None

    def bucket(self, name: str) -> AsyncBucket:
        """A bucket. This sends no request. A bucket that was never created has the defaults."""
        return AsyncBucket(self, name)

    def in_session(self, session: Session) -> Self:
        """The same client, which makes its requests on keys in this session.

        Its batches, listings and watches raise `ValueError`, because they have no sessions.
        """
        client = copy.copy(self)
        client._session = session
        return client

    def _reject_session(self, requests: str, hint: str) -> None:
        if self._session:
            raise ValueError(f"{requests} do not support sessions: {hint}")

    async def buckets(self) -> list[dict[str, Any]]:
        """The properties of all buckets that were created or written to, sorted by name."""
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
        """Carries out up to 1,000 operations on different keys, and returns a result for each.

        The result of a get has the values, and that of a put only the context. Each operation
        succeeds or fails alone. If operations fail, this raises `BatchError` with the results of
        the others. A client in a session raises `ValueError`. `timeout` is for the whole batch. An
        operation that has not begun by then fails with the kind `not-begun`.

        With `atomic`, the operations succeed or fail together. They must be writes to one group.
        Its keys may be in several buckets with `group_by`. If they fail, this raises the error that
        a single write raises, such as `ConditionError`.
        """
        check_options(options, WriteOptions, atomic=atomic)
        self._reject_session("batches", "send one request for each key")
        ops = [_encode_operation(operation) for operation in operations]
        reads_only = all(op["op"] == "get" for op in ops)
        body = {"ops": ops, "atomic": atomic}
        request = Request("POST", path("batch"), options, json=body, reads_only=reads_only)
        documents = (await self._sender.send(request)).json()["results"]
        results, errors = [], {}
        for index, (op, document) in enumerate(zip(ops, documents)):
            results.append(_values.decode_entry(op["key"], document))
            if "error" in document:
                error = problem(document["error"], is_write=op["op"] != "get")
                if error.kind != "absent":
                    errors[index] = error
        if errors:
            writes = [index for index, op in enumerate(ops) if op["op"] != "get"]
            unchanged = {index for index, error in errors.items() if not error.may_have_happened}
            raise BatchError(results, errors, may_have_happened=not unchanged.issuperset(writes))
        return results

    async def close(self) -> None:
        """Closes the connections. A later request opens new ones."""
        await self._sender.transport.pool().close()


class AsyncClient(BaseClient):
    """A client for `asyncio`. Its methods are those of `Client`."""

    def __init__(
        self,
        *urls: str,
        token: str | None = None,
        timeout: Timeout | None = None,
        **http: Any,
    ) -> None:
        """See `Client`."""
        nodes = resolve_urls(urls)
        super().__init__(Sender(AsyncTransport(http, nodes), nodes, token, timeout))

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncBucket:
    """A bucket. Get it from `AsyncClient.bucket`."""

    def __init__(self, client: BaseClient, name: str) -> None:
        self._client = client
        self.name = name

    async def get(self, key: str, **options: Unpack[GetOptions]) -> Entry:
        """The values of a key, with their context."""
        check_options(options, GetOptions)
        response = await self._send("GET", "keys", key, options)
        return _values.parse_get(key, response)

    async def get_json(
        self,
        key: str,
        *,
        resolve: Callable[[list[Any]], Any] | None = None,
        **options: Unpack[GetOptions],
    ) -> Any:
        """The value of a key, read as JSON. `None` if the key is absent.

        If the key has several values, this returns `resolve(values)`, and without `resolve`, it
        raises `SiblingsError`. Raises `ValueError` if a value is not JSON.
        """
        return (await self.get(key, **options)).json(resolve=resolve)

    async def get_all(
        self, keys: Iterable[str], **options: Unpack[ReadOptions]
    ) -> dict[str, Entry]:
        """Reads any number of keys, with values of any kind. The result leaves out absent keys.

        It sends batches, which do not support sessions. Raises `BatchError` if some keys cannot be
        read.
        """
        check_options(options, ReadOptions)
        if isinstance(keys, str):
            raise TypeError(f"'{keys}' is one key: give a list of keys, or use get")
        waiting, entry = list(dict.fromkeys(keys)), {}
        while waiting:
            some, waiting = waiting[:BATCH_MAX], waiting[BATCH_MAX:]
            gets: list[BatchOperation] = [
                {"op": "get", "bucket": self.name, "key": key} for key in some
            ]
            entry.update({one.key: one for one in await self._client.batch(gets, **options) if one})
        return entry

    async def put(self, key: str, value: str | bytes, **options: Unpack[PutOptions]) -> PutResult:
        """Stores text or bytes.

        With the `context` of an earlier get, it replaces exactly what that get returned. Without
        one, it replaces the values that the key has, and only puts at the same time leave siblings.
        With `context="none"`, it replaces nothing. Returns a context that covers only this write.
        In a linearizable bucket, the result also has a `fencing_token`. Raises `ConditionError` if
        a condition in the options does not hold.
        """
        check_options(options, PutOptions)
        return await self._put(key, _values.encode(value), options)

    async def put_json(self, key: str, value: Any, **options: Unpack[PutOptions]) -> PutResult:
        """Like `put`, for anything that JSON can express."""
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
        """Replaces the values of a key by `merge(values)`, as JSON, and returns the result.

        `values` is empty if the key is absent, and has several items if the key has siblings.
        `merge` must keep the content of each, and return the new value. If another write comes
        first, `merge` is called again with the new values. Raises `ContentionError` if that happens
        until the timeout, and `TypeError` if `merge` returns `None`. To store nothing, raise an
        exception in `merge`, for example if a session has ended.

        Each retry takes a reservation at the key's write owner, in the home region of the bucket.
        Other updates of the key then wait briefly, so that a far region does not starve.

        `ttl` is that of the result. The default is that of the bucket, not that of the old values.
        With `ttl_if_new` instead, the result expires when the old value would have.

        If no primary of the key is in reach, `merge` gets only the values that fallbacks have,
        usually none. Its result becomes a sibling. The update fails instead in a bucket of kind
        `lww`, if `pr` is set, or if `merge` gets no value and raises an exception.
        """
        check_options(options, WriteOptions)
        deadline = self._client._sender.deadline(options)
        given = {**options, "ttl": ttl, "ttl_if_new": ttl_if_new}
        try:
            return await self._update(key, merge, given, deadline)
        except QuorateError as error:
            if not lacks_primary(error) or options.get("pr") is not None:
                raise
            properties = await self._manage("GET", params={"timeout": _remaining_s(deadline)})
            if (properties["kind"], properties["pr"]) != ("register", 0):
                raise
            no_primary = error

        def merge_hints(values: list[Any]) -> T:
            try:
                return merge(values)
            except Exception as error:
                if values:
                    raise
                # The program must not take an unknown value for an absent one.
                raise no_primary from error

        return await self._update(key, merge_hints, {**given, "pr": 0}, deadline)

    async def _update(
        self, key: str, merge: Callable[[list[Any]], T], options: dict[str, Any], deadline: float
    ) -> T:
        """Reads and writes until no other write comes first."""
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
            # HTTP has no condition for siblings. If another write comes first, it becomes a sibling
            # of the merged value, and the next update merges the two.
            if not entry:
                changes["if_absent"] = True
            elif len(entry.siblings) == 1:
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
                    raise ContentionError(f"other writes of '{key}' always came first") from error
            await self._client._sender.transport.sleep(backoff)
            backoff_max = min(2 * backoff_max, UPDATE_BACKOFF_MAX_S)
            reads["reservation"] = secrets.randbits(31)

    async def delete(self, key: str, **options: Unpack[ConditionalOptions]) -> int | None:
        """Deletes the values that the context covers, or without one, all that a read returns.

        Returns the fencing token if the bucket is linearizable.
        """
        check_options(options, ConditionalOptions)
        params: dict[str, Any] = {**options}
        headers = _preconditions(params)
        response = await self._send("DELETE", "keys", key, params, headers=headers)
        return _values.fencing_token(response)

    async def expire(
        self, key: str, ttl: Ttl, *, only_later: bool = False, **options: Unpack[WriteOptions]
    ) -> bool:
        """Sets how long a value of any kind lives from now on. The value itself stays as it is.

        With `only_later`, this changes nothing if the value already expires later, or never.
        Returns whether the key has a value.
        """
        check_options(options, WriteOptions, only_later=only_later)
        params = {**options, "ttl": ttl, "only_later": only_later}
        response = await self._send("PUT", "ttl", key, params)
        return response.is_success

    async def persist(self, key: str, **options: Unpack[WriteOptions]) -> bool:
        """Keeps a value of any kind until it is deleted. Returns whether the key has a value."""
        return await self.expire(key, "none", **options)

    async def keys(
        self,
        prefix: str = "",
        *,
        after: str = "",
        limit: int | None = None,
        **options: Unpack[ReadOptions],
    ) -> AsyncIterator[str]:
        """The keys that begin with `prefix`, sorted by their bytes.

        It returns only keys after the key `after`, and at most `limit` of them.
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
        """The keys that begin with `prefix`, and what they hold.

        - `start` and `end` limit it to keys from `start` on that are less than `end`.
        - `reverse` begins with the greatest key.
        - `after` continues after this key, in the order of the range.

        In a bucket with `group_by`, the range of one group is read from one place. To delete what
        was read, send a batch of deletes with the contexts of these entries.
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
        """The keys or items of all pages."""
        self._client._reject_session("listings", "list without the session")
        left = sys.maxsize if limit is None else limit
        if left < 0:
            raise ValueError(f"limit is a number of keys, not {left}")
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
        """Follows a key of any kind. The watch returns what the key holds now, and then changes.

        A `Entry` is false if the key is absent. The watch may skip states in between. It always
        ends with what a read in its region returns. Once it has returned something, failures of
        nodes only delay it. It raises `ProblemError` if the client may not read the bucket.
        """
        self._client._reject_session("watches", "watch without the session")
        request = Request("GET", path("buckets", self.name, "keys", key))
        nothing = _values.absent(key)
        return AsyncWatch(self._client._sender, request, lambda keys: keys.get(key, nothing))

    def watch_prefix(self, prefix: str = "") -> AsyncWatch[dict[str, Entry]]:
        """Like `watch`, for up to 10,000 keys that begin with `prefix`.

        The first dictionary has all keys that have a value. Each later one has keys that changed.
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
        """Reads a counter, set or map with its context. `None` if the key is absent."""
        check_options(options, GetOptions)
        return _values.parse_crdt(await self._send("GET", "crdt", key, options))

    def counter(self, key: str) -> AsyncCounter:
        """A counter, in a bucket of kind `counter`."""
        return AsyncCounter(self, key)

    def set(self, key: str) -> AsyncSet:
        """A set of texts, in a bucket of kind `set`."""
        return AsyncSet(self, key)

    def map(self, key: str) -> AsyncMap:
        """A map, in a bucket of kind `map`."""
        return AsyncMap(self, key)

    async def properties(self) -> dict[str, Any]:
        """The properties of the bucket. If it was never created, these are the defaults."""
        return await self._manage("GET")

    async def ensure(self, **properties: Unpack[BucketProperties]) -> AsyncBucket:
        """Creates the bucket, or changes it, unless it has these properties. Returns the bucket.

        This needs the role `buckets` only if something has to be changed.
        """
        check_options(properties, BucketProperties)
        wanted: dict[str, Any] = {**properties}
        if "ttl" in wanted:
            wanted["ttl"] = duration(wanted["ttl"])
        if "group_by" in wanted:
            wanted["group_by"] = wanted["group_by"] or "none"
        if "regions" in wanted:
            wanted["regions"] = sorted(wanted["regions"])
        now = await self.properties()
        has_all = all(
            duration_ms(now.get(name, "none")) == duration_ms(value)
            for name, value in wanted.items()
        )
        if not (now["created"] and has_all):
            await self._manage("PUT", json=wanted)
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
    ) -> httpx.Response:
        session = self._client._session
        tokens = session.key(self.name, key) if session else None
        route = path("buckets", self.name, kind, key)
        request = Request(method, route, encode_ttls(options), session=tokens, **parts)
        return await self._client._sender.send(request)


class AsyncCrdtHandle:
    """A value that operations change. It is in a key, or in a field of a map."""

    def __init__(self, bucket: AsyncBucket, key: str, fields: tuple[str, ...] = ()) -> None:
        self._bucket = bucket
        self._key = key
        self._fields = fields
        """The fields that lead to the value, from the outermost map."""

    async def delete(self, **options: Unpack[CrdtUpdateOptions]) -> int | None:
        """Removes the content that a read returns, or with a context, what that covers.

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
        return self._select(await self._bucket.get_crdt(self._key, **options))

    def _select(self, crdt: CrdtValue | UpdateResult | None) -> Any:
        """This value in that of the key."""
        value = crdt and crdt.value
        for field in self._fields:
            value = value and value.get(field)
        return value

    async def _change(self, options: CrdtUpdateOptions, operation: Any) -> UpdateResult:
        for field in reversed(self._fields):
            operation = {"update": {field: operation}}
        check_options(options, CrdtUpdateOptions)
        if options.get("again") and "op_id" not in options:
            raise ValueError("again=True needs the op_id of the first attempt")
        params: dict[str, Any] = {**options}
        document = {**operation, **_pop_options(params, "context", "op_id", "again")}
        if has_increment(document):
            document.setdefault("op_id", new_op_id())
        headers = _preconditions(params)
        response = await self._bucket._send(
            "POST", "crdt", self._key, params, headers=headers, json=document
        )
        return _values.parse_update(response)


class AsyncCounter(AsyncCrdtHandle):
    """A counter. If several clients add to it at the same time, every addition counts."""

    async def get(self, **options: Unpack[GetOptions]) -> int:
        """The number. 0 if nothing was counted."""
        # Numbers of more than 64 bits are texts.
        return int(await self._read(options) or 0)

    async def add(self, by: int, **options: Unpack[IncrementOptions]) -> IncrementResult:
        """Adds to the counter, and returns the new number. A negative number subtracts.

        The number may lack what others have just added. To limit it, use `min` or `max`: if the
        result would be less than `min`, or more than `max`, the call raises `ConditionError` and
        changes nothing. For example, `add(-1, min=0)` reserves an item that is in stock.

        After an unknown outcome, the client resends an addition without `ttl`. It counts once. To
        repeat the call yourself after an error, give it an `op_id`, which is any unique text. Call
        it again with the same `op_id` and `again=True`, within a minute.
        """
        check_options(options, IncrementOptions)
        deadline = self._bucket._client._sender.deadline(options)
        params: Any = {**options, "return_body": True}
        operation = {"increment": by, **_pop_options(params, "min", "max")}
        result = await self._change(params, operation)
        # The answer lacks the number if another client has deleted the counter, or if the node had
        # no memory for it.
        reads = _read_options(options, deadline)
        try:
            value = self._select(result) if result else await self.get(**reads)
        except QuorateError as error:
            text = f"the number was added, but the counter cannot be read: {error}"
            raise NoResponseError(text, may_have_happened=True) from error
        number = IncrementResult(value or 0)
        number.fencing_token = result.fencing_token
        return number

    async def incr(self, **options: Unpack[IncrementOptions]) -> IncrementResult:
        """Adds 1, and returns the new number. `max` is the same as in `add`."""
        return await self.add(1, **options)

    async def decr(self, **options: Unpack[IncrementOptions]) -> IncrementResult:
        """Subtracts 1, and returns the new number. `min` is the same as in `add`."""
        return await self.add(-1, **options)


class AsyncSet(AsyncCrdtHandle):
    """A set of texts. If several clients change it at the same time, all changes take effect."""

    async def get(self, **options: Unpack[GetOptions]) -> set[str]:
        """The elements."""
        return set(await self._read(options) or ())

    async def add(self, *elements: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Adds elements."""
        return await self._change(options, {"add": elements})

    async def remove(self, *elements: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Removes elements. An element that another client adds at the same time stays."""
        return await self._change(options, {"remove": elements})


class AsyncMap(AsyncCrdtHandle):
    """A map. Its fields are counters, sets, maps, registers and flags.

    The name of a field ends with its kind. So `counter("visits")` is the field `visits_counter`.
    """

    async def get(self, **options: Unpack[GetOptions]) -> dict[str, Any]:
        """The fields, such as `{"name_register": "Ada", "visits_counter": 2}`."""
        return await self._read(options) or {}

    async def update(
        self, fields: Mapping[str, Any], **options: Unpack[CrdtUpdateOptions]
    ) -> UpdateResult:
        """Changes several fields at once.

        `fields` has the change of each, such as `{"name_register": "Ada", "visits_counter":
        {"increment": 1}}`.
        """
        return await self._change(options, {"update": fields})

    async def remove(self, *fields: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Removes fields, such as `visits_counter`."""
        return await self._change(options, {"remove": fields})

    def counter(self, name: str) -> AsyncCounter:
        """A field with a counter."""
        return self._field(AsyncCounter, name, "counter")

    def set(self, name: str) -> AsyncSet:
        """A field with a set."""
        return self._field(AsyncSet, name, "set")

    def map(self, name: str) -> AsyncMap:
        """A field with a map."""
        return self._field(AsyncMap, name, "map")

    def register(self, name: str) -> AsyncRegister:
        """A field with a text."""
        return self._field(AsyncRegister, name, "register")

    def flag(self, name: str) -> AsyncFlag:
        """A field that is set or not."""
        return self._field(AsyncFlag, name, "flag")

    def _field(self, handle: type[HandleT], name: str, kind: str) -> HandleT:
        return handle(self._bucket, self._key, (*self._fields, f"{name}_{kind}"))


class AsyncRegister(AsyncCrdtHandle):
    """A text in a map. If several clients set it at the same time, the last one wins."""

    async def get(self, **options: Unpack[GetOptions]) -> str | None:
        """The text, if the map has this field."""
        text: str | None = await self._read(options)
        return text

    async def set(self, text: str, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Sets the text."""
        return await self._change(options, text)


class AsyncFlag(AsyncCrdtHandle):
    """A flag in a map. If one client sets it while another one clears it, it stays set."""

    async def get(self, **options: Unpack[GetOptions]) -> bool:
        """Whether the flag is set."""
        return bool(await self._read(options))

    async def set(self, is_set: bool, **options: Unpack[CrdtUpdateOptions]) -> UpdateResult:
        """Sets the flag, or clears it."""
        return await self._change(options, is_set)


def _apply_merge(entry: Entry, merge: Callable[[list[Any]], T]) -> T:
    """Calls the function of an update."""
    merged = merge([_values.decode_json(entry.key, value) for value in entry.siblings])
    if merged is None:
        raise TypeError(
            f"'{entry.key}' was not changed, because the function returned None: it must return "
            "the new value"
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
    """Takes these options out of the parameters, and returns those that have a value."""
    given = {name: params.pop(name, None) for name in names}
    return {name: value for name, value in given.items() if value is not None}


def _preconditions(params: dict[str, Any]) -> dict[str, str]:
    """Takes the context and the conditions out of the parameters, and returns their headers."""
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
    """The operation as the nodes read it."""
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
