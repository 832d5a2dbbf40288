"""The ways to reach a store. All clients use the same names for their operations, so that each workload is written once.

| operation | result |
|---|---|
| `put(key, value)`, `put_with_ttl(key, value)`, `touch(key)`, `delete(key)` | |
| `create(key, value)`, `swap(key, version, value)`, `merge(key, patch)` | |
| `get(key)` | the value |
| `exists(key)` | whether the key exists |
| `add(key)` | the counter's new value |
| `put_many(entries)`, `delete_many(keys)`, `delete_prefix(prefix)` | |
| `get_many(keys)`, `entries(prefix)`, `mirror(prefix)` | the values by key |
| `clear()`, in an adapter | |
| `has_many(keys)` | whether each key exists |
| `keys(prefix)` | the keys in order |
| `latest(prefix, count)` | the values of the last keys, in reverse order |
| `watch(prefix)`, `unwatch()` | |
| `put_and_await_change(key, value)` | the value that the watch reported |
| `lock_and_unlock(key)` | the fencing token |
| `contend(key, waiters, queue_seconds, hold_seconds)` | the start and end of each turn; see `contention` |

A client has only the operations that its interface offers.
"""

import itertools
import time
from collections.abc import Iterable, Iterator
from typing import Any, Self, TypeVar

from ..stores import Store

Item = TypeVar("Item")

TTL_SECONDS = 3600
TIMEOUT_SECONDS = 60


class Client:
    def __init__(self, store: Store) -> None:
        self.store = store

    def timed(self, operation: str, *arguments: object) -> tuple[float, Any]:
        """Returns the duration of the operation in seconds, and its result."""
        began = time.perf_counter()
        result = getattr(self, operation)(*arguments)
        return time.perf_counter() - began, result

    def call(self, operation: str, *arguments: object) -> Any:
        return self.timed(operation, *arguments)[1]

    def close(self) -> None:
        pass

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def chunks(items: Iterable[Item], size: int) -> Iterator[list[Item]]:
    remaining = iter(items)
    while chunk := list(itertools.islice(remaining, size)):
        yield chunk
