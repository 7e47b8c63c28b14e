"""Runs a command under a Redis lock, again and again for ten seconds.

usage: with_lock.py redis-py|redlock ADDRESS,... COMMAND...
"""

import contextlib
import logging
import random
import subprocess
import sys
import time

import pottery
import redis

# The lease outlasts the slowest response and the longest command together.
LEASE_SECONDS = 15
TIMEOUT_SECONDS = 5


def run_once(library, node, command):
    if library == "redlock":
        # All nodes have the same data, so the cluster is one master.
        lock = pottery.Redlock(key="file", masters={node}, auto_release_time=LEASE_SECONDS)
    else:
        lock = node.lock("file", timeout=LEASE_SECONDS)
    if lock.acquire(blocking=False):
        subprocess.run(command, check=True)
        lock.release()


def main():
    library, addresses, *command = sys.argv[1:]
    logging.disable()
    nodes = [
        redis.Redis.from_url(f"redis://{address}/2", socket_timeout=TIMEOUT_SECONDS)
        for address in addresses.split(",")
    ]
    until = time.monotonic() + 10
    while time.monotonic() < until:
        with contextlib.suppress(redis.RedisError, pottery.PrimitiveError):
            run_once(library, random.choice(nodes), command)
        time.sleep(random.uniform(0, 0.1))


main()
