"""HTTP/1.1 messages, without I/O. `httptools` parses the responses.

Complete HTTP libraries need at least twice its CPU time, and `httpx` about ten times. Those in C or
Rust do their own I/O, which gevent cannot patch. The others are only blocking or only for
`asyncio`, so the client would need two, with different rules for what was sent.
"""

from __future__ import annotations

import gzip
import json
import re
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple
from urllib.parse import quote

import httptools

# With one of these characters, a header value could end its header or its request.
CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
# The limit for the status line and the headers of a response. A node sends far less.
HEAD_BYTES_MAX = 1 << 20
END_OF_HEAD = b"\r\n\r\n"


class TransportError(Exception):
    """No valid response has arrived. The server may have received the request."""

    def __init__(self, reason: str, is_timeout: bool = False) -> None:
        super().__init__(reason)
        self.is_timeout = is_timeout


class ConnectError(TransportError):
    """No connection was established, so no part of the request was sent."""


class HttpRequest(NamedTuple):
    """One attempt of a request. The path and all names must be valid in HTTP as they are."""

    method: str
    path: str
    params: Mapping[str, Any]
    headers: Mapping[str, str]
    content: bytes = b""

    def encode(self) -> bytes:
        """Returns the bytes to send. Raises `ValueError` if a header cannot hold its value."""
        target = self.path
        if self.params:
            target += "?" + "&".join(map(_encode_param, self.params.items()))
        lines = [f"{self.method} {target} HTTP/1.1"]
        for name, value in self.headers.items():
            if CONTROL_CHARACTER.search(value):
                raise ValueError(f"invalid value for the header {name}: it has a control character")
            # Formatting would turn a member of a string enum into its name.
            lines.append(name + ": " + value)
        if self.method in ("POST", "PUT") or self.content:
            lines.append(f"Content-Length: {len(self.content)}")
        return "\r\n".join(lines).encode() + END_OF_HEAD + self.content


def _encode_param(param: tuple[str, Any]) -> str:
    name, value = param
    if isinstance(value, bool):
        value = "true" if value else "false"
    text = value if isinstance(value, str) else str(value)
    return f"{name}={quote(text, safe='')}"


@dataclass
class Response:
    status: int
    headers: dict[str, str]
    """With lowercase names. Of a repeated header, only the last value is kept."""
    content: bytes = b""
    reason: str = ""

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300

    def json(self) -> Any:
        return json.loads(self.content)

    def set_body(self, body: bytes) -> None:
        """Sets `content`, and decompresses it if necessary."""
        encoding = self.headers.get("content-encoding", "").lower()
        if encoding == "gzip":
            try:
                body = gzip.decompress(body)
            except (gzip.BadGzipFile, EOFError, zlib.error) as error:
                raise TransportError(f"invalid compressed response: {error}") from error
        elif body and encoding not in ("", "identity"):
            raise TransportError(f"invalid response: unsupported content encoding '{encoding}'")
        self.content = body


class ResponseParser:
    """Collects the response to one request from the bytes of a connection."""

    def __init__(self) -> None:
        self.response: Response | None = None
        """The response without its body, once its headers have arrived."""
        self.is_complete = False
        self.allows_reuse = False
        """Whether the server accepts another request after this response."""
        self._head = b""
        self._start_message()

    def _start_message(self) -> None:
        self._reason: list[bytes] = []
        self._headers: dict[bytes, bytes] = {}
        self._body: list[bytes] = []
        self._events: list[str] = []
        # `httptools` turns an exception in a callback into a parser error, even one from a signal
        # handler. These callbacks run no Python code, so no signal handler can interrupt them.
        callbacks = SimpleNamespace(
            on_message_begin=partial(self._events.append, "begin"),
            on_status=self._reason.append,
            on_header=self._headers.__setitem__,
            on_body=self._body.append,
            on_message_complete=partial(self._events.append, "end"),
        )
        self._parser = httptools.HttpResponseParser(callbacks)

    def feed(self, data: bytes) -> None:
        """Takes the next bytes, or `b""` at the end of the connection."""
        if not data:
            self._on_end_of_input()
            return
        while data and not self.response:
            data = self._feed_head(data)
        if data:
            self._parse(data)
        # The parser would mix a second response into the first.
        if self._events.count("begin") > 1:
            raise TransportError("invalid response: more data follows it")
        self.is_complete = "end" in self._events

    def take_body(self) -> bytes:
        """Returns the part of the body that has arrived since the last call."""
        body = b"".join(self._body)
        self._body.clear()
        return body

    def _feed_head(self, data: bytes) -> bytes:
        """Parses the status line and the headers once they are complete. Returns what follows."""
        self._head += data
        head, end, rest = self._head.partition(END_OF_HEAD)
        if len(head) > HEAD_BYTES_MAX:
            raise TransportError("invalid response: its headers are too large")
        if not end:
            return b""
        self._head = b""
        self._parse(head + end)
        status = self._parser.get_status_code()
        if status < 200:
            # An interim response, such as `100 Continue`, precedes the real one.
            self._start_message()
            return rest
        headers = {
            name.decode().lower(): value.rstrip(b" \t").decode(errors="replace")
            for name, value in self._headers.items()
        }
        reason = b"".join(self._reason).decode(errors="replace")
        self.response = Response(status, headers, reason=reason)
        # `should_keep_alive` of the parser is valid only during a callback.
        will_close = "close" in headers.get("connection", "").lower()
        self.allows_reuse = self._parser.get_http_version() == "1.1" and not will_close
        return rest

    def _parse(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise TransportError(f"invalid response: {error}") from error

    def _on_end_of_input(self) -> None:
        if not self.response:
            raise TransportError("connection closed without a response")
        # Only a body without a declared length ends with its connection.
        if self.response.headers.keys() & {"content-length", "transfer-encoding"}:
            raise TransportError("connection closed before the end of the response")
        self.is_complete = True
        self.allows_reuse = False
