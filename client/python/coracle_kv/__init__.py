"""The client of Coracle, a sharded, strongly consistent key-value store.

    from coracle_kv import Client

    kv = Client("n1:7400,n2:7400")
    kv.put("greeting", "hello", ttl=60)
    entry = kv.get("greeting")

`AsyncClient` has the same calls for asyncio. `coracle_kv.testing` has a cluster in memory.
"""

from ._async_client import AsyncClient
from ._client import Client
from ._described import Async, Blocking
from ._errors import (
    ClosedError,
    ConditionFailedError,
    ConflictError,
    CoracleError,
    DiskFullError,
    IndexNotFilledError,
    InvalidArgumentError,
    LockLostError,
    NotAllowedError,
    NotFoundError,
    OverloadedError,
    QuotaExceededError,
    RateLimitedError,
    TimedOutError,
    TooLargeError,
    TransactionConflictError,
    UnauthenticatedError,
    UnavailableError,
    VersionGoneError,
)
from ._feed import Delivery, Queue, Snapshot, Subscription, Task
from ._indexes import Index
from ._keys import key, split_key
from ._locks import AsyncElection, AsyncLock, Election, Lock, PendingLock
from ._native import Entry, Item
from ._native import __version__ as __version__
from ._operations import Append, Check, Delete, Increment, Operation, Push, Put, Touch
from ._results import (
    BatchResult,
    Change,
    Counted,
    DeadLetter,
    DeadTask,
    DeletedRange,
    DeleteProgress,
    Gap,
    IndexInfo,
    Listing,
    OperationResult,
    Page,
    QueueInfo,
    Resolved,
    Stats,
    Written,
)
from ._transactions import AppendNumber, AsyncTransaction, Transaction
from ._types import Consistency, Data, Duration, FieldValue, Moment, Outcome

__all__ = [
    "Append",
    "AppendNumber",
    "Async",
    "AsyncClient",
    "AsyncElection",
    "AsyncLock",
    "AsyncTransaction",
    "BatchResult",
    "Blocking",
    "Change",
    "Check",
    "Client",
    "ClosedError",
    "ConditionFailedError",
    "ConflictError",
    "Consistency",
    "CoracleError",
    "Counted",
    "Data",
    "DeadLetter",
    "DeadTask",
    "Delete",
    "DeleteProgress",
    "DeletedRange",
    "Delivery",
    "DiskFullError",
    "Duration",
    "Election",
    "Entry",
    "FieldValue",
    "Gap",
    "Increment",
    "Index",
    "IndexInfo",
    "IndexNotFilledError",
    "InvalidArgumentError",
    "Item",
    "Listing",
    "Lock",
    "LockLostError",
    "Moment",
    "NotAllowedError",
    "NotFoundError",
    "Operation",
    "OperationResult",
    "Outcome",
    "OverloadedError",
    "Page",
    "PendingLock",
    "Push",
    "Put",
    "Queue",
    "QueueInfo",
    "QuotaExceededError",
    "RateLimitedError",
    "Resolved",
    "Snapshot",
    "Stats",
    "Subscription",
    "Task",
    "TimedOutError",
    "TooLargeError",
    "Touch",
    "Transaction",
    "TransactionConflictError",
    "UnauthenticatedError",
    "UnavailableError",
    "VersionGoneError",
    "Written",
    "key",
    "split_key",
]
