"""Machines as processes on loopback, and the operator's procedures."""

import os
import re
import subprocess
import time
import tomllib
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from .degrade import Control, build_library

# Bounds every wait. It is generous, because the host may be heavily loaded. A warning about backups
# can also outlast a clock skew until the node's next check, five minutes later.
WAIT_SECONDS_MAX = 420
NODES_PER_MACHINE = 2
REDIS_PORT_OFFSET = 50
ENVIRONMENT = {k: v for k, v in os.environ.items() if not k.startswith("QUORATE_")}


class Failure(Exception):
    pass


TRANSIENT = (Failure, OSError, HTTPException)


def log(message):
    print(f"{time.strftime('%T')} {message}\n", end="", flush=True)


def require(condition, message):
    if not condition:
        raise Failure(message)


def retry(action, *arguments):
    """Repeats the action until it succeeds, and returns its result."""
    deadline, pause = time.monotonic() + WAIT_SECONDS_MAX, 0.25
    while True:
        try:
            return action(*arguments)
        except TRANSIENT as error:
            require(time.monotonic() < deadline, f"timeout after {WAIT_SECONDS_MAX} s: {error}")
        time.sleep(pause)
        pause = min(2 * pause, 3)


class Endpoint:
    """The HTTP address of a node or a machine."""

    def __init__(self, name, address):
        self.name, self.port = name, int(address.rpartition(":")[2])

    def get(self, path):
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=3)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            body = response.read().decode()
        require(response.status == 200, f"{self.name}{path}: {body}")
        return body

    def metrics(self):
        """Metrics by name, without the prefix, and summed over their labels."""
        sums = {}
        for name, value in re.findall(r"^quorate_(\w+).* (\S+)$", self.get("/metrics"), re.M):
            sums[name] = sums.get(name, 0) + float(value)
        return sums


class Node(Endpoint):
    def __init__(self, cluster, name, settings):
        super().__init__(name, settings["quic_listen"])
        self.directory = cluster.directory / name


class Machine(Endpoint):
    """One process with several nodes. Clients use only the machine's addresses."""

    def __init__(self, cluster, name, region):
        self.config = cluster.directory / f"{name}.toml"
        settings = tomllib.loads(self.config.read_text())
        super().__init__(name, settings["machine_http_listen"])
        self.region = region
        self.redis_port = self.port + REDIS_PORT_OFFSET
        self.nodes = [Node(cluster, *table) for table in settings["nodes"].items()]
        self.log = cluster.logs / f"{name}.log"
        self.binary = cluster.binary
        self.process = None
        control_file = cluster.directory / f"{name}.faults"
        self.control = Control.create(control_file)
        self.environment = ENVIRONMENT | {
            "LD_PRELOAD": str(cluster.fault_library),
            "FAULT_CONTROL": str(control_file),
            "QUORATE_HTTP_AUTHENTICATION": "none",
            "QUORATE_AUTO_CREATE_BUCKETS": "true",
        }
        self.configure(machine_redis_listen=f"127.0.0.1:{self.redis_port}")
        for node in self.nodes:
            self.configure(node, http_listen=f"127.0.0.1:{node.port}")

    def configure(self, node=None, **settings):
        """Adds settings for one node, or for all of them."""
        heading = f"[nodes.{node.name}]\n" if node else ""
        lines = "".join(f'{key} = "{value}"\n' for key, value in settings.items())
        self.config.write_text(self.config.read_text().replace(heading, heading + lines, 1))

    def start(self):
        with self.log.open("a") as file:
            command = [self.binary, "server", "--config", self.config]
            self.process = subprocess.Popen(command, stdout=file, stderr=file, env=self.environment)

    def require_running(self):
        code = self.process.poll()
        require(code is None, f"{self.name} exited with {code}; see {self.log}")

    def stop(self):
        self.require_running()
        self.process.terminate()
        code = self.process.wait(WAIT_SECONDS_MAX)
        require(code == 0, f"{self.name} exited with {code} after SIGTERM")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def require_no_hints(self):
        require(not self.metrics().get("hints_pending"), f"{self.name} has pending hints")


class Cluster:
    def __init__(self, binary, directory, logs, base_port):
        self.binary, self.directory, self.logs, self.base_port = binary, directory, logs, base_port
        self.machines = []
        logs.mkdir(parents=True)
        self.fault_library = build_library(logs)

    def run(self, words, *arguments):
        """Runs a `quorate` command, logs it, and returns its output."""
        command = [*words.split(), *map(str, arguments)]
        result = subprocess.run(
            [self.binary, *command],
            env=ENVIRONMENT | {"QUORATE_CONFIG": str(self.directory / "client.toml")},
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS_MAX,
        )
        transcript = f"quorate {' '.join(command)}\n{result.stdout}{result.stderr}"
        with (self.logs / "commands.log").open("a") as file:
            file.write(f"{time.strftime('%T')} {transcript}")
        require(result.returncode == 0, transcript)
        return result.stdout + result.stderr

    def create(self, region, *options):
        """Starts the first machine."""
        shape = f"--nodes {NODES_PER_MACHINE} --nodes-per-machine {NODES_PER_MACHINE}"
        init = f"init {shape} --regions {region} --base-port {self.base_port}"
        self.run(init, self.directory, *options)
        machine = self.add_machine(region)
        machine.configure(memory_bytes="512 MiB")  # The documented minimum.
        machine.start()
        retry(machine.get, "/readyz?all")
        return machine

    def stage_join(self, region):
        """Starts a new machine, which inherits the shared settings of the existing ones."""
        self.run(f"enroll --nodes {NODES_PER_MACHINE} --region", region, self.directory)
        machine = self.add_machine(region)
        machine.start()
        for node in machine.nodes:
            retry(node.get, "/healthz")
        retry(self.run, "cluster join", machine.config.with_suffix(".json"))

    def add_machine(self, region):
        self.machines.append(Machine(self, f"machine-{len(self.machines) + 1}", region))
        return self.machines[-1]

    def apply(self):
        def plan():
            output = self.run("cluster plan")
            command = re.search(r"cluster apply --version \d+ --plan \w+$", output, re.M)
            require(command, f"the plan cannot be applied:\n{output}")
            return command[0]

        self.run(retry(plan))
        retry(self.run, "cluster progress --follow")

    def wait_until_healthy(self):
        for machine in self.machines:
            machine.require_running()
            retry(machine.get, "/readyz?all")
        retry(self.run, "status --check")

    def kill(self):
        for machine in self.machines:
            machine.kill()
