"""Requests without the address of a node, and their options."""

from __future__ import annotations

import re
import secrets
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Union
from urllib.parse import quote

if TYPE_CHECKING:
    from ._session import SessionTokens

Quorum = Union[int, Literal["one", "quorum", "all", "local_quorum", "each_quorum"]]

# How long a request may take: a number of seconds, or a `timedelta`.
Timeout = Union[float, timedelta]

# How long a value lives: a number of seconds, or a text such as "30m" or "none".
Ttl = Union[float, timedelta, str]

# The options that may be `None`. For `json`, this is a value. For the others, it is the default.
NULLABLE = {"r", "pr", "w", "pw", "dw", "sloppy", "timeout", "ttl", "ttl_if_new", "touch", "json"}

# Pairs of options of which one would replace the other.
EXCLUSIVE = [("if_present", "if_match"), ("value", "json")]


class ReadOptions(TypedDict, total=False):
    """Options of reads. The defaults of all but `timeout` are properties of the bucket."""

    r: Quorum  # How many replicas must answer.
    pr: Quorum  # How many of these must be primaries.
    sloppy: bool  # Whether other nodes may replace unreachable primaries.
    timeout: Timeout | None  # How long the request may take. Default: that of the client.


class GetOptions(ReadOptions, total=False):
    """Options of reads of one key."""

    touch: Ttl | None  # Keeps the value for at least this time from now on. This is a write.


class WriteOptions(ReadOptions, total=False):
    """Options of writes. Only writes that begin with a read take `r` and `pr`."""

    w: Quorum  # How many replicas must have stored the write.
    pw: Quorum  # How many of these must be primaries.
    dw: Quorum  # How many nodes must have synced the write to disk.


class ConditionalOptions(WriteOptions, total=False):
    """Options of writes that replace or remove something."""

    # Of an earlier answer for the key. The write removes only what it covers. A result without a
    # context has `None`, which is refused.
    context: str | None
    if_absent: bool  # Writes only if the key has no value.
    if_present: bool  # Writes only if the key has a value.
    # Writes only if the key has exactly the value with this `dot`. For a counter, set or map, it is
    # the `context` of an earlier answer.
    if_match: str


class PutOptions(ConditionalOptions, total=False):
    """Options of puts."""

    ttl: Ttl | None  # How long the value lives, in seconds, or "30m". Default: that of the bucket.
    ttl_if_new: Ttl | None  # The same if the key has no value. Otherwise, the old expiry stays.
    content_type: str
    meta: Mapping[str, str]  # Is stored with the value.


class CrdtWriteOptions(ConditionalOptions, total=False):
    """Options of operations on counters."""

    op_id: str  # A unique text, with which the operation can be repeated.
    again: bool  # Whether it may have been carried out before under this id.
    ttl: Ttl | None  # How long the whole value lives from now on. Default: as before.
    ttl_if_new: Ttl | None  # The same, but only if the operation creates the value.


class IncrementOptions(CrdtWriteOptions, total=False):
    """Options of additions to counters. An addition has at most one bound."""

    min: int  # Adds only if the result is at least this number.
    max: int  # Adds only if the result is at most this number.


class CrdtUpdateOptions(CrdtWriteOptions, total=False):
    """Options of operations on sets and maps."""

    return_body: bool  # Whether it returns the new value.


class BucketProperties(TypedDict, total=False):
    """Properties of a bucket. "Using a cluster" describes them."""

    kind: Literal["register", "lww", "counter", "set", "map", "redis"]
    consistency: Literal["eventual", "linearizable"]
    group_by: str
    replica_set: str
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


class _Operation(TypedDict):
    op: Literal["get", "put", "delete", "change"]
    bucket: str
    key: str


class BatchOperation(_Operation, total=False):
    """One operation of a batch, with the members that "Using a cluster" describes."""

    value: str | bytes  # For `put`: a text or bytes.
    json: Any  # For `put`, instead of `value`: anything that JSON can express.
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
    again: bool


@dataclass(frozen=True)
class Request:
    """A request that any node can answer."""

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
    """What the session has seen of the key, if the request belongs to a session."""

    @property
    def kind(self) -> tuple[str, int]:
        """Is the same for requests to the same route."""
        return self.method, self.path.count("/")

    @property
    def is_write(self) -> bool:
        return "touch" in self.params or (self.method != "GET" and not self.reads_only)

    @property
    def is_idempotent(self) -> bool:
        """Whether the client may send the request again after an unknown outcome.

        The first attempt may still run after later writes, and must not undo them. This holds only
        for reads, and for increments that have an id and set no `ttl`.
        """
        if not self.is_write:
            return True
        if not self.json or "op_id" not in self.json or self.params.get("ttl") is not None:
            return False
        has_condition = self.headers.keys() & {"If-Match", "If-None-Match"}
        return _only_increments(self.json) and not has_condition

    def as_retry(self) -> Request:
        """The request to send if this one may have been carried out."""
        if self.json and "op_id" in self.json:
            return replace(self, json={**self.json, "again": True})
        return self


