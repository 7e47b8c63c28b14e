"""Starts the sites of the tests, and visits them."""

import os
import random
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from ipaddress import IPv4Address
from pathlib import Path

import requests

HERE = Path(__file__).parent
COMMANDS = {
    "django": [sys.executable, HERE / "django_app.py"],
    "flask": [sys.executable, HERE / "flask_app.py"],
    "express": ["node", "express_app.js"],
}


@contextmanager
def start_sites(urls):
    """Starts each site once for each address of Redis, and returns their own addresses."""
    with ExitStack() as stack:
        regions = []
        for url in urls:
            regions.append({})
            for name, command in COMMANDS.items():
                process = subprocess.Popen(
                    command,
                    env={**os.environ, "REDIS_URL": url},
                    cwd=os.environ["NODE_DIR"],
                    stdout=subprocess.PIPE,
                    text=True,
                )
                stack.enter_context(process)
                stack.callback(process.terminate)
                regions[-1][name] = process
        # Each process prints its port when it is ready.
        yield [
            {
                name: f"http://127.0.0.1:{int(process.stdout.readline())}"
                for name, process in processes.items()
            }
            for processes in regions
        ]


class Visitor:
    """A browser with its own cookies and its own address."""

    def __init__(self, site):
        self.site = site
        self.session = requests.Session()
        # Random, so that no limit of an earlier run applies
        self.session.headers["X-Forwarded-For"] = str(IPv4Address(random.getrandbits(32)))
        # Node.js closes a connection after five idle seconds. If a request is sent at that moment,
        # a real browser repeats it, but `requests` fails.
        self.session.headers["Connection"] = "close"

    def get(self, path):
        return self.session.get(f"{self.site}/{path}", timeout=10)

    def reload(self, path):
        """Asks again while the site has an error, as its user would."""
        deadline = time.monotonic() + 10
        while (response := self.get(path)).status_code >= 500:
            print(f"{response.url}: {response.status_code} {response.text[:500]}")
            assert time.monotonic() < deadline
            time.sleep(0.1)
        return response

    def copy(self, site=None):
        other = Visitor(site or self.site)
        other.session.headers.update(self.session.headers)
        other.session.cookies.update(self.session.cookies)
        return other


def eventually(condition, seconds=10):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"The condition was not met within {seconds} s."
        time.sleep(0.05)
