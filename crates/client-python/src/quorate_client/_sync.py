"""The blocking client. It runs the coroutines of the asynchronous one."""

from __future__ import annotations

import copy
import functools
import os
import threading
import time
import types
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, TypeVar, cast

from ._async import (
    AsyncBucket,
    AsyncCounter,
    AsyncCrdtHandle,
    AsyncFlag,
    AsyncMap,
    AsyncRegister,
    AsyncSet,
    BaseClient,
)
from ._lock import LEASE_DEFAULT_S, AsyncLock
from ._pool import REQUESTS_MAX, Pool
from ._queue import BlockingWakeup, RequestQueue
from ._requests import BucketProperties, Timeout
from ._routes import Verify
from ._sending import Sender, resolve_cluster
from ._session import Session
from ._streams import BlockingStream
from ._values import Entry
from ._watch import AsyncWatch

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec, Unpack

    P = ParamSpec("P")

T = TypeVar("T")


class BlockingTransport:
    """Blocks the calling thread, so coroutines complete without suspending."""

    def __init__(self) -> None:
        self._pool = self._new_pool()

    def _new_pool(self) -> Pool:
        return Pool(BlockingStream.connect, RequestQueue(REQUESTS_MAX, BlockingWakeup))

    def pool(self) -> Pool:
        if self._pool.process != os.getpid():
            self._pool = self._new_pool()
        return self._pool

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        threading.Thread(target=run, args=[work], name="quorate-client", daemon=True).start()


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine over `BlockingTransport`."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("coroutine suspended on the blocking transport")


def _renamed(method: T) -> T:
    """Copies a method under the blocking class's name, which argument errors show."""
    old: Any = method
    new = types.FunctionType(old.__code__, old.__globals__, old.__name__, old.__defaults__)
    functools.update_wrapper(new, old)
    new.__kwdefaults__ = old.__kwdefaults__
    new.__qualname__ = old.__qualname__.removeprefix("Async").removeprefix("Base")
    return cast(T, new)


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """Wraps an async method of `self._inner` as a blocking one."""
    method = _renamed(method)

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return run(method(self._inner, *args, **kwargs))

    functools.update_wrapper(call, method)
    return call


