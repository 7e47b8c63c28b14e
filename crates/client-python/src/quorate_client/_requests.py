"""Request options, their validation, and node-independent requests."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Union
from urllib.parse import quote

if TYPE_CHECKING:
    from ._session import SessionTokens

Quorum = Union[int, Literal["one", "quorum", "all", "local_quorum", "each_quorum"]]

# A request timeout, in seconds or as a `timedelta`.
Timeout = Union[float, timedelta]

# A time to live: seconds, a `timedelta`, or a string such as "30m" or "none".
Ttl = Union[float, timedelta, str]

# The options that may be `None`. For `json`, this is a value. For the others, it is the default.
NULLABLE = {"r", "pr", "w", "pw", "dw", "sloppy", "timeout", "ttl", "ttl_if_new", "touch", "json"}

# Mutually exclusive options.
EXCLUSIVE = [("if_present", "if_match"), ("value", "json")]


class ReadOptions(TypedDict, total=False):
    """Options shared by all reads. All but `timeout` default to the bucket properties."""

    r: Quorum  # The read quorum: how many replicas must respond.
    pr: Quorum  # How many of these must be primaries.
    sloppy: bool  # Whether fallbacks may replace unreachable primaries.
    timeout: Timeout | None  # The request timeout. Defaults to the client's.


class GetOptions(ReadOptions, total=False):
    """Options for single-key reads."""

    touch: Ttl | None  # Extends the TTL to at least this duration. This is a write.


class WriteOptions(ReadOptions, total=False):
    """Options shared by all writes. `r` and `pr` are errors unless the write reads first."""

    w: Quorum  # The write quorum: how many replicas must acknowledge.
    pw: Quorum  # How many of these must be primaries.
    dw: Quorum  # How many nodes must have synced the write to disk.


class ConditionalOptions(WriteOptions, total=False):
    """Options for writes that accept a causal context or a condition."""

    # The causal context from an earlier response. The write replaces only the values it covers.
    # Passing `None` is an error.
    context: str | None
    if_absent: bool  # Writes only if the key has no value.
    if_present: bool  # Writes only if the key has a value.
    # Writes only if the key has exactly the value with this `dot`. For a counter, set or map, it is
    # the `context` from an earlier response.
    if_match: str


class PutOptions(ConditionalOptions, total=False):
    """Options for puts."""

    ttl: Ttl | None  # The time to live. Defaults to the bucket's.
    ttl_if_new: Ttl | None  # Like `ttl`, but an existing key keeps its expiry time.
    content_type: str
    meta: Mapping[str, str]  # User metadata, stored with the value.


class CrdtWriteOptions(ConditionalOptions, total=False):
    """Options shared by all CRDT updates."""

    op_id: str  # A unique ID that makes retries idempotent.
    retry: bool  # Whether this is a retry of an operation with the same `op_id`.
    ttl: Ttl | None  # The new TTL of the whole key. Unchanged by default.
    ttl_if_new: Ttl | None  # The same, but only if the operation creates the value.


class IncrementOptions(CrdtWriteOptions, total=False):
    """Options for counter increments. `min` and `max` are mutually exclusive."""

    min: int  # Adds only if the result is at least this number.
    max: int  # Adds only if the result is at most this number.


class CrdtUpdateOptions(CrdtWriteOptions, total=False):
    """Options for set and map updates."""

    return_body: bool  # Whether it returns the new value.


class BucketProperties(TypedDict, total=False):
    """Bucket properties. See `docs/using/buckets.md`."""

    kind: Literal["multi-value", "lww", "counter", "set", "map", "redis"]
    consistency: Literal["eventual", "linearizable"]
    group_by: str
    keyspace: str
    n: int
    regions: list[str]
    r: Quorum
    w: Quorum
    pr: Quorum
    pw: Quorum
    dw: Quorum
    max_siblings: int
    ttl: Ttl
    sloppy: bool
    local_conditions: bool
    non_atomic_multi: bool


class _Operation(TypedDict):
    op: Literal["get", "put", "delete", "change"]
    bucket: str
    key: str


class BatchOperation(_Operation, total=False):
    """One operation in a batch. See `docs/using/buckets.md`."""

    value: str | bytes  # For `put`: a string or bytes.
    json: Any  # For `put`, instead of `value`: any JSON-serializable value.
    content_type: str
    meta: Mapping[str, str]
    context: str
    ttl: Ttl
    ttl_if_new: Ttl
    if_absent: bool
    if_present: bool
    if_match: str
    # For `change`:
    increment: int
    min: int
    max: int
    add: list[str]
    update: Mapping[str, Any]
    remove: list[str]
    op_id: str
    retry: bool


@dataclass(frozen=True)
class Request:
    """An HTTP request that can be sent to any node."""

    method: str
    path: str
    params: Mapping[str, Any] = field(default_factory=dict)
    headers: Mapping[str, str] = field(default_factory=dict)
    content: bytes | None = None
    json: dict[str, Any] | None = None
    waits_for_primary: bool = True
    """Whether to retry until the timeout if no node reaches a primary of the key."""
    takes_timeout: bool = True
    """Whether the route has the parameter `timeout`."""
    reads_only: bool = False
    """Whether it is a batch of gets."""
    wait_s: float = 0.0
    """For a long poll: how long the node may wait, in addition to the timeout."""
    session: SessionTokens | None = None
    """The key's session tokens, if the request belongs to a session."""
    generates_op_id: bool = False
    """Whether the sender adds an `op_id` to `json`."""

    @property
    def kind(self) -> tuple[str, int]:
        """Identifies the route, for latency tracking."""
        return self.method, self.path.count("/")

    @property
    def is_write(self) -> bool:
        return "touch" in self.params or (self.method != "GET" and not self.reads_only)

    @property
    def is_idempotent(self) -> bool:
        """Whether the request is safe to retry after an unknown outcome.

        The first attempt may still run after later writes, and must not undo them. This holds only
        for reads, and for increments that have an id and set no `ttl`.
        """
        if not self.is_write:
            return True
        if not self.json or "op_id" not in self.json or self.params.get("ttl") is not None:
            return False
        has_condition = self.headers.keys() & {"If-Match", "If-None-Match"}
        return _only_increments(self.json) and not has_condition

    def with_op_id(self, op_id: str) -> Request:
        return replace(self, json={**(self.json or {}), "op_id": op_id})

    def as_retry(self) -> Request:
        """The request to send after an unknown outcome."""
        if self.json and "op_id" in self.json:
            return replace(self, json={**self.json, "retry": True})
        return self


