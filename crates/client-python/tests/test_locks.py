"""Tests locks and fencing tokens, and runs the examples of the guides on locks and consistency."""

from __future__ import annotations

import asyncio
import os
import re
import sqlite3
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from interception import Attempt, hooked
from quorate_client import (
    AsyncClient,
    Bucket,
    BucketNotFoundError,
    Client,
    LockedError,
    LockLostError,
)
from quorate_client._http import Response, TransportError

ROOT = Path(__file__).parents[3]
GUIDES = [ROOT / "docs/using/consistency.md", ROOT / "docs/using/locks.md"]
LEASE_S = 2
# The bound of each wait. Most of it is a margin for busy machines.
WAIT_MAX_S = 30


@pytest.fixture
def locks(url: str) -> Iterator[Bucket]:
    with Client(url, timeout=WAIT_MAX_S) as client:
        yield client.bucket("locks").ensure(consistency="linearizable")


@pytest.fixture
def guide() -> dict[str, Any]:
    """The functions of the guides."""
    names: dict[str, Any] = {}
    for page in GUIDES:
        exec("\n\n".join(re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)), names)
    return names


def test_tokens_rise_across_deletes(client: Client, key: str) -> None:
    bucket = client.bucket("locks").ensure(consistency="linearizable")
    assert bucket.properties()["consistency"] == "linearizable"
    first = bucket.put(key, "a").fencing_token
    deleted = bucket.delete(key)
    second = bucket.put_json(key, "b").fencing_token
    assert first and deleted and second and first < deleted < second
    [batched] = client.batch([{"op": "put", "bucket": "locks", "key": key, "value": "c"}])
    assert batched.fencing_token and batched.fencing_token > second
    assert client.bucket("client-test").put(key, "a").fencing_token is None


def test_threads_and_tasks_exclude_each_other(url: str, locks: Bucket, key: str) -> None:
    tokens: list[int] = []

    def in_thread() -> None:
        for _ in range(5):
            with locks.lock(key, timeout=WAIT_MAX_S) as lock:
                tokens.append(lock.fencing_token)
                time.sleep(0.01)
                assert tokens[-1] == lock.fencing_token

    async def in_task() -> None:
        async with AsyncClient(url) as client:
            for _ in range(5):
                async with client.bucket("locks").lock(key, timeout=WAIT_MAX_S) as lock:
                    tokens.append(lock.fencing_token)
                    await asyncio.sleep(0.01)
                    assert tokens[-1] == lock.fencing_token

    with ThreadPoolExecutor(2) as pool:
        threads = [pool.submit(in_thread) for _ in range(2)]
        asyncio.run(in_task())
        for thread in threads:
            thread.result()
    assert len(tokens) == 15 and tokens == sorted(set(tokens))
    assert not locks.get(key)


def test_a_thread_renews_the_lease(locks: Bucket, key: str) -> None:
    with locks.lock(key, lease=LEASE_S), pytest.raises(LockedError):
        locks.lock(key, timeout=2 * LEASE_S).acquire()


def test_a_task_renews_the_lease(url: str, locks: Bucket, key: str) -> None:
    async def hold() -> None:
        async with AsyncClient(url) as client:
            bucket = client.bucket(locks.name)
            async with bucket.lock(key, lease=LEASE_S):
                with pytest.raises(LockedError):
                    await bucket.lock(key, timeout=2 * LEASE_S).acquire()

    asyncio.run(hold())


def test_a_forgotten_lock_is_taken_over_after_its_own_lease(locks: Bucket, key: str) -> None:
    began = time.monotonic()
    locks.lock(key, lease=3).acquire()
    with locks.lock(key, lease=LEASE_S, timeout=WAIT_MAX_S):
        assert time.monotonic() - began >= 3


def test_the_first_try_lock_after_a_dead_holder_succeeds(locks: Bucket, key: str) -> None:
    locks.lock(key, lease=LEASE_S).acquire()
    time.sleep(LEASE_S + 0.5)  # No client may observe the lock during the lease.
    with locks.lock(key, timeout=0):
        pass


