"""The HTTP client for the Quorate key-value store.

`Client` and `AsyncClient` have the same methods. Failed requests raise a `QuorateError`.
"""

from ._async import (
    AsyncBucket,
    AsyncClient,
    AsyncCounter,
    AsyncFlag,
    AsyncMap,
    AsyncRegister,
    AsyncSet,
)
from ._errors import (
    BatchError,
    BucketNotFoundError,
    ConditionError,
    ContentionError,
    LimitExceededError,
    LockedError,
    LockLostError,
    NoResponseError,
    ProblemError,
    QuorateError,
    SiblingsError,
)
from ._lock import AsyncLock
from ._requests import (
    BatchOperation,
    BucketProperties,
    ConditionalOptions,
    CrdtUpdateOptions,
    CrdtWriteOptions,
    GetOptions,
    IncrementOptions,
    PutOptions,
    Quorum,
    ReadOptions,
    Timeout,
    Ttl,
    WriteOptions,
)
from ._session import Session
from ._sync import Bucket, Client, Counter, Flag, Lock, Map, Register, Set, Watch
from ._values import CrdtValue, Entry, IncrementResult, PutResult, UpdateResult, Value
from ._watch import AsyncWatch

__all__ = [
    "AsyncBucket",
    "AsyncClient",
    "AsyncCounter",
    "AsyncFlag",
    "AsyncLock",
    "AsyncMap",
    "AsyncRegister",
    "AsyncSet",
    "AsyncWatch",
    "BatchError",
    "BatchOperation",
    "Bucket",
    "BucketNotFoundError",
    "BucketProperties",
    "Client",
    "ConditionError",
    "ConditionalOptions",
    "ContentionError",
    "Counter",
    "CrdtUpdateOptions",
    "CrdtValue",
    "CrdtWriteOptions",
    "Entry",
    "Flag",
    "GetOptions",
    "IncrementOptions",
    "IncrementResult",
    "LimitExceededError",
    "Lock",
    "LockLostError",
    "LockedError",
    "Map",
    "NoResponseError",
    "ProblemError",
    "PutOptions",
    "PutResult",
    "QuorateError",
    "Quorum",
    "ReadOptions",
    "Register",
    "Session",
    "Set",
    "SiblingsError",
    "Timeout",
    "Ttl",
    "UpdateResult",
    "Value",
    "Watch",
    "WriteOptions",
]
