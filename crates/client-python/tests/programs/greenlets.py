"""Interrupts a client with `gevent.Timeout`. Arguments: a function's name, and its own.

It runs in its own process, because gevent patches the standard library.
"""

from gevent import monkey

monkey.patch_all()

import random  # noqa: E402
import sys  # noqa: E402
from typing import Any  # noqa: E402

import gevent  # noqa: E402
from gevent.event import Event  # noqa: E402
from interception import hooked  # noqa: E402
from quorate_client import Client, _pool  # noqa: E402

# The bound of each wait. Most of it is a margin for busy machines.
WAIT_MAX_S = 30


def count_slots(client: Client, hooks: list[Any], key: str) -> int:
    """Returns how many requests the client admits at once."""
    admitted: list[Any] = []

    def block(request: Any) -> None:
        admitted.append(request)
        Event().wait()

    hooks.append(block)
    get = client.bucket("client-test").get
    greenlets = [gevent.spawn(get, key) for _ in range(2 * _pool.REQUESTS_MAX)]
    gevent.idle()
    gevent.killall(greenlets)
    hooks.remove(block)
    return len(admitted)


def requests(url: str, key: str) -> None:
    hooks: list[Any] = []

    def run_hooks(request: Any) -> None:
        for hook in hooks:
            hook(request)

    client = hooked(Client(url, timeout=WAIT_MAX_S), run_hooks)
    bucket = client.bucket("client-test")
    bucket.put(key, "value", w="all")

    def get_repeatedly() -> None:
        for _ in range(8):
            with gevent.Timeout(random.uniform(0, 0.2), False):
                assert bucket.get(key).text() == "value"

    # There are more greenlets than slots, so some time out in the queue.
    gevent.joinall([gevent.spawn(get_repeatedly) for _ in range(140)], raise_error=True)
    assert (slots := count_slots(client, hooks, key)) == _pool.REQUESTS_MAX, slots
    assert bucket.get(key).text() == "value"


def lock_waiter(url: str, key: str) -> None:
    locks = Client(url, timeout=WAIT_MAX_S).bucket("locks").ensure(consistency="linearizable")

    def wait() -> None:
        try:
            locks.lock(key, lease=3_600).acquire()
        except gevent.Timeout:
            pass

    with locks.lock(key):
        waiter = gevent.spawn(wait)
        while not locks.get_json(key)["waiters"]:
            gevent.sleep(0.01)
        waiter.kill(gevent.Timeout())
        with gevent.Timeout(WAIT_MAX_S):
            while locks.get_json(key)["waiters"]:
                gevent.sleep(0.01)


def watch(url: str, key: str, token: str, ca_file: str) -> None:
    bucket = Client(url, token=token, verify=ca_file, timeout=WAIT_MAX_S).bucket("b")
    with gevent.Timeout(WAIT_MAX_S), bucket.watch(key) as changes:
        assert not next(changes)
        waiter = gevent.spawn(next, changes)
        gevent.idle()
        bucket.put(key, "value")
        assert waiter.get().text() == "value"
        waiter = gevent.spawn(list, changes)
        gevent.idle()
        changes.close()
        assert waiter.get() == []


globals()[sys.argv[1]](*sys.argv[2:])
