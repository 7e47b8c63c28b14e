"""Node processes on loopback, and the operator's procedures."""

import os
import re
import subprocess
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException

# Bounds every wait. It is generous, because the machine may be heavily loaded.
WAIT_SECONDS_MAX = 300
REDIS_PORT_OFFSET = 20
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


class Node:
    def __init__(self, cluster, number, region):
        self.name, self.region = f"node-{number}", region
        self.port = cluster.base_port + number
        self.redis_port = self.port + REDIS_PORT_OFFSET
        self.directory = cluster.directory / self.name
        self.config = self.directory.with_suffix(".toml")
        self.log = cluster.logs / f"{self.name}.log"
        self.binary = cluster.binary
        self.process = None
        self.configure(redis_listen=f"127.0.0.1:{self.redis_port}")

    def configure(self, **settings):
        with self.config.open("a") as file:
            file.writelines(f'{key} = "{value}"\n' for key, value in settings.items())

    def start(self):
        with self.log.open("a") as file:
            command = [self.binary, "server", "--config", self.config]
            self.process = subprocess.Popen(command, stdout=file, stderr=file, env=ENVIRONMENT)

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

    def require_no_hints(self):
        require(not self.metrics().get("hints_pending"), f"{self.name} has pending hints")


class Cluster:
    def __init__(self, binary, directory, logs, base_port):
        self.binary, self.directory, self.logs, self.base_port = binary, directory, logs, base_port
        self.nodes = []
        logs.mkdir(parents=True)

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
        init = f"init --nodes 1 --regions {region} --base-port {self.base_port}"
        self.run(init, self.directory, *options)
        node = Node(self, 1, region)
        node.configure(memory_bytes="512 MiB")  # The documented minimum.
        self.nodes.append(node)
        node.start()
        retry(node.get, "/readyz")
        return node

    def stage_join(self, region):
        """Starts a new node, which inherits the shared settings of the existing ones."""
        self.run("enroll --region", region, self.directory)
        node = Node(self, len(self.nodes) + 1, region)
        self.nodes.append(node)
        node.start()
        retry(node.get, "/healthz")
        retry(self.run, "cluster join", node.directory / "node.json")

    def apply(self):
        def plan():
            output = self.run("cluster plan")
            command = re.search(r"cluster apply --version \d+ --plan \w+$", output, re.M)
            require(command, f"the plan cannot be applied:\n{output}")
            return command[0]

        self.run(retry(plan))
        retry(self.run, "cluster progress --follow")

    def wait_until_healthy(self):
        for node in self.nodes:
            node.require_running()
            retry(node.get, "/readyz")
        retry(self.run, "status --check")

    def kill(self):
        for node in self.nodes:
            node.kill()
