"""Faults. Each is a context manager that takes machines down or degrades them, until its exit."""

import shutil
import signal
from contextlib import contextmanager
from functools import partial

from .cluster import require, retry

# These machines are never restarted, so that their leaks accumulate.
LONG_LIVED = ("machine-1", "machine-2", "machine-4")
SYNC_DELAY_US = 300_000
# More than the retention of operation ids, and too little for a node to reject writes.
CLOCK_SKEW_SECONDS = 150
DATAGRAM_DELAY_US = 20_000


@contextmanager
def crash(machines):
    for machine in machines:
        machine.require_running()
        machine.kill()
    yield
    for machine in machines:
        machine.start()


@contextmanager
def pause(machines):
    for machine in machines:
        machine.process.send_signal(signal.SIGSTOP)
    yield
    for machine in machines:
        machine.process.send_signal(signal.SIGCONT)


@contextmanager
def restart(machines):
    [machine] = machines
    machine.stop()
    yield
    machine.start()


@contextmanager
def replace_disk(machines):
    [machine] = machines
    retry(machine.require_no_hints)
    with restart(machines):
        for node in machine.nodes:
            shutil.rmtree(node.directory / "data")
        yield


@contextmanager
def degrade(field, value, machines):
    """Sets a field of the machine's `Control`, and checks that it has had an effect."""
    [machine] = machines
    control = machine.control
    control.affected_calls = 0
    setattr(control, field, value)
    yield
    setattr(control, field, 0)
    require(control.affected_calls > 0, f"{field} had no effect on {machine.name}")


@contextmanager
def skew_clock(seconds, machines):
    """Steps the machine's clock, and checks that each of its nodes corrects it."""
    [machine] = machines

    def corrections():
        return machine.log.read_text().count("using their median time")

    expected = corrections() + len(machine.nodes)
    with degrade("clock_offset_seconds", seconds, machines):
        yield
        retry(lambda: require(corrections() >= expected, f"{machine.name} is still skewed"))


def draw_round(machines, rng, may_restart):
    """Each permitted kind of fault once, in random order, as (name, fault, machines)."""

    def any_machine():
        return [rng.choice(machines)]

    def restartable_machine():
        return [rng.choice([machine for machine in machines if machine.name not in LONG_LIVED])]

    def region_of(member):
        return [machine for machine in machines if machine.region == member.region]

    skew = rng.choice((-CLOCK_SKEW_SECONDS, CLOCK_SKEW_SECONDS))
    faults = [
        ("SIGSTOP", pause, any_machine()),
        ("region SIGSTOP", pause, region_of(rng.choice(machines))),
        ("slow disk", partial(degrade, "sync_delay_us", SYNC_DELAY_US), any_machine()),
        ("clock skew", partial(skew_clock, skew), any_machine()),
        ("reordering", partial(degrade, "datagram_delay_us", DATAGRAM_DELAY_US), any_machine()),
    ]
    if may_restart:
        faults += [
            ("kill -9", crash, restartable_machine()),
            ("graceful restart", restart, restartable_machine()),
            ("disk replacement", replace_disk, restartable_machine()),
            ("region kill -9", crash, region_of(machines[-1])),
        ]
    return rng.sample(faults, len(faults))