def has_increment(operation: Any) -> bool:
    """Whether an operation adds to a counter, also in a field of a map."""
    if not isinstance(operation, Mapping):
        return False
    fields = operation.get("update")
    if isinstance(fields, Mapping):
        return any(map(has_increment, fields.values()))
    return "increment" in operation


def _only_increments(operation: Any) -> bool:
    """Whether an operation only adds to counters, also in the fields of a map."""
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
                f"keys and names of buckets are text, not {type(part).__name__}: {part!r}"
            )
    # '.' and '..' would be removed from the path if their dots were not encoded.
    encoded = [quote(part, safe="").replace(".", "%2E") for part in parts]
    return "/".join(["/v1", *encoded])


def seconds(timeout: Timeout) -> float:
    """The number of seconds of a timeout."""
    number = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    if not isinstance(number, (int, float)):
        raise TypeError(
            f"a timeout is a number of seconds or a timedelta, not {type(timeout).__name__}"
        )
    if not number > 0:
        raise ValueError(f"a timeout is a positive number of seconds, not {number}")
    return number


def check_options(options: Mapping[str, Any], declared: Any, **flags: bool) -> None:
    """Checks that the `TypedDict` of a method declares each option, and that none would be lost.

    `flags` are other arguments of the method. Nodes check what depends on the operation.
    """
    known = declared.__required_keys__ | declared.__optional_keys__
    for name in options.keys() - known:
        raise TypeError(f"'{name}' is not an option here: use {', '.join(sorted(known))}")
    _check_identifiers(options)
    for name, value in {**options, **flags}.items():
        if value is None and name not in NULLABLE:
            raise TypeError(f"{name} cannot be None: give it a value, or leave it out")
    for one, other in EXCLUSIVE:
        if one in options and other in options and options[one] is not False:
            raise ValueError(f"both {one} and {other} are given: give one of them")


def _check_identifiers(options: Mapping[str, Any]) -> None:
    """Checks that `context` and `if_match` are texts, and not the object that has the text."""
    context = options.get("context", "")
    if context is None:
        raise TypeError('context cannot be None: give "none" if you have read no value')
    if not isinstance(context, str):
        raise TypeError(
            f"context is the text in the `context` of an earlier answer, not the whole "
            f"{type(context).__name__}"
        )
    if_match = options.get("if_match", "")
    if not isinstance(if_match, str):
        raise TypeError(
            "if_match is a text: the `dot` of a value, as in found.one().dot, or the `context` of "
            f"a counter, set or map, as in shown.context. It is not {type(if_match).__name__}"
        )


def duration(ttl: Ttl) -> str:
    """A time to live as nodes read it."""
    if isinstance(ttl, str):
        return ttl
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    return f"{round(seconds * 1000)}ms"


def encode_ttls(options: Mapping[str, Any]) -> dict[str, Any]:
    """The options, with times to live as nodes read them. Leaves out those that are `None`."""
    ttls = {name: options[name] for name in ("ttl", "ttl_if_new", "touch") if name in options}
    others = {name: value for name, value in options.items() if name not in ttls}
    return others | {name: duration(ttl) for name, ttl in ttls.items() if ttl is not None}


def duration_ms(text: Any) -> Any:
    """The milliseconds of such a text, for comparisons. Returns anything else unchanged."""
    units = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
    if not (isinstance(text, str) and re.fullmatch(r"(\d+(ms|s|m|h|d))+", text)):
        return text
    return sum(int(count) * units[unit] for count, unit in re.findall(r"(\d+)([a-z]+)", text))


def new_op_id() -> str:
    """A UUID of version 7. It contains the time, so nodes can refuse a repetition that is too late.

    Each id is random. If ids were counted up, two processes after a fork would use the same ones.
    """
    time_ms = time.time_ns() // 1_000_000
    random = secrets.randbits(74)
    return str(
        uuid.UUID(int=time_ms << 80 | 7 << 76 | random >> 62 << 64 | 2 << 62 | random % 2**62)
    )
