"""Session guarantees: read-your-writes and monotonic reads."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable


class SessionTokens:
    """The session tokens for one key. The next request must send all of them.

    Concurrent requests produce several tokens. Each step is atomic, so sessions are thread-safe.
    """

    def __init__(self, tokens: Iterable[str] = ()) -> None:
        self._tokens = dict.fromkeys(tokens)

    def tokens(self) -> list[str]:
        return list(self._tokens)

    def store(self, sent: list[str], token: str | None) -> None:
        """Replaces the tokens that a request sent with the token from its response."""
        # A rejection has no token. The earlier ones stay valid.
        if token is None:
            return
        self._tokens[token] = None
        for old in sent:
            if old != token:
                self._tokens.pop(old, None)


class Session:
    """Read-your-writes and monotonic reads for one user, per key.

    A put without a context replaces the values that the session has observed. Listings, batches and
    watches do not support sessions.

    `str(session)` serializes it, and `Session(text)` resumes it, for example in another process.
    """

    def __init__(self, text: str = "") -> None:
        self._keys: dict[tuple[str, str], SessionTokens] = {}
        if text:
            try:
                for name, key, *tokens in json.loads(base64.urlsafe_b64decode(text)):
                    self._keys[name, key] = SessionTokens(tokens)
            except (TypeError, ValueError) as error:
                raise ValueError(f"invalid or truncated session: {error}") from error

    def key(self, bucket: str, key: str) -> SessionTokens:
        """Returns the session tokens for a key."""
        return self._keys.setdefault((bucket, key), SessionTokens())

    def __str__(self) -> str:
        keys = [[*key, *session.tokens()] for key, session in list(self._keys.items())]
        return base64.urlsafe_b64encode(json.dumps(keys).encode()).decode()
