"""Client of a3.store. docs/clients.md in its repository shows how to use it."""

from ._store import Change, Entry, Lock, LockLost, Store
from ._transport import OutOfRange, StoreError

__all__ = ["Change", "Entry", "Lock", "LockLost", "OutOfRange", "Store", "StoreError"]
