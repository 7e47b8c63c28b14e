"""Clients that check each key before they write it, so that no overwrite hides a loss."""

import collections
import itertools
import random
import threading
import time
import traceback
from contextlib import closing

from .cluster import TRANSIENT, log, require, retry
from .keys import BUCKETS, Connection, data_set
from .oracle import ACKNOWLEDGED

CLIENTS = 8
ALL_REPLICAS = "?r=all&sloppy=false"
# How long all primaries together may miss a write, which a fallback may still hold as a hint.
HANDOFF_SECONDS_MAX = 180
# How long clients avoid a machine after a failed read, like a load balancer.
AVOID_SECONDS = 5
# One in this many keys is written only at the start, and must survive every fault.
COLD_KEY_INTERVAL = 11


class Workload:
    def __init__(self, machines, rate, seed):
        self.machines, self.rate, self.seed = machines, rate, seed
        self.keys = data_set()
        self.cold = set(self.keys[::COLD_KEY_INTERVAL])
        self.counts = {bucket: collections.Counter() for bucket in BUCKETS}
        self.violations, self.threads, self.avoided_until = [], [], {}
        self.lock, self.stopping = threading.Lock(), threading.Event()

    def start(self):
        rng = random.Random(self.seed)
        with closing(Connection(self.machines[0])) as connection:
            for key in self.keys:
                retry(self.visit, key, connection, rng)
        keys = rng.sample(self.keys, len(self.keys))
        for i in range(CLIENTS):
            arguments = (keys[i::CLIENTS], random.Random(rng.random()))
            self.threads.append(threading.Thread(target=self.client, args=arguments, daemon=True))
            self.threads[-1].start()

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def count(self, key, event):
        with self.lock:
            self.counts[key.bucket][event] += 1

    def totals(self):
        with self.lock:
            return sum(self.counts.values(), collections.Counter())

    def require_no_violations(self):
        require(not self.violations, "\n".join(self.violations[:20]))

    def client(self, keys, rng):
        connections, due = {}, time.monotonic()
        for key in itertools.cycle(keys):
            # The minimum pause keeps the writes of a key further apart than the clocks' resolution.
            due = max(due + rng.uniform(0, 2 * CLIENTS / self.rate), time.monotonic() + 0.001)
            if self.stopping.wait(due - time.monotonic()):
                return
            usable = [one for one in self.machines if self.avoided_until.get(one, 0) < due]
            machine = rng.choice(usable or self.machines)
            if machine not in connections:
                connections[machine] = Connection(machine)
            try:
                self.visit(key, connections[machine], rng)
            except TRANSIENT:
                self.count(key, "failed reads")
                self.avoided_until[machine] = time.monotonic() + AVOID_SECONDS
            except Exception:
                self.violations.append(f"{key}: {traceback.format_exc()}")
                return

    def visit(self, key, connection, rng):
        value, context, mismatch = key.read(connection)
        if mismatch:
            self.investigate(key, connection, mismatch)
            return
        key.mismatch_since = None
        if not (self.threads and key in self.cold):
            self.count(key, key.write(connection, rng, value, context))

    def investigate(self, key, connection, mismatch):
        """Tells a stale read, which eventual consistency permits, from a violation."""
        if key.bucket != "linearizable":
            self.count(key, "stale reads")
            *_, mismatch = key.read(connection, ALL_REPLICAS)
            if not mismatch:
                key.mismatch_since = None
                return
            log(f"suspect: {key} on all replicas: {mismatch}")
            key.mismatch_since = key.mismatch_since or time.monotonic()
            if time.monotonic() - key.mismatch_since < HANDOFF_SECONDS_MAX:
                return
        self.violations.append(f"{key} through {connection.machine.name}: {mismatch}")

    def require_progress(self):
        for bucket, counts in self.counts.items():
            failed = counts.total() - counts[ACKNOWLEDGED]
            require(counts[ACKNOWLEDGED] > failed, f"most requests to {bucket} failed: {counts}")

    def verify(self, machine):
        """Checks all keys at rest. With r=one, no other replica makes up for a missing write."""
        with closing(Connection(machine)) as connection:
            for key in self.keys:
                query = "" if key.bucket == "linearizable" else "?r=one"
                *_, mismatch = key.read(connection, query)
                require(not mismatch, f"{key} through {machine.name}: {mismatch}")

    def verify_oracle(self, machine):
        """Deletes the data without telling the models. Returns how many losses they detect."""
        detected = collections.Counter()
        with closing(Connection(machine)) as connection:
            for key in self.keys:
                connection.write(key, "delete")
                *_, mismatch = retry(key.read, connection)
                detected[key.bucket, type(key).__name__, key.kind] += bool(mismatch)
        require(all(detected.values()), f"the oracle missed deliberate data loss: {detected}")
        return detected.total()
