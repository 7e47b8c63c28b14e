"""Interrupts a client from a signal handler while threads share it. Arguments: a URL and a key.

It runs in its own process, so that a deadlock cannot stop the other tests.
"""

from __future__ import annotations

import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import FrameType

from quorate_client import Client, _sync

# Most signals arrive while the client waits. The dangerous places are where threads share state,
# and where the parser runs.
SHARED = ("threading", "quorate_client._queue", "quorate_client._pool")
TARGETS = [SHARED, SHARED, ("quorate_client",), ("quorate_client._http",)]


class Interruption(BaseException):
    pass


def interrupt(_: int, frame: FrameType | None) -> None:
    """Raises an exception once, if the signal has arrived in a module of `target`."""
    global target
    if target and frame and frame.f_globals["__name__"].startswith(target):
        interrupted.add(target)
        target = None
        raise Interruption


def get_until_done() -> None:
    while not done.is_set():
        assert bucket.get(key).text() == "value"


url, key = sys.argv[1:]
# With one slot, the loss of a slot blocks all requests.
setattr(_sync, "REQUESTS_MAX", 1)  # noqa: B010
bucket = Client(url, timeout=30).bucket("client-test")
bucket.put(key, "value", w="all")
done = threading.Event()
target: tuple[str, ...] | None = None
interrupted: set[tuple[str, ...]] = set()
signal.signal(signal.SIGALRM, interrupt)

with ThreadPoolExecutor(1) as threads:
    for count in range(400):
        if count == 300:
            other = threads.submit(get_until_done)
        with suppress(Interruption):
            target = random.choice(TARGETS)
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 1e-3), 1e-4)
            assert bucket.get(key).text() == "value"
            assert target, "the interruption did not reach the caller"
        target = None
        signal.setitimer(signal.ITIMER_REAL, 0)
    done.set()
    other.result()
assert bucket.get(key).text() == "value"
assert interrupted == set(TARGETS), f"signals have interrupted only {interrupted}"