def has_increment(operation: Any) -> bool:
    """Whether an operation increments a counter, including nested map fields."""
    if not isinstance(operation, Mapping):
        return False
    fields = operation.get("update")
    if isinstance(fields, Mapping):
        return any(map(has_increment, fields.values()))
    return "increment" in operation


def _only_increments(operation: Any) -> bool:
    """Whether an operation consists only of increments, including nested map fields."""
    if not isinstance(operation, Mapping):
        # A number is short for an increment. `True` is a number too, and enables a flag.
        return type(operation) is int
    fields = operation.get("update")
    if isinstance(fields, Mapping):
        return not operation.get("remove") and all(map(_only_increments, fields.values()))
    return "increment" in operation


def path(*parts: str) -> str:
    """The path of a route. Each part is one segment, even if it contains slashes."""
    for part in parts:
        if not isinstance(part, str):
            raise TypeError(
                f"keys and bucket names must be str, not {type(part).__name__}: {part!r}"
            )
    # '.' and '..' would be removed from the path if their dots were not encoded.
    encoded = [quote(part, safe="").replace(".", "%2E") for part in parts]
    return "/".join(["/v1", *encoded])


def seconds(timeout: Timeout) -> float:
    """Validates a timeout, and converts it to seconds."""
    number = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if not isinstance(number, (int, float)):
        raise TypeError(
            f"timeout must be a number of seconds or a timedelta, not {type(timeout).__name__}"
        )
    if not number > 0:
        raise ValueError(f"timeout must be a positive number of seconds, not {number}")
    return number


def check_options(options: Mapping[str, Any], declared: Any, **flags: bool) -> None:
    """Rejects options that are unknown to the `declared` TypedDict, or that would be ignored.

    `flags` are the method's other arguments. The server performs operation-specific validation.
    """
    known = declared.__required_keys__ | declared.__optional_keys__
    for name in options.keys() - known:
        raise TypeError(f"unsupported option '{name}'; valid options: {', '.join(sorted(known))}")
    _check_identifiers(options)
    for name, value in {**options, **flags}.items():
        if value is None and name not in NULLABLE:
            raise TypeError(f"{name} must not be None; pass a value or omit it")
    for one, other in EXCLUSIVE:
        if one in options and other in options and options[one] is not False:
            raise ValueError(f"{one} and {other} are mutually exclusive")


def _check_identifiers(options: Mapping[str, Any]) -> None:
    """Checks that `context` and `if_match` are strings rather than result objects."""
    context = options.get("context", "")
    if context is None:
        raise TypeError('context must not be None; pass "none" for an empty context')
    if not isinstance(context, str):
        raise TypeError(f"context must be str, not {type(context).__name__}; pass entry.context")
    if_match = options.get("if_match", "")
    if not isinstance(if_match, str):
        raise TypeError(
            f"if_match must be str, not {type(if_match).__name__}; "
            "pass entry.one().dot, or the context of a CRDT"
        )


def duration(ttl: Ttl) -> str:
    """Converts a TTL to its wire format."""
    if isinstance(ttl, str):
        return ttl
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    return f"{round(seconds * 1000)}ms"


def encode_ttls(options: Mapping[str, Any]) -> dict[str, Any]:
    """Converts the TTL options to their wire format, and omits those that are `None`."""
    ttls = {name: options[name] for name in ("ttl", "ttl_if_new", "touch") if name in options}
    others = {name: value for name, value in options.items() if name not in ttls}
    return others | {name: duration(ttl) for name, ttl in ttls.items() if ttl is not None}


def duration_ms(text: Any) -> Any:
    """Parses a duration string to milliseconds. Returns other values unchanged."""
    units = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
    if not (isinstance(text, str) and re.fullmatch(r"(\d+(ms|s|m|h|d))+", text)):
        return text
    return sum(int(count) * units[unit] for count, unit in re.findall(r"(\d+)([a-z]+)", text))
