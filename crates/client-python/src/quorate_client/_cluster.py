"""Cluster discovery from the environment."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from typing import Any, NamedTuple

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

# Where `quorate init` writes the first token, relative to `client.toml`.
_TOKEN_FILE = "client/token.header"


def _read_text(file: Path) -> str:
    """Reads UTF-8 or UTF-16, with or without a byte order mark."""
    content = file.read_bytes()
    try:
        return content.decode(json.detect_encoding(content))
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ValueError(f"invalid text in line {line} of {file}; save it as UTF-8") from None


class Cluster(NamedTuple):
    """What a `client.toml` provides."""

    urls: list[str]
    directory: Path

    def token(self) -> str | None:
        """The token for `urls`, if there is one that this user may read."""
        file = self.directory / _TOKEN_FILE
        try:
            text = _read_text(file)
        except (FileNotFoundError, PermissionError):
            return None
        header = re.fullmatch(r"Authorization: Bearer (\S+)\s*", text)
        if not header:
            raise ValueError(f"invalid token file {file}: expected 'Authorization: Bearer TOKEN'")
        return header[1]


def find() -> Cluster:
    """Reads the `client.toml` in `QUORATE_CONFIG`, or that of the user's `quorate dev`."""
    file = os.environ.get("QUORATE_CONFIG") or _dev_config()
    if not file:
        raise ValueError(
            "no cluster configured; pass a node URL, set QUORATE_CONFIG to a client.toml, "
            "or start `quorate dev`"
        )
    try:
        config = tomllib.loads(_read_text(Path(file)))
    except OSError as error:
        raise ValueError(
            f"cannot read {file} ({error.strerror}); set QUORATE_CONFIG to a client.toml"
        ) from error
    urls: list[str] = config.get("urls", [])
    if not urls:
        raise ValueError(f'{file} has no URLs; add a line such as urls = ["http://node-1:8080"]')
    return Cluster(urls, Path(file).parent)


def _dev_config() -> str | None:
    """The `client.toml` of the running `quorate dev`."""
    import fcntl  # There is no such module on Windows.
    import json

    state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    try:
        with open(Path(state) / "quorate/dev.json") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                # The cluster holds the lock while it runs.
                cluster: dict[str, Any] = json.load(file)
                return str(cluster["client_config"])
    except OSError:
        pass
    return None
