"""Cluster discovery from the environment."""

from __future__ import annotations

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


class Cluster(NamedTuple):
    """What a `client.toml` provides."""

    urls: list[str]
    directory: Path

    def token(self) -> str | None:
        """The token for `urls`, if there is one that this user may read."""
        file = self.directory / _TOKEN_FILE
        try:
            text = file.read_text(encoding="ascii", errors="replace")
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
    config = tomllib.loads(Path(file).read_text())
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
