"""Runs the shop of the guide "Tutorial: order processing", and kills it."""

from __future__ import annotations

import json
import os
import random
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Barrier
from types import ModuleType
from typing import Any
from urllib.request import Request, urlopen

import pytest
from quorate_client import Client, ConditionError, ProblemError, QuorateError

GUIDE = Path(__file__).parents[3] / "docs/using/an-order.md"
BUCKETS = ["shop-carts", "shop-orders", "shop-open", "shop-stock", "shop-taken"]
STOCK = {"tea": 25, "milk": 40}

# Customers buy one tea and two milks, again and again.
BUSY = """
import itertools
from quorate_client import Client
import shop

with Client() as client:
    shop.finish_open_orders(client)
    for number in itertools.count():
        customer = f"customer {number % 3}"
        shop.add_to_cart(client, customer, "tea")
        shop.add_to_cart(client, customer, "milk", 2)
        shop.finish(client, shop.buy(client, customer))
        if number == 0:
            print("open", flush=True)
"""


@pytest.fixture
def shop(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The module with the code of the guide. Its buckets have the items of `STOCK`."""
    code = "\n\n".join(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    (tmp_path / "shop.py").write_text(code)
    (tmp_path / "client.toml").write_text(f'urls = ["{url}"]')
    monkeypatch.setenv("QUORATE_CONFIG", str(tmp_path / "client.toml"))
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), *sys.path]))
    module = ModuleType("shop")
    exec(code, module.__dict__)
    with Client(url, timeout=30) as client:
        for name in BUCKETS:
            with suppress(ProblemError):  # It does not exist yet.
                client.bucket(name).drop()
        module.__dict__["set_up"](client)
        for item, count in STOCK.items():
            client.bucket("shop-stock").counter(item).add(count)
        yield module
        for name in BUCKETS:
            client.bucket(name).drop()


def test_of_two_clicks_one_gets_the_cart(url: str, shop: Any) -> None:
    def click(start: Barrier) -> Any:
        with Client(url) as client:
            start.wait()
            try:
                return shop.buy(client, "ada")
            except ConditionError:
                return None

    with Client(url) as client, ThreadPoolExecutor(2) as pool:
        for count in range(1, 11):
            shop.add_to_cart(client, "ada", "tea")
            start = Barrier(2)
            clicks = [pool.submit(click, start) for _ in range(2)]
            assert sum(done.result() is not None for done in clicks) == 1
            assert len(list(client.bucket("shop-orders").keys("ada/"))) == count
            assert shop.buy(client, "ada") is None


def test_the_shop_can_be_killed_at_any_moment(url: str, shop: Any, tmp_path: Path) -> None:
    for _ in range(8):
        command = [sys.executable, "-c", BUSY]
        with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as process:
            assert process.stdout and process.stdout.readline() == b"open\n"
            time.sleep(random.random() * 0.7)
            assert process.poll() is None, "the shop has failed"
            process.kill()

    with Client(url, timeout=30) as client:
        shop.finish_open_orders(client)
        assert list(client.bucket("shop-open").keys()) == []
        sold = dict.fromkeys(STOCK, 0)
        states = []
        for entry in client.bucket("shop-orders").range():
            order = entry.json()
            states.append(order["state"])
            for item, count in order["items"].items():
                sold[item] += count if order["state"] == "confirmed" else 0
        assert "confirmed" in states
        assert set(states) <= {"confirmed", "sold out"}
        for item, count in STOCK.items():
            left = client.bucket("shop-stock").counter(item).get()
            assert left >= 0
            assert left + sold[item] == count, item
            taken = client.bucket("shop-taken").range(f"{item}/")
            assert sum(entry.json() for entry in taken) == sold[item]


@pytest.fixture
def regions(pytestconfig: pytest.Config, tmp_path: Path) -> Iterator[list[str]]:
    """The URLs of a new cluster with one node each in the regions `eu` and `us`."""
    binary = pytestconfig.getoption("binary")
    if not binary:
        pytest.skip("it needs --binary")
    options = "dev --nodes 2 --regions eu,us --http-port 0 --redis-port 0 -o json".split()
    # Only simulated links can be cut.
    options += ["--latency", "eu:us=1ms"]
    env = {"XDG_STATE_HOME": str(tmp_path), "TMPDIR": str(tmp_path)}
    with subprocess.Popen([binary, *options], env=env, stdout=subprocess.PIPE, text=True) as dev:
        try:
            urls: list[str] = []
            while len(urls) < 2:
                assert dev.stdout and (line := dev.stdout.readline()), "the cluster did not start"
                urls += re.findall(r'"url": *"([^"]+)"', line)
            yield urls
        finally:
            dev.terminate()


def test_the_last_item_is_sold_once_in_a_partition(shop: Any, regions: list[str]) -> None:
    def cut_off(*names: str) -> None:
        route = f"{regions[0]}/v1/cluster/experiment"
        body = json.dumps({"partitioned": names}).encode()
        request = Request(route, body, {"Content-Type": "application/json"}, method="PUT")
        urlopen(request, timeout=30).close()

    with Client(regions[0], timeout=30) as eu, Client(regions[1], timeout=30) as us:
        shop.set_up(eu)
        eu.bucket("shop-stock").counter("tea").add(1, w="all")
        shop.add_to_cart(eu, "ada", "tea")
        shop.add_to_cart(us, "bob", "tea")
        first, second = shop.buy(eu, "ada"), shop.buy(us, "bob")
        # The home region has acknowledged the order, and replicates it asynchronously.
        deadline = time.monotonic() + 30
        while not us.bucket("shop-orders").get(second):
            assert time.monotonic() < deadline, "the order has not reached its region"
            time.sleep(0.01)

        cut_off("us")
        assert shop.finish(eu, first)
        with Client(regions[1], timeout=3) as isolated:
            # The later attempts come after the node has detected the partition.
            for _ in range(3):
                with pytest.raises(QuorateError):
                    shop.finish(isolated, second)

        cut_off()
        assert us.bucket("shop-stock").counter("tea").get() == 0
        assert not shop.finish(us, second)
