"""One counter that all regions increment through the Python client, with its default options.

Unlike the other keys, it gets operation ids and automatic retries, so its metadata must be pruned.
"""

import collections
import importlib
import json
import random
import subprocess
import sys
import threading
import time
import traceback

from .cluster import require, retry
from .keys import CounterKey
from .oracle import ACKNOWLEDGED, REJECTED, UNKNOWN

# These two mirror the retention and the chunks of operation ids in crates/crdt/src/datatypes.
ID_RETENTION_SECONDS = 120
IDS_PER_CHUNK = 64
# After a fault, coordinators begin new totals, and the ids of retries stay for a day.
ITEMS_PER_FAULT_MAX = 10
# The limits per increment and replica, including the idle cluster's background work.
COSTS_MAX = {"quic_sent_bytes_total": 3_000, "storage_commit_bytes_total": 10_000}
COST_WINDOW_SECONDS = 15
COST_WINDOWS = 3


def import_client(root):
    """Imports the client of this source tree, and installs its dependencies if necessary."""
    prefix = root / "target/python-soak"
    script = 'source scripts/lib/common.sh; install_python_client_tools "$0"'
    subprocess.run(["bash", "-euo", "pipefail", "-c", script, prefix], cwd=root, check=True)
    [packages] = prefix.glob("lib/python*/site-packages")
    sys.path[:0] = [str(packages), str(root / "crates/client-python/src")]
    # The soak test chooses the order in which a client tries the machines.
    importlib.import_module("quorate_client._nodes").shuffled = list
    return importlib.import_module("quorate_client")


class BusyCounter:
    def __init__(self, library, workload):
        self.library, self.workload, self.machines = library, workload, workload.machines
        self.key = CounterKey("busy-counter", "views")
        self.acknowledged = collections.Counter()  # By region.
        self.threads, self.lock, self.stopping = [], threading.Lock(), threading.Event()

    def start(self):
        """Starts one client per region. The workload verifies the final value with its own keys."""
        self.workload.keys.append(self.key)
        self.acknowledged.update({machine.region: 0 for machine in self.machines})
        for region in self.acknowledged:
            self.threads.append(threading.Thread(target=self.client, args=[region], daemon=True))
            self.threads[-1].start()

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def client(self, region):
        rng = random.Random(f"{self.workload.seed} {region}")
        ports = [machine.port for machine in self.machines if machine.region == region]
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        # The client stays with a machine until it fails, and the last ones are those that restart.
        urls.reverse()
        interval, due = len(self.acknowledged) / self.workload.rate, time.monotonic()
        try:
            with self.library.Client(*urls) as client:
                counter = client.bucket(self.key.bucket).counter(self.key.name)
                while not self.stopping.wait(due - time.monotonic()):
                    if self.increment(counter, region, rng.randint(1, 10_000)) == UNKNOWN:
                        self.wait_until_readable(counter)
                    due = max(due + interval, time.monotonic())
        except Exception:
            self.workload.violations.append(f"{self.key} in {region}: {traceback.format_exc()}")

    def increment(self, counter, region, amount):
        outcome = ACKNOWLEDGED
        try:
            counter.add(amount)
        except self.library.QuorateError as error:
            if not error.is_retryable:
                raise
            outcome = UNKNOWN if error.is_outcome_unknown else REJECTED
        with self.lock:
            self.key.model.record(outcome, amount)
            self.acknowledged[region] += outcome == ACKNOWLEDGED
        self.workload.count(self.key, outcome)
        return outcome

    def wait_until_readable(self, counter):
        """Avoids further unknown outcomes in an outage, because each one weakens the oracle."""
        while not self.stopping.wait(1):
            try:
                counter.get()
                return
            except self.library.QuorateError as error:
                if not error.is_retryable:
                    raise

    def require_writable(self, increments=1):
        """Waits until every region has had this many more increments acknowledged."""
        goals = {region: count + increments for region, count in self.acknowledged.items()}

        def require_reached():
            stalled = [region for region, goal in goals.items() if self.acknowledged[region] < goal]
            require(not stalled or self.workload.violations, f"{self.key} stalls in {stalled}")

        retry(require_reached)
        self.workload.require_no_violations()

    def require_bounded_size(self, faults):
        """Returns the item count of the largest replica, and its limit."""
        # Up to twice the chunks of unexpired ids, because pruning lags behind.
        chunks = self.workload.rate * ID_RETENTION_SECONDS / IDS_PER_CHUNK
        limit = round(2 * (chunks + len(self.machines))) + ITEMS_PER_FAULT_MAX * faults
        size = max(self.item_count(machine) for machine in self.machines)
        require(size <= limit, f"{self.key} is too large: {size} items, limit {limit}")
        return size, limit

    def item_count(self, machine):
        path = f"/v1/buckets/{self.key.bucket}/crdt/{self.key.name}?r=one&explain=true"
        replicas = json.loads(machine.get(path))["explain"]["replicas"]
        records = [step for r in replicas for step in r["steps"] if step["kind"] == "record"]
        require(records, f"the trace of {self.key} on {machine.name} has no record")
        # A trace lists at most 256 dots, but a tombstone interval precedes almost every item.
        return max(max(len(step["dots"]), step["tombstone_intervals"]) for step in records)

    def require_bounded_costs(self):
        """Returns the bytes per increment and replica. No other client may be running.

        The cheapest window counts, because a backup or a repair may run during the others.
        """
        windows = [self.measure_costs() for _ in range(COST_WINDOWS)]
        costs = {name: min(window[name] for window in windows) for name in COSTS_MAX}
        for name, limit in COSTS_MAX.items():
            message = f"{self.key} is too expensive: {name} {costs[name]}, limit {limit}"
            require(costs[name] <= limit, f"{message} per increment and replica")
        return costs

    def measure_costs(self):
        def snapshot():
            totals = collections.Counter(increments=self.acknowledged.total())
            for machine in self.machines:
                totals.update(retry(machine.metrics))
            return totals

        before = snapshot()
        increments = self.workload.rate * COST_WINDOW_SECONDS
        self.require_writable(increments / len(self.acknowledged))
        used = snapshot() - before
        replica_writes = used["increments"] * len(self.machines)  # Each has one replica.
        return {name: round(used[name] / replica_writes) for name in COSTS_MAX}
