"""Runs the rate limiter of the guide, for 30 clients at once."""

from __future__ import annotations

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest

GUIDE = Path(__file__).parents[3] / "docs/using/values.md"
CLIENTS = 30
WINDOWS = 10


def limiter_of(node: str, config: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], bool]:
    """The function in the guide, which uses this node."""
    config.write_text(f'urls = ["{node}"]')
    monkeypatch.setenv("QUORATE_CONFIG", str(config))
    examples = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    [example] = [example for example in examples if "def is_allowed" in example]
    names: dict[str, Any] = {}
    exec(example, names)
    limiter: Callable[[str], bool] = names["is_allowed"]
    return limiter


def test_five_of_thirty_requests_are_allowed(
    nodes: list[str], key: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limiters = [limiter_of(node, tmp_path / "client.toml", monkeypatch) for node in nodes]
    start = Barrier(CLIENTS)

    def ask(client: int) -> list[bool]:
        allowed = []
        for window in range(WINDOWS):
            start.wait()
            allowed.append(limiters[client % len(limiters)](f"{key}-{window}"))
        return allowed

    with ThreadPoolExecutor(CLIENTS) as threads:
        responses = list(threads.map(ask, range(CLIENTS)))
    assert [sum(window) for window in zip(*responses)] == [5] * WINDOWS
