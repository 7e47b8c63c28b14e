"""How a client without URLs finds its cluster."""

from __future__ import annotations

import fcntl
import json
from pathlib import Path

import pytest
from quorate_client import Client, ProblemError, _cluster, _sending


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


def test_an_unreadable_configuration_names_the_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for path in (tmp_path, tmp_path / "missing.toml"):
        monkeypatch.setenv("QUORATE_CONFIG", str(path))
        with pytest.raises(ValueError, match="set QUORATE_CONFIG to a client.toml"):
            Client()


def test_a_token_may_be_a_whole_header() -> None:
    for token in ("abc", "Bearer abc", "Authorization: Bearer abc\n"):
        assert _sending._authorization(token) == {"Authorization": "Bearer abc"}


def test_a_missing_token_is_explained() -> None:
    document = {
        "type": "urn:quorate:problem:unauthenticated",
        "title": "Authentication required",
        "detail": "authentication required; send 'Authorization: Bearer TOKEN'.",
        "status": 401,
    }
    message = str(ProblemError(document, is_write=False))
    assert "token=" in message and "token.header" in message
