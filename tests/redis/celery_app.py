"""Runs a task of Celery. Its worker and its caller use the two result backends in the arguments."""

import sys
import threading

from celery import Celery
from celery.contrib.testing.worker import start_worker

worker, caller = [Celery(broker="memory://", backend=url) for url in sys.argv[1:]]
worker.conf.broker_transport_options = {"polling_interval": 0.05}
caller_waits = threading.Event()


@worker.task(name="add")
def add(a, b):
    assert caller_waits.wait(60)
    return a + b


def on_interval():
    """The caller has found no result. From now on, only a message can bring it."""
    caller.backend.get = caller.backend.mget = None
    caller_waits.set()


with start_worker(worker, perform_ping_check=False, shutdown_timeout=60):
    for number in range(2):
        result = caller.send_task("add", [number, 40])
        assert result.get(timeout=60, on_interval=on_interval) == number + 40
        del caller.backend.get, caller.backend.mget
        caller_waits.clear()
