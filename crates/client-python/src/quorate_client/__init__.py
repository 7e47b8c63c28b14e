"""A client of the key-value store Quorate, over HTTP.

`Client` and `AsyncClient` have the same methods. All errors are `QuorateError`s.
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
    ConditionError,
    ContendedError,
    LockedError,
    LockLostError,
    NoAnswerError,
    ProblemError,
    QuorateError,
    SiblingsError,
)
from ._lock import AsyncLock
from ._requests import (
    AddOptions,
    BatchOperation,
    BucketProperties,
    ChangeOptions,
    ConditionalOptions,
    CountOptions,
    GetOptions,
    PutOptions,
    Quorum,
    ReadOptions,
    Timeout,
    Ttl,
    WriteOptions,
)
from ._session import Session
from ._sync import Bucket, Client, Counter, Flag, Lock, Map, Register, Set, Watch
from ._values import Changed, Counted, Found, Shown, Value, Written
from ._watch import AsyncWatch

__all__ = [
    "AddOptions",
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
    "BucketProperties",
    "ChangeOptions",
    "Changed",
    "Client",
    "ConditionError",
    "ConditionalOptions",
    "ContendedError",
    "CountOptions",
    "Counted",
    "Counter",
    "Flag",
    "Found",
    "GetOptions",
    "Lock",
    "LockLostError",
    "LockedError",
    "Map",
    "NoAnswerError",
    "ProblemError",
    "PutOptions",
    "QuorateError",
    "Quorum",
    "ReadOptions",
    "Register",
    "Session",
    "Set",
    "Shown",
    "SiblingsError",
    "Timeout",
    "Ttl",
    "Value",
    "Watch",
    "WriteOptions",
    "Written",
]