def wait_for_queue(locks: Bucket, key: str, names: str) -> None:
    """Waits for these waiters, whose names have one letter."""
    deadline = time.monotonic() + WAIT_MAX_S
    while [waiter["name"] for waiter in locks.get_json(key)["waiters"]] != list(names):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_waiters_are_served_in_arrival_order(
    url: str, locks: Bucket, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Long polls must not use up the client's request slots.
    monkeypatch.setattr("quorate_client._sync.REQUESTS_MAX", 1)
    names, served = "abcde", []

    def wait(client: Client, name: str) -> None:
        with client.bucket("locks").lock(key, name=name, timeout=WAIT_MAX_S):
            served.append(name)

    with Client(url) as client, ThreadPoolExecutor(len(names)) as pool, locks.lock(key):
        for count, name in enumerate(names, 1):
            pool.submit(wait, client, name)
            wait_for_queue(locks, key, names[:count])
    assert served == list(names)


def test_a_timeout_names_the_holder_and_leaves_the_queue(url: str, locks: Bucket, key: str) -> None:
    sent: list[Attempt] = []
    with hooked(Client(url, url), sent.append) as client, locks.lock(key):
        with pytest.raises(LockedError, match=rf"held by .+ \(pid {os.getpid()}\)"):
            client.bucket("locks").lock(key, timeout=1).acquire()
        assert locks.get_json(key)["waiters"] == []
    assert len(sent) <= 3, "the waiter polls"


def test_a_cancellation_leaves_the_queue(url: str, locks: Bucket, key: str) -> None:
    async def cancel() -> None:
        async with AsyncClient(url) as client:
            lock = client.bucket("locks").lock(key, lease=3_600, name="a")
            waiter = asyncio.create_task(lock.acquire())
            await asyncio.to_thread(wait_for_queue, locks, key, "a")
            waiter.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiter
            await asyncio.to_thread(wait_for_queue, locks, key, "")

    with locks.lock(key):
        asyncio.run(cancel())


def test_a_holder_whose_renewal_hangs_learns_of_the_loss(url: str, locks: Bucket, key: str) -> None:
    is_connected = threading.Event()
    is_connected.set()
    with hooked(Client(url), lambda _: is_connected.wait(WAIT_MAX_S)) as client:
        second = locks.lock(key, timeout=WAIT_MAX_S)
        with pytest.raises(LockLostError), client.bucket("locks").lock(key, lease=LEASE_S) as first:
            is_connected.clear()
            first.lost()
            assert not first.is_held()
            second.acquire()
            assert second.fencing_token > first.fencing_token
            value = locks.get_json(key)
            is_connected.set()
        assert locks.get_json(key) == value
        second.release()


def test_a_release_reports_a_loss_that_no_renewal_has_noticed(locks: Bucket, key: str) -> None:
    with pytest.raises(LockLostError), locks.lock(key, lease=3_600) as lock:
        locks.delete(key)
        assert lock.is_held()


def test_unknown_outcomes_are_resolved(url: str, locks: Bucket, key: str) -> None:
    writes: list[str] = []

    def lose_every_other_response(request: Attempt, _: Response) -> None:
        if request.method != "GET":
            writes.append(request.method)
            if len(writes) % 2:
                raise TransportError("the response is lost")

    with hooked(Client(url), after=lose_every_other_response) as client:
        # The client must not wait for the lease of its own first attempt.
        with client.bucket("locks").lock(key, lease=3_600, timeout=WAIT_MAX_S):
            pass
    assert writes == ["POST", "POST", "DELETE", "DELETE"]
    assert not locks.get(key)


def test_wrong_buckets_values_and_leases_are_rejected(url: str, locks: Bucket, key: str) -> None:
    with Client(url) as client:
        with pytest.raises(BucketNotFoundError, match="linearizable"):
            client.bucket("client-test-missing").lock(key).acquire()
        ordinary = client.bucket("client-test-ordinary").ensure()
        with pytest.raises(ValueError, match="linearizable"):
            ordinary.lock(key).acquire()
    locks.put(key, "data")
    with pytest.raises(ValueError, match="not a lock"):
        locks.lock(key).acquire()
    with pytest.raises(ValueError, match="lease"):
        locks.lock(key, lease=0.5)


def test_the_command_line_excludes_python(
    pytestconfig: pytest.Config, locks: Bucket, key: str
) -> None:
    binary = pytestconfig.getoption("binary")
    if not binary or "QUORATE_CONFIG" not in os.environ:
        pytest.skip("it needs --binary and QUORATE_CONFIG")
    command = [binary, "lock", "locks", key, "--timeout", "0", "--"]
    with locks.lock(key):
        assert subprocess.run([*command, "true"]).returncode == 4
    waits = [*command, "sh", "-c", "echo; cat"]
    with subprocess.Popen(waits, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout and holder.stdout.readline() == b"\n"
        with pytest.raises(LockedError):
            locks.lock(key, timeout=0).acquire()
    assert holder.returncode == 0


def test_the_lock_of_the_guide_fences_an_earlier_holder(url: str, guide: dict[str, Any]) -> None:
    with Client(url) as client, closing(sqlite3.connect(":memory:")) as database:
        guide["create_table"](database)
        for text in ["first", "second"]:
            guide["publish"](client, database, text)
        [(token,)] = database.execute("SELECT token FROM report")
        with pytest.raises(RuntimeError):
            guide["store"](database, "late", token - 1)
        assert list(database.execute("SELECT text FROM report")) == [("second",)]


def test_the_last_item_of_the_guide_is_sold_once(
    nodes: list[str], guide: dict[str, Any], key: str
) -> None:
    start = threading.Barrier(6)

    def buy(number: int) -> Any:
        with Client(nodes[number % len(nodes)], timeout=WAIT_MAX_S) as client:
            start.wait()
            return guide["buy"](client, key)

    with Client(nodes[0], timeout=WAIT_MAX_S) as client, ThreadPoolExecutor(6) as pool:
        for _ in range(10):
            guide["restock"](client, key, 1)
            assert sum(pool.map(buy, range(6))) == 1
