"""Runs the shop of the guide "An order, step by step", and kills it."""

from __future__ import annotations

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

import pytest

from quorate_client import Client, ConditionError, ProblemError

GUIDE = Path(__file__).parents[3] / "docs/using/an-order.md"
BUCKETS = ["carts", "orders", "open", "stock", "taken"]
STOCK = {"tea": 25, "milk": 40}

# Customers buy one tea and two milks, again and again.
BUSY = """
import itertools
from quorate_client import Client
import shop

print("open", flush=True)
with Client() as client:
    shop.finish_open_orders(client)
    for number in itertools.count():
        customer = f"customer {number % 3}"
        shop.add_to_cart(client, customer, "tea")
        shop.add_to_cart(client, customer, "milk", 2)
        shop.finish(client, shop.buy(client, customer))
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
            client.bucket("stock").counter(item).add(count)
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
            assert len(list(client.bucket("orders").keys("ada/"))) == count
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
        assert list(client.bucket("open").keys()) == []
        sold = dict.fromkeys(STOCK, 0)
        states = []
        for entry in client.bucket("orders").range():
            order = entry.json()
            states.append(order["state"])
            for item, count in order["items"].items():
                sold[item] += count if order["state"] == "confirmed" else 0
        assert "confirmed" in states
        assert set(states) <= {"confirmed", "sold out"}
        for item, count in STOCK.items():
            left = client.bucket("stock").counter(item).get()
            assert left >= 0
            assert left + sold[item] == count, item
            taken = client.bucket("taken").range(f"{item}/")
            assert sum(entry.json() for entry in taken) == sold[item]
