"""Sessions: later requests see at least what earlier ones have read and written."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable


class SessionTokens:
    """The tokens of earlier answers for one key. The next request has to send all of them.

    There are several if requests ran at the same time. Each step below is atomic, so threads can
    share a session.
    """

    def __init__(self, tokens: Iterable[str] = ()) -> None:
        self._tokens = dict.fromkeys(tokens)

    def tokens(self) -> list[str]:
        return list(self._tokens)

    def store(self, sent: list[str], token: str | None) -> None:
        """Stores the token of an answer. It replaces the tokens that the request sent."""
        # A refusal has no token. The earlier ones stay valid.
        if token is None:
            return
        self._tokens[token] = None
        for old in sent:
            if old != token:
                self._tokens.pop(old, None)


class Session:
    """What one user has seen.

    For each key, a read in a session returns everything that was read or written in it before, or
    what has replaced it. A put without a context replaces what the session has seen. There are no
    guarantees for listings, batches and watches.

    `str(session)` is its text. Another process continues the session with `Session(text)`.
    """

    def __init__(self, text: str = "") -> None:
        self._keys: dict[tuple[str, str], SessionTokens] = {}
        if text:
            try:
                for name, key, *tokens in json.loads(base64.urlsafe_b64decode(text)):
                    self._keys[name, key] = SessionTokens(tokens)
            except (TypeError, ValueError) as error:
                raise ValueError(f"not a session, or not all of it: {error}") from error

    def key(self, bucket: str, key: str) -> SessionTokens:
        """What the session has seen of a key."""
        return self._keys.setdefault((bucket, key), SessionTokens())

    def __str__(self) -> str:
        keys = [[*key, *session.tokens()] for key, session in list(self._keys.items())]
        return base64.urlsafe_b64encode(json.dumps(keys).encode()).decode()
