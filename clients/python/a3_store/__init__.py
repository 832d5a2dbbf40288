"""The a3.store client. Start with `connect()` or `connect_async()`, and see the README."""

from . import testing
from ._async_store import AsyncElection, AsyncStore, connect_async
from ._errors import ConditionFailed, LockLost, OutOfRange, StoreError
from ._locks import Lock
from ._responses import Entry
from ._store import Election, Store, connect
from ._watches import Change, Mirror

__all__ = [
    "AsyncElection",
    "AsyncStore",
    "Change",
    "ConditionFailed",
    "Election",
    "Entry",
    "Lock",
    "LockLost",
    "Mirror",
    "OutOfRange",
    "Store",
    "StoreError",
    "connect",
    "connect_async",
    "testing",
]
