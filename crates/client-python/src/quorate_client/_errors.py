"""The errors, and whether a failed request may have happened."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ._values import Entry


class QuorateError(Exception):
    """Why a request failed. The two attributes say what the caller can do about it."""

    may_have_happened: bool = False
    """Whether the request may have been carried out. If not, it has changed nothing."""

    is_retryable: bool = False
    """Whether the same request may succeed a little later. If it may have happened, repeating it
    may apply it twice."""


class ProblemError(QuorateError):
    """A node did not carry out the request, or does not know its outcome."""

    def __init__(self, document: Mapping[str, Any], is_write: bool) -> None:
        super().__init__(f"{document['title']}: {document['detail']}")
        self.status: int = document["status"]
        self.kind: str = document["type"].rpartition(":")[2]
        """The kind of problem, such as `quorum-timeout`. The HTTP reference lists all kinds."""
        self.document = document
        """The whole problem document, with members such as `needed` and `answered`."""
        # A proxy between client and node may send these statuses without a problem document.
        is_unknown = is_write and self.status in (500, 502, 504)
        self.may_have_happened = document.get("may_have_written", is_unknown)
        self.is_retryable = self.status in (429, 502, 503, 504)


class ConditionError(ProblemError):
    """The condition of a write does not hold, or a counter would be out of its bounds."""


class NoResponseError(QuorateError):
    """No node could be reached, or the connection broke before the answer arrived."""

    is_retryable = True

    def __init__(self, text: str, may_have_happened: bool) -> None:
        super().__init__(text)
        self.may_have_happened = may_have_happened


class SiblingsError(QuorateError):
    """The key has several values, and the caller expected one."""

    def __init__(self, entry: Entry) -> None:
        super().__init__(
            f"'{entry.key}' has {len(entry.siblings)} values: merge them, and put the result with "
            "their context, or use update_json"
        )
        self.entry = entry
        """The values and their context."""


class ContentionError(QuorateError):
    """An update was not stored, because other writes always came first."""

    is_retryable = True


class LockedError(QuorateError):
    """Another client held the lock until the timeout."""

    is_retryable = True

    def __init__(self, key: str, holder: str) -> None:
        super().__init__(f"the lock '{key}' is held by {holder}")
        self.holder = holder
        """The holder's name: by default, its host and process id."""


class LockLostError(QuorateError):
    """The lease of a lock has ended, so another client may hold the lock."""


class BatchError(QuorateError):
    """Operations of a batch failed. Those without an error were carried out.

    A batch with `atomic` raises the error of a single write instead.
    """

    def __init__(
        self, results: list[Entry], errors: dict[int, ProblemError], may_have_happened: bool
    ) -> None:
        first = min(errors)
        failed = f"{len(errors)} of {len(results)} operations failed"
        super().__init__(f"{failed}, the first at index {first}: {errors[first]}")
        self.errors = errors
        """The errors, by the index of their operation."""
        self.results = results
        """The results of all operations. A failed operation has no values."""
        self.may_have_happened = may_have_happened
        self.is_retryable = all(error.is_retryable for error in errors.values())


def lacks_primary(error: QuorateError | None) -> bool:
    """Whether a node has refused a request because no primary of its key has answered."""
    if not isinstance(error, ProblemError):
        return False
    return error.status == 503 and error.document.get("answered") == 0


def problem(document: Mapping[str, Any], is_write: bool) -> ProblemError:
    """The error for a problem document."""
    kind = ConditionError if document["status"] == 412 else ProblemError
    return kind(document, is_write)