def blocking_iterator(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Like `blocking`, for a method that returns an iterator."""
    method = _renamed(method)

    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items = method(self._inner, *args, **kwargs)

        async def advance() -> T:
            return await items.__anext__()

        while True:
            try:
                item = run(advance())
            except StopAsyncIteration:
                return
            yield item

    functools.update_wrapper(call, method)
    return call


class Client:
    """The blocking client. It is thread-safe.

    `with Client(...)` closes the connections at the end.
    """

    def __init__(
        self,
        *urls: str,
        token: str | None = None,
        timeout: Timeout | None = None,
        verify: Verify = True,
    ) -> None:
        """Creates a client that uses a random one of `urls`, and fails over to the others.

        Without URLs, it uses the `client.toml` in `QUORATE_CONFIG`, or the current user's `quorate
        dev` cluster. Only then does `token` default to the one in `client/token.header` beside that
        file.

        `timeout` is the default request timeout including retries, in seconds or as a `timedelta`
        (default: 5 seconds). `token` is a bearer token. For a private CA, `verify` takes an
        `ssl.SSLContext`, or the path of the CA's certificate. `False` accepts any certificate.
        """
        nodes, token = resolve_cluster(urls, token)
        self._inner = BaseClient(Sender(BlockingTransport(), nodes, token, timeout, verify))

    def bucket(self, name: str) -> Bucket:
        """Returns a bucket handle without sending a request."""
        return Bucket(self._inner.bucket(name))

    def in_session(self, session: Session) -> Client:
        """Returns a client whose single-key requests use this session.

        Batches, listings, watches and locks do not support sessions, and raise `ValueError`.
        """
        client = copy.copy(self)
        client._inner = self._inner.in_session(session)
        return client

    buckets = blocking(BaseClient.buckets)
    batch = blocking(BaseClient.batch)
    close = blocking(BaseClient.close)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Bucket:
    """A bucket handle, returned by `Client.bucket`."""

    def __init__(self, inner: AsyncBucket) -> None:
        self._inner = inner
        self.name = inner.name

    get = blocking(AsyncBucket.get)
    get_json = blocking(AsyncBucket.get_json)
    get_all = blocking(AsyncBucket.get_all)
    put = blocking(AsyncBucket.put)
    put_json = blocking(AsyncBucket.put_json)
    update_json = blocking(AsyncBucket.update_json)
    delete = blocking(AsyncBucket.delete)
    expire = blocking(AsyncBucket.expire)
    persist = blocking(AsyncBucket.persist)
    ttl = blocking(AsyncBucket.ttl)
    count = blocking(AsyncBucket.count)
    delete_prefix = blocking(AsyncBucket.delete_prefix)
    keys = blocking_iterator(AsyncBucket.keys)
    range = blocking_iterator(AsyncBucket.range)
    get_crdt = blocking(AsyncBucket.get_crdt)
    properties = blocking(AsyncBucket.properties)
    drop = blocking(AsyncBucket.drop)

    def ensure(
        self, *, skip_unreachable_regions: bool = False, **properties: Unpack[BucketProperties]
    ) -> Bucket:
        """Creates or updates the bucket to match these properties, and returns it.

        Requires the `buckets` role only if a change is needed. An update needs all regions. With
        `skip_unreachable_regions`, a bucket of generation 0 is updated without the unreachable
        ones, and a concurrent change there can undo the update.
        """
        run(self._inner.ensure(skip_unreachable_regions=skip_unreachable_regions, **properties))
        return self

    def watch(self, key: str) -> Watch[Entry]:
        """Watches a key of any kind. See `AsyncBucket.watch`."""
        return Watch(self._inner.watch(key))

    def watch_prefix(self, prefix: str = "") -> Watch[dict[str, Entry]]:
        """Watches the keys with `prefix`. See `AsyncBucket.watch_prefix`."""
        return Watch(self._inner.watch_prefix(prefix))

    def lock(
        self,
        key: str,
        *,
        lease: Timeout = LEASE_DEFAULT_S,
        timeout: Timeout | None = None,
        name: str | None = None,
    ) -> Lock:
        """A lock in a linearizable bucket, which `with` acquires. See `AsyncBucket.lock`."""
        return Lock(self._inner.lock(key, lease=lease, timeout=timeout, name=name))

    def counter(self, key: str) -> Counter:
        """A counter, in a bucket of kind `counter`."""
        return Counter(self._inner.counter(key))

    def set(self, key: str) -> Set:
        """A set of strings, in a bucket of kind `set`."""
        return Set(self._inner.set(key))

    def map(self, key: str) -> Map:
        """A map, in a bucket of kind `map`."""
        return Map(self._inner.map(key))


class Watch(Iterator[T]):
    """An iterator over changes. It holds a dedicated connection until closed."""

    def __init__(self, inner: AsyncWatch[T]) -> None:
        self._inner = inner

    def __next__(self) -> T:
        try:
            return run(self._inner.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    close = blocking(AsyncWatch.close)

    def __enter__(self) -> Watch[T]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lock:
    """A lock whose lease is renewed by a background thread. See `AsyncLock`."""

    def __init__(self, inner: AsyncLock) -> None:
        self._inner = inner

    acquire = blocking(AsyncLock.acquire)
    release = blocking(AsyncLock.release)
    lost = blocking(AsyncLock.lost)

    @property
    def fencing_token(self) -> int:
        """A token that increases strictly with each acquisition."""
        return self._inner.fencing_token

    def is_held(self) -> bool:
        """Whether the lease is still valid. A lost lease is never regained."""
        return self._inner.is_held()

    def __enter__(self) -> Lock:
        self.acquire()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        run(self._inner.__aexit__(kind))


class CrdtHandle:
    """A handle to a CRDT: a whole key or a map field."""

    def __init__(self, inner: AsyncCrdtHandle) -> None:
        self._inner = inner

    delete = blocking(AsyncCrdtHandle.delete)


class Counter(CrdtHandle):
    """A counter CRDT. Concurrent increments are all counted."""

    get = blocking(AsyncCounter.get)
    add = blocking(AsyncCounter.add)
    incr = blocking(AsyncCounter.incr)
    decr = blocking(AsyncCounter.decr)


class Set(CrdtHandle):
    """An add-wins set of strings."""

    get = blocking(AsyncSet.get)
    add = blocking(AsyncSet.add)
    remove = blocking(AsyncSet.remove)


class Map(CrdtHandle):
    """A map CRDT whose fields are counters, sets, maps, registers and flags.

    Stored field names have a type suffix: `counter("visits")` is the field `visits_counter`. `get`,
    `update` and `remove` use the stored names.
    """

    _inner: AsyncMap

    get = blocking(AsyncMap.get)
    update = blocking(AsyncMap.update)
    remove = blocking(AsyncMap.remove)

    def counter(self, name: str) -> Counter:
        """Returns a handle to a counter field."""
        return Counter(self._inner.counter(name))

    def set(self, name: str) -> Set:
        """Returns a handle to a set field."""
        return Set(self._inner.set(name))

    def map(self, name: str) -> Map:
        """Returns a handle to a nested map."""
        return Map(self._inner.map(name))

    def register(self, name: str) -> Register:
        """Returns a handle to a register field."""
        return Register(self._inner.register(name))

    def flag(self, name: str) -> Flag:
        """Returns a handle to a flag field."""
        return Flag(self._inner.flag(name))


class Register(CrdtHandle):
    """A last-writer-wins string in a map."""

    get = blocking(AsyncRegister.get)
    set = blocking(AsyncRegister.set)


class Flag(CrdtHandle):
    """An enable-wins boolean in a map."""

    get = blocking(AsyncFlag.get)
    set = blocking(AsyncFlag.set)
