"""A client works after an exception at any point: from gevent, a signal handler or `asyncio`."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from interception import Attempt, hooked
from quorate_client import AsyncClient, Bucket, Client, _pool
from quorate_client._http import Response

# The bound of each wait. Most of it is a margin for busy machines.
WAIT_MAX_S = 30

# An interruption can come between the creation of a coroutine and its start.
pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


class Interruption(BaseException):
    """Like `gevent.Timeout` and `KeyboardInterrupt`, it is not an `Exception`."""


@contextmanager
def interrupted(step: int, *modules: str) -> Iterator[list[str]]:
    """Raises `Interruption` before the `step`-th line that this thread runs in these modules.

    Yields a list that then has the place. It stays empty if the block has fewer steps.
    """
    steps = itertools.count()
    place: list[str] = []

    def trace(frame: Any, event: str, _: object) -> Any:
        if not frame.f_globals["__name__"].startswith(modules):
            return None
        if event == "line" and next(steps) == step:
            place.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
            raise Interruption
        return trace

    sys.settrace(trace)
    try:
        with suppress(Interruption):
            yield place
    finally:
        sys.settrace(None)


def without_deadlock(work: Callable[[int], bool]) -> None:
    """Calls `work` with 0, 1, 2 and so on while it returns true. Fails if a call hangs."""

    def run(step: int, result: Future[bool]) -> None:
        try:
            result.set_result(work(step))
        except BaseException as error:
            result.set_exception(error)

    for step in itertools.count():
        result: Future[bool] = Future()
        threading.Thread(target=run, args=[step, result], daemon=True).start()
        if not result.result(2 * WAIT_MAX_S):
            assert step > 20, "too few steps were traced"
            return


def until(condition: Callable[[], object], what: object) -> None:
    deadline = time.monotonic() + WAIT_MAX_S
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.005)


@pytest.fixture
def locks(url: str) -> Iterator[Bucket]:
    with Client(url, timeout=WAIT_MAX_S) as client:
        yield client.bucket("locks").ensure(consistency="linearizable")


def test_a_get_may_be_interrupted_at_any_line(
    url: str, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With one slot, the loss of a slot blocks all requests.
    monkeypatch.setattr("quorate_client._sync.REQUESTS_MAX", 1)
    bucket = Client(url, timeout=WAIT_MAX_S).bucket("client-test")
    bucket.put(key, "value", w="all")

    def interrupt(step: int) -> bool:
        with interrupted(step, "quorate_client") as place:
            bucket.get(f"{key}/other")
            assert not place, "the interruption did not reach the caller"
        assert bucket.get(key).text() == "value", place
        return bool(place)

    without_deadlock(interrupt)


def test_a_lock_may_be_interrupted_at_any_line(locks: Bucket, key: str) -> None:
    def interrupt(step: int) -> bool:
        name = f"{key}/{step}"
        lock = locks.lock(name, lease=3_600)
        with interrupted(step, "quorate_client._lock", "quorate_client._sync") as place, lock:
            pass
        # No `with` statement is safe just after `__enter__` and just before `__exit__`.
        if lock.is_held():
            lock.release()
        until(lambda: not locks.get(name), place)
        return bool(place)

    without_deadlock(interrupt)


def test_an_acquisition_that_arrives_after_its_release_is_released(
    url: str, locks: Bucket, key: str
) -> None:
    delayed: list[Attempt] = []
    is_delivered = threading.Event()

    def delay_acquisition(request: Attempt) -> None:
        if request.method == "POST":
            delayed.append(request)
            raise Interruption

    def deliver(*_: object) -> None:
        if delayed:
            assert delayed.pop().deliver().is_success
            is_delivered.set()

    client = hooked(Client(url), delay_acquisition, deliver)
    with pytest.raises(Interruption):
        client.bucket("locks").lock(key, lease=3_600).acquire()
    assert is_delivered.wait(WAIT_MAX_S)
    until(lambda: not locks.get(key), "the lock is still held")


def test_a_poll_that_arrives_after_the_waiter_has_left_is_released(
    url: str, locks: Bucket, key: str
) -> None:
    polls: list[Attempt] = []
    is_delivered = threading.Event()

    def delay_second_poll(request: Attempt) -> None:
        if request.method == "POST":
            # Without this, each poll would take five seconds.
            request.params["wait"] = "1ms"
            polls.append(request)
            if len(polls) == 2:
                raise Interruption

    def deliver(request: Attempt, _: Response) -> None:
        if request.method == "DELETE" and not is_delivered.is_set():
            polls[1].deliver()
            is_delivered.set()

    client = hooked(Client(url), delay_second_poll, deliver)
    with locks.lock(key):
        with pytest.raises(Interruption):
            client.bucket("locks").lock(key, lease=3_600).acquire()
        assert is_delivered.wait(WAIT_MAX_S)
        until(lambda: not locks.get_json(key)["waiters"], "the waiter is back")


def test_an_interrupted_acquisition_does_not_wait_for_a_hung_release(
    url: str, locks: Bucket, key: str
) -> None:
    has_returned = threading.Event()
    waits: list[bool] = []

    def hang_release(request: Attempt) -> None:
        if request.method == "DELETE":
            waits.append(has_returned.wait(WAIT_MAX_S))

    def interrupt_acquisition(request: Attempt, _: Response) -> None:
        if request.method == "POST":
            raise Interruption

    client = hooked(Client(url), hang_release, interrupt_acquisition)
    with pytest.raises(Interruption):
        client.bucket("locks").lock(key, lease=3_600).acquire()
    has_returned.set()
    until(lambda: waits and not locks.get(key), "the lock is still held")
    assert all(waits)


def test_a_watch_loses_no_change_after_an_interruption_at_any_line(url: str, key: str) -> None:
    bucket = Client(url, timeout=WAIT_MAX_S).bucket("client-test")

    def interrupt(step: int) -> bool:
        prefix = f"{key}/{step}/"
        with bucket.watch_prefix(prefix) as watch:
            seen = next(watch)
            bucket.put(prefix + "a", "x", w="all")
            with interrupted(step, "quorate_client._watch") as place:
                seen |= next(watch)
            bucket.put(prefix + "b", "x", w="all")
            while prefix + "b" not in seen:
                seen |= next(watch)
        assert prefix + "a" in seen, place
        return bool(place)

    without_deadlock(interrupt)


def test_a_watch_reports_a_delete_after_an_interruption_at_any_line(url: str, key: str) -> None:
    bucket = Client(url, timeout=WAIT_MAX_S).bucket("client-test")

    def interrupt(step: int) -> bool:
        prefix = f"{key}/{step}/"
        bucket.put(prefix + "a", "first", w="all")
        with bucket.watch_prefix(prefix) as watch:
            assert next(watch)
            bucket.put(prefix + "a", "second", w="all")
            with interrupted(step, "quorate_client._watch") as place:
                next(watch)
            bucket.delete(prefix + "a", w="all")
            while next(watch)[prefix + "a"]:
                pass
        return bool(place)

    without_deadlock(interrupt)


def run_program(name: str, *arguments: str) -> None:
    program = Path(__file__).parent / "programs" / name
    environment = {**os.environ, "PYTHONWARNINGS": "ignore"}
    # The programs import `interception`.
    environment["PYTHONPATH"] = str(Path(__file__).parent)
    command = [sys.executable, str(program), *arguments]
    subprocess.run(command, env=environment, check=True, timeout=4 * WAIT_MAX_S)


def test_gevent_timeouts_lose_no_slots(url: str, key: str) -> None:
    run_program("greenlets.py", "requests", url, key)


def test_a_gevent_timeout_leaves_the_lock_queue(url: str, key: str) -> None:
    run_program("greenlets.py", "lock_waiter", url, key)


def test_signal_handlers_do_not_block_other_threads(url: str, key: str) -> None:
    run_program("signals.py", url, key)


def test_cancellations_lose_no_slots(url: str, key: str) -> None:
    admitted: list[Attempt] = []
    is_blocking = False

    async def block(request: Attempt) -> None:
        if is_blocking:
            admitted.append(request)
            await asyncio.Event().wait()

    async def cancel_repeatedly(client: AsyncClient) -> None:
        for _ in range(4):
            get = asyncio.create_task(client.bucket("client-test").get(key))
            await asyncio.sleep(random.uniform(0, 0.1))
            # Further cancellations interrupt the cleanup.
            while get.cancel():
                await asyncio.sleep(0)
            assert get.cancelled() or get.result().text() == "value"

    async def main() -> None:
        nonlocal is_blocking
        async with hooked(AsyncClient(url, timeout=WAIT_MAX_S), block) as client:
            bucket = client.bucket("client-test")
            await bucket.put(key, "value", w="all")
            await asyncio.gather(*(cancel_repeatedly(client) for _ in range(140)))
            is_blocking = True
            gets = [asyncio.create_task(bucket.get(key)) for _ in range(2 * _pool.REQUESTS_MAX)]
            await asyncio.sleep(0)
            assert len(admitted) == _pool.REQUESTS_MAX
            is_blocking = False
            for get in gets[: _pool.REQUESTS_MAX]:
                get.cancel()
            queued = asyncio.gather(*gets[_pool.REQUESTS_MAX :])
            entries = await asyncio.wait_for(queued, WAIT_MAX_S)
            assert {entry.text() for entry in entries} == {"value"}

    asyncio.run(main())


def test_a_waiter_that_is_cancelled_twice_leaves_the_lock_queue(
    url: str, locks: Bucket, key: str
) -> None:
    def waiters() -> Any:
        return locks.get_json(key)["waiters"]

    async def cancel() -> None:
        deletes: list[Attempt] = []

        async def cancel_first_delete(request: Attempt) -> None:
            if request.method == "DELETE":
                deletes.append(request)
                if len(deletes) == 1:
                    waiter.cancel()
                    await asyncio.sleep(0)

        async with hooked(AsyncClient(url), cancel_first_delete) as client:
            waiter = asyncio.create_task(client.bucket("locks").lock(key, lease=3_600).acquire())
            await asyncio.to_thread(until, waiters, "no waiter")
            waiter.cancel()
            await asyncio.wait([waiter])
            await asyncio.to_thread(until, lambda: not waiters(), "the waiter has stayed")

    with locks.lock(key):
        asyncio.run(cancel())
