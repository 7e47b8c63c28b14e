"""Exception types."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._values import Entry

# How a node's only 503 without a problem document begins, in all releases.
TOO_MANY_CONNECTIONS = "too many connections to this node"
# How a node's rejection of a request without a token begins.
TOKEN_MISSING = "authentication required;"


class QuorateError(Exception):
    """The base class of request errors. Its attributes indicate whether a retry is safe."""

    is_outcome_unknown: bool = False
    """Whether the write may have been applied. If false, it was definitely not applied."""

    is_retryable: bool = False
    """Whether the failure is transient. A retry after an unknown outcome may apply twice."""

    is_timeout: bool = False
    """Whether the request deadline passed, on the client or the coordinator."""


class ProblemError(QuorateError):
    """An error response from a node: the request was rejected, or its outcome is unknown."""

    def __init__(self, document: Mapping[str, Any], is_write: bool) -> None:
        super().__init__(_describe(document["title"], document["detail"]))
        self.status: int = document["status"]
        self.kind: str = document["type"].rpartition(":")[2]
        """The kind of problem, such as `quorum-timeout`. The HTTP reference lists all kinds."""
        self.document = document
        """The whole problem document, with members such as `needed` and `responded`."""
        # A proxy between client and node may send these statuses without a problem document.
        # Some proxies also send 503 if the connection to the node breaks after the request.
        is_from_node = self.kind or document["detail"].startswith(TOO_MANY_CONNECTIONS)
        is_proxy_503 = self.status == 503 and not is_from_node
        is_unknown = is_write and (self.status in (500, 502, 504) or is_proxy_503)
        self.is_outcome_unknown = document.get("may_have_written", is_unknown)
        self.is_retryable = self.status in (429, 502, 503, 504)
        self.is_timeout = document.get("timed_out", self.status in (408, 504))


def _describe(title: str, detail: str) -> str:
    if detail.startswith(TOKEN_MISSING):
        return (
            f"{title}: no token was sent; pass token=, "
            "such as the content of client/token.header beside client.toml"
        )
    if detail.lower().startswith(title.lower()):
        return title + detail[len(title) :]
    return f"{title}: {detail}"


class ConditionError(ProblemError):
    """A write condition failed, or an increment would violate its bound."""


class BucketNotFoundError(ProblemError):
    """The bucket does not exist, or the request needs an explicitly created one.

    A missing key is not an error.
    """


class LimitExceededError(ProblemError):
    """The write would grow a stored value beyond a limit, such as the number of items in a set."""


class NoResponseError(QuorateError):
    """No node was reachable, or the connection failed before the response arrived."""

    is_retryable = True

    def __init__(self, text: str, is_outcome_unknown: bool) -> None:
        super().__init__(text)
        self.is_outcome_unknown = is_outcome_unknown


class SiblingsError(QuorateError):
    """The key has conflicting siblings where a single value was expected."""

    def __init__(self, entry: Entry) -> None:
        super().__init__(
            f"conflicting siblings: '{entry.key}' has {len(entry.siblings)} values; "
            "pass resolve= to get_json() or json()"
        )
        self.entry = entry
        """The values and their context."""


class ContentionError(QuorateError):
    """Every attempt of a request conflicted with another write. An update was not applied."""

    is_retryable = True


class LockedError(QuorateError):
    """Another client held the lock until the timeout."""

    is_retryable = True

    def __init__(self, key: str, holder: str) -> None:
        super().__init__(f"lock '{key}' is held by {holder}")
        self.holder = holder
        """The holder's name: by default, its host and process id."""


class LockLostError(QuorateError):
    """The lease expired, so another client may hold the lock."""


class BatchError(QuorateError):
    """Some batch operations failed. The others succeeded.

    A batch with `atomic` raises the error of a single write instead.
    """

    def __init__(
        self, results: list[Entry], errors: dict[int, ProblemError], is_outcome_unknown: bool
    ) -> None:
        first = min(errors)
        failed = f"{len(errors)} of {len(results)} operations failed"
        super().__init__(f"{failed}; first error at index {first}: {errors[first]}")
        self.errors = errors
        """The errors, by the index of their operation."""
        self.results = results
        """The results of all operations. A failed operation has no values."""
        self.is_outcome_unknown = is_outcome_unknown
        self.is_retryable = all(error.is_retryable for error in errors.values())


def lacks_primary(error: QuorateError | None) -> bool:
    """Whether the request was rejected because no primary responded."""
    if not isinstance(error, ProblemError):
        return False
    return error.status == 503 and error.document.get("responded") == 0


def lacks_majority(error: QuorateError) -> bool:
    """Whether the request was rejected because too few primaries are reachable."""
    return lacks_primary(error) or (
        isinstance(error, ProblemError)
        and error.document.get("type") == "urn:quorate:problem:unavailable"
    )


def problem(document: Mapping[str, Any], is_write: bool) -> ProblemError:
    """The error for a problem document."""
    if document["status"] == 412:
        return ConditionError(document, is_write)
    if document["type"] == "urn:quorate:problem:bucket-not-found":
        return BucketNotFoundError(document, is_write)
    if document["type"] == "urn:quorate:problem:limit-exceeded":
        return LimitExceededError(document, is_write)
    return ProblemError(document, is_write)
