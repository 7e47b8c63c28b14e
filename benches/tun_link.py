"""An emulated IP link between two network namespaces. It needs Linux and CAP_SYS_ADMIN.

Each namespace has a TUN device, and a child process forwards the packets between them. So the link
carries TCP as well as UDP, unlike quorate-shaper, and needs no netem in the kernel. The namespaces
have no names, and vanish with their processes.
"""

import ctypes
import fcntl
import heapq
import itertools
import multiprocessing
import os
import random
import select
import struct
import subprocess
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass

# From linux/sched.h and linux/if_tun.h.
CLONE_NEWNET = 0x4000_0000
TUNSETIFF = 0x4004_54CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
MTU = 1500
LIBC = ctypes.CDLL(None, use_errno=True)


@dataclass(frozen=True)
class Conditions:
    """The properties of each direction. The queue holds one round trip's worth of packets."""

    bits_per_second: float
    round_trip_seconds: float
    loss: float = 0
    # The share of packets that are late, and their extra delay.
    late: float = 0
    late_seconds: float = 0


def check(result):
    if result != 0:
        error = ctypes.get_errno()
        raise OSError(error, f"network namespace: {os.strerror(error)}; run as root")


@contextmanager
def restoring_namespace():
    with open("/proc/thread-self/ns/net") as original:
        try:
            yield
        finally:
            check(LIBC.setns(original.fileno(), CLONE_NEWNET))


class Namespace:
    """A new network namespace with only a loopback interface."""

    def __init__(self, stack):
        with restoring_namespace():
            check(LIBC.unshare(CLONE_NEWNET))
            self.namespace = stack.enter_context(open("/proc/thread-self/ns/net"))
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    @contextmanager
    def entered(self):
        """Sockets, threads and processes that this thread creates meanwhile belong to it."""
        with restoring_namespace():
            check(LIBC.setns(self.namespace.fileno(), CLONE_NEWNET))
            yield


class Host(Namespace):
    """A new network namespace at one end of the link."""

    def __init__(self, stack, address):
        super().__init__(stack)
        self.address = address
        with self.entered():
            self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            stack.callback(os.close, self.device)
            fcntl.ioctl(self.device, TUNSETIFF, struct.pack("16sH22x", b"wan", IFF_TUN | IFF_NO_PI))
            for command in (
                f"address add {address}/24 dev wan",
                f"link set wan mtu {MTU} txqueuelen 10000 up",
            ):
                subprocess.run(["ip", *command.split()], check=True)


class Direction:
    """A tail-drop queue, followed by the propagation delay."""

    def __init__(self, source, destination, conditions):
        self.source = source
        self.destination = destination
        self.conditions = conditions
        self.free_at = 0
        self.sequence = itertools.count()
        # A heap of arrival time, sequence number and packet.
        self.in_flight = []

    def receive(self):
        with suppress(BlockingIOError):
            while True:
                self.enqueue(os.read(self.source, MTU))

    def enqueue(self, packet):
        link = self.conditions
        now = time.monotonic()
        if random.random() < link.loss or self.free_at - now > link.round_trip_seconds:
            return
        self.free_at = max(self.free_at, now) + 8 * len(packet) / link.bits_per_second
        arrival = self.free_at + link.round_trip_seconds / 2
        if random.random() < link.late:
            arrival += link.late_seconds
        heapq.heappush(self.in_flight, (arrival, next(self.sequence), packet))

    def deliver(self):
        while self.in_flight and self.in_flight[0][0] <= time.monotonic():
            _, _, packet = heapq.heappop(self.in_flight)
            os.write(self.destination, packet)


def forward(one, other, conditions):
    directions = [Direction(one, other, conditions), Direction(other, one, conditions)]
    while True:
        arrivals = [direction.in_flight[0][0] for direction in directions if direction.in_flight]
        timeout = max(0, min(arrivals) - time.monotonic()) if arrivals else None
        readable, _, _ = select.select([one, other], [], [], timeout)
        for direction in directions:
            if direction.source in readable:
                direction.receive()
            direction.deliver()


def connect(stack, conditions):
    """Returns two linked hosts, which exist until `stack` closes."""
    one = Host(stack, "10.0.0.1")
    other = Host(stack, "10.0.0.2")
    arguments = (one.device, other.device, conditions)
    process = multiprocessing.get_context("fork").Process(target=forward, args=arguments)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return one, other
