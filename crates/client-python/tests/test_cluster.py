"""How a client without URLs finds its cluster."""

from __future__ import annotations

import fcntl
import json
from pathlib import Path

import pytest
from quorate_client import Client, _cluster


def test_the_running_dev_cluster_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUORATE_CONFIG", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    config = tmp_path / "client.toml"
    config.write_text('endpoints = ["127.0.0.1:7401"]\nurls = ["http://a", "http://b"]\n')
    state = tmp_path / "quorate/dev.json"
    state.parent.mkdir()
    state.write_text(json.dumps({"pid": 1, "client_config": str(config)}))
    with pytest.raises(ValueError, match="start `quorate dev`"):
        Client()
    with state.open() as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        assert _cluster.find().urls == ["http://a", "http://b"]
        Client()


def test_a_configuration_without_urls_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "client.toml"
    config.write_text('endpoints = ["127.0.0.1:7401"]\n')
    monkeypatch.setenv("QUORATE_CONFIG", str(config))
    with pytest.raises(ValueError, match="has no URLs"):
        Client()


def test_an_invalid_token_file_is_named_but_not_quoted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = tmp_path / "client.toml"
    config.write_text('urls = ["http://a"]\n')
    monkeypatch.setenv("QUORATE_CONFIG", str(config))
    (tmp_path / "client").mkdir()
    (tmp_path / "client/token.header").write_text("quorate-access-1.abc\n")
    with pytest.raises(ValueError, match="token.header: expected") as error:
        Client()
    assert "quorate-access" not in str(error.value)
    Client(token="another")
