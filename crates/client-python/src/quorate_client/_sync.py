"""The blocking client. It runs the coroutines of the asynchronous one."""

from __future__ import annotations

import copy
import functools
import os
import socket
import threading
import time
import types
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, TypeVar, cast

import httpx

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
from ._pool import REQUESTS_MAX, BlockingSemaphore, Pool, http_options
from ._requests import BucketProperties, Timeout
from ._sending import Sender, resolve_urls
from ._session import Session
from ._values import Entry
from ._watch import AsyncWatch

if TYPE_CHECKING:
    from typing_extensions import Concatenate, ParamSpec, Unpack

    P = ParamSpec("P")

T = TypeVar("T")


class BlockingBody(httpx.AsyncByteStream):
    """The body of a blocking answer, as `AsyncWatch` reads it."""

    def __init__(self, response: httpx.Response) -> None:
        self._chunks = cast(httpx.SyncByteStream, response.stream)
        self._extensions = response.extensions

    async def __aiter__(self) -> AsyncIterator[bytes]:
        for chunk in self._chunks:
            yield chunk

    async def aclose(self) -> None:
        # Closing a socket does not wake another thread that reads from it, but a shutdown does.
        with suppress(KeyError, OSError):
            self._extensions["network_stream"].get_extra_info("socket").shutdown(socket.SHUT_RDWR)


class BlockingHttp:
    """A blocking `httpx` client, as `Pool` and `Sender` use it."""

    def __init__(self, **options: Any) -> None:
        self._http = httpx.Client(**options)
        self.build_request = self._http.build_request

    async def request(self, method: str, url: str, **parts: Any) -> httpx.Response:
        return self._http.request(method, url, **parts)

    async def send(self, request: httpx.Request, stream: bool) -> httpx.Response:
        response = self._http.send(request, stream=stream)
        response.stream = BlockingBody(response)
        return response

    async def aclose(self) -> None:
        self._http.close()


class BlockingTransport:
    """Blocks the thread. So a coroutine over this transport runs to its end without a pause."""

    def __init__(self, options: Mapping[str, Any], urls: Sequence[str]) -> None:
        self._new_http = functools.partial(BlockingHttp, **http_options(options, urls))
        self._new_http()  # This raises an error at once if an option is wrong.
        self._pool = self._new_pool()

    def _new_pool(self) -> Pool:
        return Pool(self._new_http, BlockingSemaphore(REQUESTS_MAX))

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
    raise AssertionError("a coroutine of the blocking client has paused")


