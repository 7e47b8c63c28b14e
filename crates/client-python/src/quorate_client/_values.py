"""Result types, and value encoding and decoding."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from ._errors import SiblingsError
from ._http import Response

META_PREFIX = "quorate-meta-"
# The syntax of headers (RFC 9110): a value has no control characters or surrounding whitespace.
HEADER_NAME = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
NOT_IN_HEADER_VALUE = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]|^[ \t]|[ \t]$")


@dataclass(frozen=True)
class Value:
    """A stored value."""

    data: bytes
    content_type: str
    meta: Mapping[str, str]
    """User metadata, with lowercase names."""
    dot: str
    """The id of the write that stored it, for `if_match`."""
    expires: datetime | None

    def content(self) -> tuple[object, ...]:
        """The fields that determine whether siblings conflict. Excludes the unique dot."""
        return self.data, self.content_type, tuple(sorted(self.meta.items()))

    def text(self) -> str:
        """Decodes the value as UTF-8."""
        return self.data.decode()

    def json(self) -> Any:
        """Decodes the value as JSON. Raises `ValueError` for invalid JSON."""
        return json.loads(self.data)


@dataclass(frozen=True)
class Entry:
    """A key with its siblings or its CRDT value. Falsy if the key does not exist."""

    key: str
    siblings: list[Value]
    """One value, or several after concurrent writes."""
    context: str | None
    """Covers exactly what was read. A put or delete with it replaces nothing else."""
    crdt: Any = None
    """The content of a counter, set or map. It has no `siblings`."""
    expires: datetime | None = None
    """When the counter, set or map expires. Each of the `siblings` has its own time."""
    fencing_token: int | None = None
    """The fencing token of a write in a batch, if its bucket is linearizable."""
    _is_written: bool = field(default=False, repr=False)
    """Whether this is the result of a successful put or change in a batch."""

    def __bool__(self) -> bool:
        return self._is_written or bool(self.siblings) or self.crdt is not None

    def one(self) -> Value | None:
        """Returns the only value, or `None` if the key does not exist or is a CRDT.

        Raises `SiblingsError` for conflicting siblings.
        """
        if len({value.content() for value in self.siblings}) > 1:
            raise SiblingsError(self)
        return self.siblings[0] if self.siblings else None

    def text(self) -> str | None:
        """Decodes the value as UTF-8. Returns `None` if the key does not exist.

        Raises `SiblingsError` for conflicting siblings, and `TypeError` for a CRDT.
        """
        if self.crdt is not None:
            raise TypeError(f"wrong value type: '{self.key}' is a CRDT; use json()")
        value = self.one()
        return value.text() if value else None

    def json(self, *, resolve: Callable[[list[Any]], Any] | None = None) -> Any:
        """Decodes the value as JSON, or returns the CRDT's value. `None` if the key does not exist.

        For conflicting siblings, returns `resolve(values)`, or raises `SiblingsError` without
        `resolve`. Raises `ValueError` for invalid JSON.
        """
        try:
            value = self.one()
        except SiblingsError:
            if resolve is None:
                raise
            return resolve([decode_json(self.key, sibling) for sibling in self.siblings])
        return decode_json(self.key, value) if value else self.crdt


@dataclass(frozen=True)
class CrdtValue:
    """A counter, set or map, with its context."""

    value: Any
    context: str
    """An operation with this context removes only what `value` has."""
    expires: datetime | None


@dataclass(frozen=True)
class UpdateResult:
    """The result of a set or map update. Falsy unless it includes the new value."""

    fencing_token: int | None
    """In a linearizable bucket, a token that increases with each write to the key."""
    value: Any = None
    """With `return_body`, this and the next two are as in `CrdtValue`."""
    context: str | None = None
    expires: datetime | None = None

    def __bool__(self) -> bool:
        return self.context is not None


class IncrementResult(int):
    """The value of a counter after an increment."""

    fencing_token: int | None = None
    """In a linearizable bucket, a token that increases with each write to the key."""


class PutResult(str):
    """The result of a put: a context that covers only this write."""

    fencing_token: int | None = None
    """In a linearizable bucket, a token that increases with each write to the key."""


def parse_put(response: Response) -> PutResult:
    """Parses a put response."""
    result = PutResult(response.headers["quorate-context"])
    result.fencing_token = fencing_token(response)
    return result


def fencing_token(response: Response) -> int | None:
    """The fencing token of a write. Only linearizable buckets have one."""
    token = response.headers.get("quorate-fencing-token")
    return None if token is None else int(token)


def encode(value: str | bytes) -> tuple[bytes, str]:
    """The bytes of a value, and their content type."""
    if isinstance(value, str):
        return value.encode(), "text/plain; charset=utf-8"
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), "application/octet-stream"
    raise TypeError(
        f"value must be str or bytes, not {type(value).__name__}; "
        "use put_json, or the 'json' field in a batch"
    )


def encode_json(value: Any) -> tuple[bytes, str]:
    """The value as a JSON document, and its content type."""
    text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    return text.encode(), "application/json"


def decode_json(key: str, value: Value) -> Any:
    """Decodes a value as JSON, and names the key on failure."""
    try:
        return value.json()
    except ValueError as error:
        raise ValueError(
            f"invalid JSON in key '{key}': {error}; use get to read the raw bytes"
        ) from error


def encode_meta(meta: Mapping[str, str]) -> dict[str, str]:
    """The headers for metadata. Raises `ValueError` if a header cannot hold an entry."""
    for name, text in meta.items():
        if not HEADER_NAME.fullmatch(META_PREFIX + name) or NOT_IN_HEADER_VALUE.search(text):
            raise ValueError(
                f"invalid metadata {name!r}: an HTTP header cannot hold its name or value; "
                "put it in a batch"
            )
    return {META_PREFIX + name: text for name, text in meta.items()}


def parse_get(key: str, response: Response) -> Entry:
    """Parses a get response."""
    if response.status == 404:
        return Entry(key, [], response.headers["quorate-context"])
    if response.status == 300:
        return decode_entry(key, response.json())
    headers = response.headers
    value = Value(
        data=response.content,
        content_type=headers["content-type"],
        meta={
            name[len(META_PREFIX) :]: text
            for name, text in headers.items()
            if name.startswith(META_PREFIX)
        },
        # The ETag of a compressed response ends with ';z', or a proxy has prefixed it with 'W/'.
        dot=headers["etag"].removeprefix("W/").strip('"').removesuffix(";z"),
        expires=_time(headers.get("quorate-expires")),
    )
    return Entry(key, [value], headers["quorate-context"])


def absent(key: str) -> Entry:
    """A key without a value. A put with this context replaces nothing."""
    return Entry(key, [], "none")


def decode_entry(key: str, document: Mapping[str, Any], is_written: bool = False) -> Entry:
    """Decodes an entry from a batch result, a range item or a watch event."""
    values = [
        Value(
            data=_data(sibling),
            content_type=sibling["content_type"] or "application/octet-stream",
            meta=sibling["meta"],
            dot=sibling["dot"],
            expires=_time(sibling.get("expires")),
        )
        for sibling in document.get("siblings", [])
    ]
    expires = _time(document.get("expires"))
    token = document.get("fencing_token")
    context = document.get("context")
    return Entry(key, values, context, document.get("value"), expires, token, is_written)


def _data(sibling: Mapping[str, Any]) -> bytes:
    text: str | None = sibling.get("value")
    return base64.b64decode(sibling["value_base64"]) if text is None else text.encode()


def parse_crdt(response: Response, kind: str | None = None) -> CrdtValue | None:
    """Parses the CRDT value in a response, if there is one. It must be of `kind`, if given."""
    # A problem document says that the key is absent. It has no value.
    document = response.json() if response.content else {}
    if "value" not in document:
        return None
    if kind and document["type"] != kind:
        raise TypeError(
            f"wrong bucket kind: the key is in a {document['type']} bucket, not a {kind} bucket"
        )
    return CrdtValue(document["value"], document["context"], _time(document.get("expires")))


def parse_update(response: Response) -> UpdateResult:
    """Parses the response to a CRDT update."""
    token, new = fencing_token(response), parse_crdt(response)
    return UpdateResult(token, new.value, new.context, new.expires) if new else UpdateResult(token)


def _time(text: str | None) -> datetime | None:
    # Before Python 3.11, `fromisoformat` does not know 'Z'.
    return datetime.fromisoformat(text.replace("Z", "+00:00")) if text else None
