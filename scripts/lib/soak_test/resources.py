"""Samples resource usage, plots it, and judges whether it levels off."""

import collections
import csv
import itertools
import os
import statistics
import threading
import time
from contextlib import suppress
from pathlib import Path

from .cluster import TRANSIENT
from .faults import LONG_LIVED

MIB = 1 << 20
SAMPLE_SECONDS = 10
# Shorter runs end before the caches and write buffers have filled.
JUDGED_MINUTES_MIN = 45
GROWTH_MAX = 0.1
JUDGED = ("rss_mib", "descriptors", "disk_mib")
PLOTS = {
    "rss_mib": "Resident memory (MiB)",
    "buffers_mib": "Write buffers and block cache (MiB)",
    "descriptors": "File descriptors",
    "disk_mib": "Data directories (MiB)",
    "tables_mib": "Table and blob files in the data directories (MiB)",
    "backups_mib": "Backup location (MiB): pruned files are retained for a day",
}
CERTIFICATE_EXPIRY = "certificate_expiration_timestamp_seconds"
LAST_BACKUP = "backup_last_timestamp_seconds"
# These are summed over the nodes of a machine.
METRICS = (
    "tombstones_purged_total",
    "expired_values_purged_total",
    "gc_backlog_age_seconds",
    "hints_pending",
)
COLOURS = dict(zip(LONG_LIVED, ("#009e73", "#0072b2", "#d55e00"), strict=True))


def size_mib(directories, suffixes=""):
    size = 0
    for parent, _, names in itertools.chain(*map(os.walk, directories)):
        for name in names:
            with suppress(FileNotFoundError):
                size += Path(parent, name).stat().st_size if name.endswith(suffixes) else 0
    return round(size / MIB, 2)


def sample(machine):
    metrics = machine.metrics()
    # Each node reports the memory of the whole process.
    resident_bytes = machine.nodes[0].metrics()["process_resident_memory_bytes"]
    directories = [node.directory / "data" for node in machine.nodes]
    buffers = metrics["storage_write_buffer_bytes"] + metrics["storage_block_cache_bytes"]
    return {
        "machine": machine.name,
        "rss_mib": round(resident_bytes / MIB, 2),
        "buffers_mib": round(buffers / MIB, 2),
        "descriptors": len(os.listdir(f"/proc/{machine.process.pid}/fd")),
        "disk_mib": size_mib(directories),
        "tables_mib": size_mib(directories, (".sst", ".blob")),
    } | {name: metrics.get(name, 0) for name in METRICS}


class Sampler(threading.Thread):
    def __init__(self, machines, backups, out):
        super().__init__(daemon=True)
        self.machines, self.backups, self.out = machines, backups, out
        self.rows, self.stopping = [], threading.Event()
        self.timestamps = collections.defaultdict(set)  # By node and metric.

    def run(self):
        began = time.monotonic()
        with (self.out / "samples.csv").open("w", buffering=1) as file:
            writer = csv.DictWriter(file, ["minute", "machine", *PLOTS, *METRICS])
            writer.writeheader()
            while not self.stopping.is_set():
                minute = round((time.monotonic() - began) / 60, 2)
                shared = {"minute": minute, "backups_mib": size_mib([self.backups])}
                for machine in self.machines:
                    with suppress(KeyError, *TRANSIENT):  # The machine is down or starting.
                        self.rows.append(shared | sample(machine))
                        writer.writerow(self.rows[-1])
                        self.record_timestamps(machine)
                self.stopping.wait(SAMPLE_SECONDS)

    def record_timestamps(self, machine):
        for node in machine.nodes:
            metrics = node.metrics()
            for name in (CERTIFICATE_EXPIRY, LAST_BACKUP):
                if metrics.get(name):
                    self.timestamps[node, name].add(metrics[name])

    def series(self, machine, column):
        return [(row["minute"], row[column]) for row in self.rows if row["machine"] == machine.name]

    def distinct(self, node, name):
        return len(self.timestamps[node, name])

    def levels(self, machine, column, minutes):
        """The 90th percentile per third of the run: the top of the sawtooth that flushes cause."""
        thirds = [[], [], []]
        for minute, value in self.series(machine, column):
            thirds[min(int(3 * minute / minutes), 2)].append(value)
        return [statistics.quantiles(values, n=10)[-1] for values in thirds]

    def judge(self, minutes):
        """Yields (description, whether it levels off). The first third is the warm-up."""
        for column in JUDGED:
            for machine in self.machines:
                if machine.name in LONG_LIVED:
                    first, second, last = self.levels(machine, column, minutes)
                    figures = f"{first:.0f}, {second:.0f}, {last:.0f} ({last / second - 1:+.1%})"
                    is_level = last <= second * (1 + GROWTH_MAX)
                    yield f"{PLOTS[column]}, {machine.name}: {figures}", is_level

    def plot(self):
        left, width, height, panel = 50, 720, 120, 175
        minutes = self.rows[-1]["minute"] or 1
        legend = ", ".join(f'<tspan fill="{c}">{name}</tspan>' for name, c in COLOURS.items())
        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 {panel * len(PLOTS) + 30}"',
            ' font-family="sans-serif" font-size="11">',
            '<rect width="100%" height="100%" fill="#fff"/>',
            text(left, 18, f"Never restarted: {legend}. The other machines are grey."),
        ]
        for index, (column, title) in enumerate(PLOTS.items(), 1):
            bottom, peak = panel * index, max(row[column] for row in self.rows) or 1
            parts.append(text(left, bottom - height - 10, title))
            for share in (0, 0.25, 0.5, 0.75, 1):
                x, y = left + share * width, bottom - share * height
                parts.append(f'<path d="M{left} {y}h{width}" stroke="#eee"/>')
                parts.append(text(left - 6, y + 4, f"{share * peak:.0f}", "end"))
                parts.append(text(x, bottom + 16, f"{share * minutes:.1f} min", "middle"))
            for machine in sorted(self.machines, key=lambda machine: machine.name in COLOURS):
                points = " ".join(
                    f"{left + minute / minutes * width:.0f},{bottom - value / peak * height:.0f}"
                    for minute, value in self.series(machine, column)
                )
                colour = COLOURS.get(machine.name, "#c4c9cf")
                parts.append(f'<polyline points="{points}" fill="none" stroke="{colour}"/>')
        (self.out / "resources.svg").write_text("\n".join([*parts, "</svg>\n"]))


def text(x, y, content, anchor="start"):
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}">{content}</text>'