def _renamed(method: T) -> T:
    """A copy of the method with the name of the blocking class, for errors about arguments."""
    old: Any = method
    new = types.FunctionType(old.__code__, old.__globals__, old.__name__, old.__defaults__)
    functools.update_wrapper(new, old)
    new.__kwdefaults__ = old.__kwdefaults__
    new.__qualname__ = old.__qualname__.removeprefix("Async").removeprefix("Base")
    return cast(T, new)


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """The blocking form of a method. Its object has the asynchronous one as `_inner`."""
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
    """A client of a cluster. Threads can share it.

    `with Client(...)` closes the connections at the end.
    """

    def __init__(
        self,
        *urls: str,
        token: str | None = None,
        timeout: Timeout | None = None,
        **http: Any,
    ) -> None:
        """`urls` are those of some nodes. If one fails, the client uses the next.

        Without URLs, it uses those in the `client.toml` that `QUORATE_CONFIG` names, or the
        cluster that the same user runs with `quorate dev`.

        - `timeout` is how long a request may take, with its retries: a number of seconds, or a
          `timedelta`. Default: 5 seconds.
        - `verify` is an `ssl.SSLContext` for your own certificate authority.
        """
        nodes = resolve_urls(urls)
        self._inner = BaseClient(Sender(BlockingTransport(http, nodes), nodes, token, timeout))

    def bucket(self, name: str) -> Bucket:
        """A bucket. This sends no request. A bucket that was never created has the defaults."""
        return Bucket(self._inner.bucket(name))

    def in_session(self, session: Session) -> Client:
        """The same client, which makes its requests on keys in this session.

        Its batches, listings and watches raise `ValueError`, because they have no sessions.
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
    """A bucket. Get it from `Client.bucket`."""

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
    keys = blocking_iterator(AsyncBucket.keys)
    range = blocking_iterator(AsyncBucket.range)
    get_crdt = blocking(AsyncBucket.get_crdt)
    properties = blocking(AsyncBucket.properties)
    drop = blocking(AsyncBucket.drop)

    def ensure(self, **properties: Unpack[BucketProperties]) -> Bucket:
        """Creates the bucket, or changes it, unless it has these properties. Returns the bucket."""
        run(self._inner.ensure(**properties))
        return self

    def watch(self, key: str) -> Watch[Entry]:
        """Follows a key of any kind. See `AsyncBucket.watch`."""
        return Watch(self._inner.watch(key))

    def watch_prefix(self, prefix: str = "") -> Watch[dict[str, Entry]]:
        """Follows the keys that begin with `prefix`. See `AsyncBucket.watch_prefix`."""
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
        """A set of texts, in a bucket of kind `set`."""
        return Set(self._inner.set(key))

    def map(self, key: str) -> Map:
        """A map, in a bucket of kind `map`."""
        return Map(self._inner.map(key))


class Watch(Iterator[T]):
    """An iterator that waits for changes. It has a connection of its own until it is closed."""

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
    """A lock whose lease a thread renews. See `AsyncLock`."""

    def __init__(self, inner: AsyncLock) -> None:
        self._inner = inner

    acquire = blocking(AsyncLock.acquire)
    release = blocking(AsyncLock.release)
    lost = blocking(AsyncLock.lost)

    @property
    def fencing_token(self) -> int:
        """Greater than the token of each earlier holder, and less than that of each later one."""
        return self._inner.fencing_token

    def is_held(self) -> bool:
        """Whether the lease still lasts. A lost lease never comes back."""
        return self._inner.is_held()

    def __enter__(self) -> Lock:
        self.acquire()
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        run(self._inner.__aexit__(kind))


class CrdtHandle:
    """A value that operations change."""

    def __init__(self, inner: AsyncCrdtHandle) -> None:
        self._inner = inner

    delete = blocking(AsyncCrdtHandle.delete)


class Counter(CrdtHandle):
    """A counter. If several clients add to it at the same time, every addition counts."""

    get = blocking(AsyncCounter.get)
    add = blocking(AsyncCounter.add)
    incr = blocking(AsyncCounter.incr)
    decr = blocking(AsyncCounter.decr)


class Set(CrdtHandle):
    """A set of texts. If several clients change it at the same time, all changes take effect."""

    get = blocking(AsyncSet.get)
    add = blocking(AsyncSet.add)
    remove = blocking(AsyncSet.remove)


class Map(CrdtHandle):
    """A map. Its fields are counters, sets, maps, registers and flags.

    The name of a field ends with its kind. So `counter("visits")` is the field `visits_counter`.
    """

    _inner: AsyncMap

    get = blocking(AsyncMap.get)
    update = blocking(AsyncMap.update)
    remove = blocking(AsyncMap.remove)

    def counter(self, name: str) -> Counter:
        """A field with a counter."""
        return Counter(self._inner.counter(name))

    def set(self, name: str) -> Set:
        """A field with a set."""
        return Set(self._inner.set(name))

    def map(self, name: str) -> Map:
        """A field with a map."""
        return Map(self._inner.map(name))

    def register(self, name: str) -> Register:
        """A field with a text."""
        return Register(self._inner.register(name))

    def flag(self, name: str) -> Flag:
        """A field that is set or not."""
        return Flag(self._inner.flag(name))


class Register(CrdtHandle):
    """A text in a map. If several clients set it at the same time, the last one wins."""

    get = blocking(AsyncRegister.get)
    set = blocking(AsyncRegister.set)


class Flag(CrdtHandle):
    """A flag in a map. If one client sets it while another one clears it, it stays set."""

    get = blocking(AsyncFlag.get)
    set = blocking(AsyncFlag.set)
