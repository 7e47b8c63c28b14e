"""Node selection: each client prefers the URLs in its own random order.

So the clients of a failed node move to different nodes. They must also move back, or a rolling
restart would leave all of them on one node. A background probe of `/readyz` decides when, because
a real request would be delayed, and a write to a node that still hangs has an unknown outcome.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Sequence

# A node has failed once interrupted requests have waited this long for it without any response.
SILENCE_MAX_S = 1.0
# The mean time between probes of the nodes that a client has left. A node that is ready but fails
# requests gets its clients back this often.
PROBE_INTERVAL_S = 30.0


class NodeSelector:
    """Selects one node, and keeps it until it fails. A node is an index into the shuffled URLs.

    The clients of a failed node have different orders, so they move to different nodes. They return
    once a probe finds an earlier node ready. Otherwise they would gather on the nodes that have
    been up the longest.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        self.count = len(urls)
        self._urls = shuffled(urls)
        self._process = os.getpid()
        self._current = 0
        # How long interrupted requests have waited since the current node's last response.
        self._silence_s = 0.0
        # Concurrent requests wait during the same time, which counts only once.
        self._counted_until = time.monotonic()
        self._probe_at = next_probe_time()

    def current(self) -> int:
        # The workers of a forking server must not all use their parent's node.
        if self._process != os.getpid():
            self._urls = shuffled(self._urls)
            self.select(0)
            self._process = os.getpid()
        return self._current

    def url(self, node: int) -> str:
        return self._urls[node % self.count]

    def select(self, node: int) -> None:
        self._probe_at = next_probe_time()
        self._current = node % self.count
        self._reset_silence()

    def take_due_probes(self) -> range:
        """Returns the nodes to probe now, in order of preference, and schedules the next probes."""
        if time.monotonic() < self._probe_at:
            return range(0)
        self._probe_at = next_probe_time()
        return range(self.current())

    def on_ready(self, node: int) -> None:
        if node < self._current:
            self.select(node)

    def on_response(self, node: int) -> None:
        if node == self._current:
            self._reset_silence()

    def on_failure(self, node: int) -> None:
        # A request may fail long after the client has left its node.
        if node == self._current:
            self.select(node + 1)

    def on_interruption(self, node: int, started: float) -> None:
        """Records that the caller has stopped waiting for an attempt.

        If the caller's timeout is shorter than the client's, interruptions are the only sign that a
        node hangs. So their waits add up, and the node fails at `SILENCE_MAX_S`.
        """
        if node != self._current:
            return
        now = time.monotonic()
        self._silence_s += now - max(started, self._counted_until)
        self._counted_until = now
        if self._silence_s >= SILENCE_MAX_S:
            self.on_failure(node)

    def _reset_silence(self) -> None:
        self._silence_s = 0.0
        self._counted_until = time.monotonic()


def next_probe_time() -> float:
    """The jitter keeps a node's clients from returning all at once."""
    return time.monotonic() + PROBE_INTERVAL_S * random.SystemRandom().uniform(0.5, 1.5)


def shuffled(urls: Sequence[str]) -> list[str]:
    # Applications may seed the global generator, which would give all of them the same order.
    return random.SystemRandom().sample(urls, len(urls))
