"""Faults. Each is a context manager that takes nodes down, and brings them back on exit."""

import shutil
import signal
from contextlib import contextmanager

from .cluster import retry

# These nodes are paused but never restarted, so that their leaks accumulate.
LONG_LIVED = ("node-1", "node-2", "node-4")


@contextmanager
def crash(nodes):
    for node in nodes:
        node.require_running()
        node.kill()
    yield
    for node in nodes:
        node.start()


@contextmanager
def pause(nodes):
    for node in nodes:
        node.process.send_signal(signal.SIGSTOP)
    yield
    for node in nodes:
        node.process.send_signal(signal.SIGCONT)


@contextmanager
def restart(nodes):
    [node] = nodes
    node.stop()
    yield
    node.start()


@contextmanager
def replace_disk(nodes):
    [node] = nodes
    retry(node.require_no_hints)
    with restart(nodes):
        shutil.rmtree(node.directory / "data")
        yield


def draw_round(nodes, rng, may_restart):
    """Each permitted kind of fault once, in random order, as (name, fault, nodes)."""
    restartable = [node for node in nodes if node.name not in LONG_LIVED]
    region = rng.choice(nodes).region
    faults = [
        ("kill -9", crash, [rng.choice(restartable)]),
        ("SIGSTOP", pause, [rng.choice(nodes)]),
        ("graceful restart", restart, [rng.choice(restartable)]),
        ("disk replacement", replace_disk, [rng.choice(restartable)]),
        ("region SIGSTOP", pause, [node for node in nodes if node.region == region]),
        ("region kill -9", crash, [node for node in nodes if node.region == nodes[-1].region]),
    ]
    faults = [entry for entry in faults if may_restart or entry[1] is pause]
    return rng.sample(faults, len(faults))
