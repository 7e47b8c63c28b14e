"""Runs HAProxy with the configuration in docs/using/redis.md, in front of three real nodes."""

import csv
import json
import os
import re
import socket
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import redis
from nodes import Nodes, free_ports
from sites import eventually

GUIDE = Path(__file__).parents[2] / "docs/using/redis.md"


class HAProxy:
    """Has the configuration of the guide, with other addresses, and a socket for its state."""

    def __init__(self, nodes):
        [text] = re.findall(r"```haproxy\n(.*?)```", GUIDE.read_text(), re.S)
        # The ports of nodes that have not started yet look free, so take the last of seven.
        self.port = free_ports(7) + 6
        self.state = nodes.dir / "haproxy.socket"
        addresses = {"bind 127.0.0.1:6379": f"bind 127.0.0.1:{self.port}"}
        for number, port in enumerate(nodes.redis_ports, 1):
            addresses[f"10.0.0.{number}:6379"] = f"127.0.0.1:{port}"
        for theirs, ours in addresses.items():
            assert theirs in text
            text = text.replace(theirs, ours)
        self.config = nodes.dir / "haproxy.cfg"
        self.config.write_text(f"global\n    stats socket {self.state}\n{text}")

    @contextmanager
    def running(self):
        with subprocess.Popen([os.environ["HAPROXY"], "-dW", "-f", self.config]) as process:
            try:
                eventually(self.state.exists)
                yield self
            finally:
                process.terminate()

    def checks(self):
        """For each node: whether it gets clients, and how its last check has ended."""
        with socket.socket(socket.AF_UNIX) as state:
            state.connect(str(self.state))
            state.sendall(b"show stat\n")
            rows = list(csv.DictReader(state.makefile()))
        rows = [row for row in rows if row["svname"].startswith("node-")]
        return [f"{row['status']} {row['check_status']}" for row in rows]


@pytest.mark.parametrize("authentication", ["none", "token"])
def test_clients_get_only_to_nodes_that_can_serve_them(authentication):
    if "HAPROXY" not in os.environ:
        pytest.skip("needs a cluster of its own")
    options = ["--http-authentication", authentication, "--http-client-percent", "100"]
    with Nodes(os.environ["QUORATE_BINARY"], *options) as nodes:
        nodes.start_all()
        nodes.run("bucket", "create", "redis-0", "--kind", "redis")
        token = None
        if authentication == "token":
            create = "access create shop --role write --bucket redis-0 -o json"
            token = json.loads(nodes.run(*create.split()))["token"]

        with HAProxy(nodes).running() as proxy:

            def use_new_connections():
                """Returns the ports of the nodes that have served them."""
                ports = set()
                for _ in range(6):
                    with redis.Redis("127.0.0.1", proxy.port, password=token, retry=None) as client:
                        assert client.set("greeting", "hello")
                        # After NOSCRIPT, redis-py sends the script to this node, too.
                        assert client.register_script("return 7")() == 7
                        ports.add(client.info("server")["tcp_port"])
                return ports

            eventually(lambda: proxy.checks() == ["UP L7OK"] * 3, 30)
            assert use_new_connections() == set(nodes.redis_ports)

            nodes.kill(2)
            eventually(lambda: proxy.checks()[2] == "DOWN L4CON", 30)
            for port in nodes.redis_ports[:2]:
                # Until a node notices the loss, the outcome of a SET may be unknown.
                with redis.Redis("127.0.0.1", port, password=token, retry=None) as client:
                    with suppress(redis.ResponseError):
                        client.set("greeting", "hello")
            assert use_new_connections() == set(nodes.redis_ports[:2])

            # The last node accepts connections, but has no quorum.
            nodes.kill(1)
            eventually(lambda: proxy.checks()[0] == "DOWN L7RSP", 30)

            nodes.start_all()
            eventually(lambda: proxy.checks() == ["UP L7OK"] * 3, 30)
