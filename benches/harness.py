"""The harness of the Python benchmarks: options, processes, CPU time, tables and SVG elements.

Clusters and the Redis client come from the Redis tests, in tests/redis.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests/redis"))
import resp as resp  # noqa: E402
from nodes import ENVIRONMENT, Nodes  # noqa: E402
from nodes import OPEN_SETTINGS as OPEN_SETTINGS  # noqa: E402
from nodes import free_ports as free_ports  # noqa: E402

# The colours are from the palette of Okabe and Ito.
GREEN, BLUE, ORANGE, GREY = "#009e73", "#0072b2", "#d55e00", "#8a929b"


def argument_parser(description, epilog=None):
    """Returns a parser whose help keeps the paragraphs of `description`."""
    formatter = argparse.RawDescriptionHelpFormatter
    return argparse.ArgumentParser(
        description=description, epilog=epilog, formatter_class=formatter
    )


def add_option(parser, name, default, meaning, parse=None):
    """Adds an option. Unless `parse` is given, its type is that of `default`."""
    help_text = f"{meaning} (default: %(default)s)"
    parser.add_argument(name, type=parse or type(default), default=default, help=help_text)


def add_binary_option(parser):
    default = os.environ.get("QUORATE_BINARY") or str(ROOT / "target/release/quorate")
    add_option(parser, "--binary", default, "the binary to test, or QUORATE_BINARY", binary_path)


def binary_path(text):
    path = Path(text).resolve()
    if not path.is_file():
        hint = "run `cargo build --release -p quorate-cli`"
        raise argparse.ArgumentTypeError(f"binary not found: {path}; {hint}")
    return path


def configure_process():
    """Prints results immediately, and stops the servers on SIGTERM as on Ctrl-C."""
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


def start_cluster(stack, binary, *server_options, **options):
    """Returns ready `Nodes`, which are stopped and deleted when `stack` closes."""
    nodes = stack.enter_context(Nodes(binary, *server_options, **options))
    nodes.start_all()
    return nodes


def spawn(stack, *command, env=ENVIRONMENT, **options):
    """Starts a process that is killed when `stack` closes."""
    process = stack.enter_context(subprocess.Popen([*map(str, command)], env=env, **options))
    stack.callback(process.kill)
    return process


def run(*command, env=ENVIRONMENT):
    """Runs a command, and returns its output. Exits if the command fails."""
    result = subprocess.run([*map(str, command)], env=env, capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"{' '.join(result.args)} failed:\n{result.stderr}")
    return result.stdout


def bench(binary: Path, *options: str) -> dict[str, Any]:
    """Runs `quorate bench` with one load, and returns that run's report."""
    report: dict[str, Any] = json.loads(run(binary, "bench", "--output=json", *options))["runs"][0]
    return report


def url_option(scheme: str, ports: Iterable[int]) -> str:
    """Returns the option of `quorate bench` that selects the servers at these local ports."""
    return "--url=" + ",".join(f"{scheme}://127.0.0.1:{port}" for port in ports)


def install(directory, package):
    """Installs a conda-forge package into target/DIRECTORY. Returns the path of its programs."""
    prefix = ROOT / "target" / directory
    script = 'source scripts/lib/common.sh; install_programs "$0" "$1"'
    command = ["bash", "-euo", "pipefail", "-c", script, prefix, package]
    subprocess.run(command, cwd=ROOT, check=True)
    return prefix / "bin"


def wait_until(condition, description):
    """Polls for up to a minute. A connection error counts as false."""
    deadline = time.monotonic() + 60
    while True:
        with suppress(ConnectionError):
            if condition():
                return
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)


def cpu_seconds(processes):
    """Returns the total CPU time of processes and their children, such as script workers."""
    seconds = 0
    pids = [process.pid for process in processes]
    for pid in pids:
        with suppress(OSError):  # The process or thread has just exited.
            # The clock of clock_getcpuclockid(3). /proc has only a resolution of 10 ms.
            seconds += time.clock_gettime(~pid << 3 | 2)
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            exited_children_ticks = int(fields[13]) + int(fields[14])
            seconds += exited_children_ticks / os.sysconf("SC_CLK_TCK")
            for children in Path(f"/proc/{pid}/task").glob("*/children"):
                pids.extend(map(int, children.read_text().split()))
    return seconds


def measure_cores(processes, seconds):
    """Sleeps, and returns the average number of cores that the processes used meanwhile."""
    before = cpu_seconds(processes)
    time.sleep(seconds)
    return (cpu_seconds(processes) - before) / seconds


def resident_bytes(processes):
    pages = sum(int(Path(f"/proc/{p.pid}/statm").read_text().split()[1]) for p in processes)
    return pages * os.sysconf("SC_PAGE_SIZE")


def print_header(*headings):
    """Starts a Markdown table."""
    print_row(*headings)
    print("|" + "---|" * len(headings))


def print_row(*cells):
    print(f"| {' | '.join(cells)} |")


def svg_text(x, y, content, attributes=""):
    return f'<text x="{x:.0f}" y="{y}"{attributes and " "}{attributes}>{content}</text>'


def svg_rectangle(x, y, width, height, colour):
    return f'<rect x="{x:.0f}" y="{y}" width="{width:.1f}" height="{height}" fill="{colour}"/>'
