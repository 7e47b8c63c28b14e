"""A cluster of real processes with ports for Redis clients. It needs no packages."""

import os
import re
import socket
import subprocess
import tempfile
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

# Nodes and commands read variables with this prefix as settings.
ENVIRONMENT = {name: text for name, text in os.environ.items() if not name.startswith("QUORATE_")}
# Unless a test says otherwise, clients need no token, and a write creates its bucket.
OPEN_SETTINGS = {"QUORATE_HTTP_AUTHENTICATION": "none", "QUORATE_AUTO_CREATE_BUCKETS": "true"}
ENVIRONMENT |= OPEN_SETTINGS
NO_PROXY = urllib.request.ProxyHandler({})
# See tests/src/ports.rs for how tests reserve ports.
PORT_BLOCKS = range(10_000, 16_000, 30)
FIRST_LOCK_PORT = 9_800


def reserve_ports():
    """Yields free ports, which stay reserved until this process exits."""
    with ExitStack() as locks:
        for lock_port, first in enumerate(PORT_BLOCKS, FIRST_LOCK_PORT):
            with suppress(OSError):
                lock = locks.enter_context(socket.socket(type=socket.SOCK_DGRAM))
                lock.bind(("127.0.0.1", lock_port))
                yield from filter(is_free, range(first, first + PORT_BLOCKS.step))


def is_free(port):
    with suppress(OSError), socket.create_server(("127.0.0.1", port)):
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.bind(("127.0.0.1", port))
            return True
    return False


UNUSED_PORTS = reserve_ports()


def free_ports(count):
    """Reserves consecutive ports, and returns the first."""
    while True:
        ports = [next(UNUSED_PORTS) for _ in range(count)]
        if ports[-1] - ports[0] == count - 1:
            return ports[0]


class Nodes:
    """Creates the files of nodes, numbered from 0. Leaving `with` stops and removes them."""

    def __init__(self, binary, *options, count=3, regions=(), first_port=None, settings=None):
        """`settings` are environment variables for the servers."""
        self.binary = binary
        self.environment = ENVIRONMENT | (settings or {})
        self.options = options
        # Additional options for single nodes.
        self.node_options = {}
        self.processes = {}
        self.temporary = tempfile.TemporaryDirectory(prefix="quorate-redis-")
        self.dir = Path(self.temporary.name)
        first = first_port or free_ports(2 * count)
        self.http_ports = list(range(first, first + count))
        self.redis_ports = [port + count for port in self.http_ports]
        layout = ["--nodes", count, *(f"--regions={region}" for region in regions)]
        self.run("init", self.dir / "cluster", *layout, "--base-port", first - 1)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for node in list(self.processes):
            self.kill(node)
        self.temporary.cleanup()

    def run(self, *arguments):
        """Runs a command of `quorate`, and returns its output."""
        environment = {**ENVIRONMENT, "QUORATE_CONFIG": str(self.dir / "cluster/client.toml")}
        command = [self.binary, *map(str, arguments)]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self, node):
        config = self.dir / f"cluster/node-{node + 1}.toml"
        listen = ["--redis-listen", f"127.0.0.1:{self.redis_ports[node]}"]
        options = [*listen, *self.options, *self.node_options.get(node, [])]
        self.spawn(node, f"node-{node + 1}", "server", "--config", config, *options)

    def spawn(self, key, name, *arguments):
        with open(self.dir / f"{name}.log", "ab") as log:
            command = [self.binary, *arguments]
            process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
            self.processes[key] = process

    def start_gateway(self):
        """Starts a gateway for the running nodes, and waits until it is ready."""
        self.gateway_port = free_ports(2)
        redis, http = [f"127.0.0.1:{self.gateway_port + n}" for n in range(2)]
        options = ["--config", self.dir / "cluster/client.toml", "--http-listen", http]
        self.spawn("gateway", "gateway", "gateway", *options, "--redis-listen", redis)
        deadline = time.monotonic() + 60
        while True:
            try:
                with urllib.request.build_opener(NO_PROXY).open(f"http://{http}/readyz", None, 60):
                    return
            except OSError:
                assert time.monotonic() < deadline, "The gateway is not ready."
                time.sleep(0.05)

    def start_all(self):
        """Starts the nodes that do not run, and waits until all are ready."""
        for node in range(len(self.http_ports)):
            if node not in self.processes or self.processes[node].poll() is not None:
                self.start(node)
        for port in self.http_ports:
            self.run("ready", "--endpoint", f"127.0.0.1:{port}", "--timeout", "60s")

    def metric(self, node, name):
        url = f"http://127.0.0.1:{self.http_ports[node]}/metrics"
        with urllib.request.build_opener(NO_PROXY).open(url, None, 60) as response:
            page = response.read().decode()
        return float(re.search(rf"^quorate_{name}\S* (\S+)$", page, re.M)[1])

    def stop(self, node):
        """Stops a node as an operator does."""
        self.processes[node].terminate()
        assert self.processes[node].wait(90) == 0

    def kill(self, node):
        process = self.processes.pop(node)
        process.kill()
        process.wait()
