"""Reaches etcd's leader through the generated gRPC stubs, which any Python client of etcd builds on."""

import collections
import contextlib
import json
import queue
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import grpc  # type: ignore[import-untyped]
from aetcd import rpc  # type: ignore[import-not-found]
from cluster import Failed

from ..stores import Store
from . import TIMEOUT_SECONDS, TTL_SECONDS, Client, chunks
from .contention import Turn, take_lock_in_turns

# etcd's default limits for a request are 128 operations and 1.5 MiB.
TRANSACTION_OPERATIONS_MAX = 128
TRANSACTION_BYTES_MAX = 1 << 20
# About as many keys as in one batch of a3.store. Concurrent transactions share disk syncs.
TRANSACTIONS_IN_FLIGHT = 8


def prefix_range(prefix: str) -> dict[str, bytes]:
    start = prefix.encode()
    return {"key": start, "range_end": start[:-1] + bytes([start[-1] + 1])}


def watch_request(prefix: str) -> Any:
    return rpc.WatchRequest(create_request=rpc.WatchCreateRequest(**prefix_range(prefix)))


class EtcdGrpc(Client):
    def __init__(self, store: Store) -> None:
        super().__init__(store)
        options = {"grpc.max_receive_message_length": -1, "grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0}
        self.channel = grpc.insecure_channel(store.addresses[0], list(options.items()))
        self.kv = rpc.KVStub(self.channel)
        self.lease = rpc.LeaseStub(self.channel).LeaseGrant(rpc.LeaseGrantRequest(TTL=TTL_SECONDS), TIMEOUT_SECONDS).ID

    def close(self) -> None:
        self.channel.close()

    def range(self, **fields: object) -> Any:
        return self.kv.Range(rpc.RangeRequest(**fields), TIMEOUT_SECONDS)

    def transact(self, operations: Iterable[Any], size: int = TRANSACTION_OPERATIONS_MAX) -> list[Any]:
        """Runs the operations in transactions of the given size, and returns their responses."""
        pending: collections.deque[Any] = collections.deque()
        responses = []
        for chunk in chunks(operations, size):
            if len(pending) == TRANSACTIONS_IN_FLIGHT:
                responses += pending.popleft().result().responses
            pending.append(self.kv.Txn.future(rpc.TxnRequest(success=chunk), TIMEOUT_SECONDS))
        return responses + [response for future in pending for response in future.result().responses]

    def update(self, key: str, change: Callable[[bytes], bytes]) -> bytes:
        """etcd has no increment or merge, so this reads and swaps. The swap would detect a stale read."""
        found = self.range(key=key.encode(), serializable=True).kvs
        current = found[0] if found else rpc.KeyValue()
        value = change(current.value)
        self.swap(key, current.mod_revision, value)
        return value

    def version(self, key: str) -> int:
        return int(self.range(key=key.encode()).kvs[0].mod_revision)

    def expires(self, key: str) -> bool:
        return bool(self.range(key=key.encode()).kvs[0].lease)

    def put(self, key: str, value: bytes) -> None:
        self.kv.Put(rpc.PutRequest(key=key.encode(), value=value), TIMEOUT_SECONDS)

    def put_with_ttl(self, key: str, value: bytes) -> None:
        """All keys share one lease, which is etcd's best case."""
        self.kv.Put(rpc.PutRequest(key=key.encode(), value=value, lease=self.lease), TIMEOUT_SECONDS)

    def touch(self, key: str) -> None:
        """Attaches the key to the lease. A keep-alive would be faster, but it is not written to disk."""
        self.kv.Put(rpc.PutRequest(key=key.encode(), ignore_value=True, lease=self.lease), TIMEOUT_SECONDS)

    def get(self, key: str) -> bytes:
        return bytes(self.range(key=key.encode()).kvs[0].value)

    def exists(self, key: str) -> bool:
        return bool(self.range(key=key.encode(), count_only=True).count)

    def delete(self, key: str) -> None:
        self.kv.DeleteRange(rpc.DeleteRangeRequest(key=key.encode()), TIMEOUT_SECONDS)

    def create(self, key: str, value: bytes) -> None:
        self.swap(key, 0, value)

    def swap(self, key: str, version: int, value: bytes) -> None:
        is_unchanged = rpc.Compare(key=key.encode(), target=rpc.Compare.MOD, mod_revision=version)
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=key.encode(), value=value))
        if not self.kv.Txn(rpc.TxnRequest(compare=[is_unchanged], success=[put]), TIMEOUT_SECONDS).succeeded:
            raise Failed(f"{key} is not at revision {version}")

    def add(self, key: str) -> int:
        return int(self.update(key, lambda value: b"%d" % (int(value or 0) + 1)))

    def merge(self, key: str, patch: dict[str, int]) -> None:
        self.update(key, lambda value: json.dumps(json.loads(value) | patch).encode())

    def put_many(self, entries: dict[str, bytes]) -> None:
        puts = (rpc.RequestOp(request_put=rpc.PutRequest(key=key.encode(), value=value)) for key, value in entries.items())
        self.transact(puts, min(TRANSACTION_OPERATIONS_MAX, TRANSACTION_BYTES_MAX // max(map(len, entries.values()))))

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        responses = self.transact(rpc.RequestOp(request_range=rpc.RangeRequest(key=key.encode())) for key in keys)
        return {entry.key.decode(): entry.value for response in responses for entry in response.response_range.kvs}

    def delete_many(self, keys: list[str]) -> None:
        self.transact(rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key.encode())) for key in keys)

    def delete_prefix(self, prefix: str) -> None:
        self.kv.DeleteRange(rpc.DeleteRangeRequest(**prefix_range(prefix)), TIMEOUT_SECONDS)

    def entries(self, prefix: str) -> dict[str, bytes]:
        return {entry.key.decode(): entry.value for entry in self.range(**prefix_range(prefix)).kvs}

    def latest(self, prefix: str, count: int) -> list[bytes]:
        return [entry.value for entry in self.range(**prefix_range(prefix), sort_order=rpc.RangeRequest.DESCEND, limit=count).kvs]

    def keys(self, prefix: str) -> list[str]:
        return [entry.key.decode() for entry in self.range(**prefix_range(prefix), keys_only=True).kvs]

    def mirror(self, prefix: str) -> dict[str, bytes]:
        self.watch(prefix)
        entries = self.entries(prefix)
        self.unwatch()
        return entries

    def watch(self, prefix: str) -> None:
        self.watch_requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self.watch_requests.put(watch_request(prefix))
        self.changes = rpc.WatchStub(self.channel).Watch(iter(self.watch_requests.get, None), TIMEOUT_SECONDS)
        next(self.changes)  # Confirms that the watch is active.

    def unwatch(self) -> None:
        self.changes.cancel()
        self.watch_requests.put(None)

    def put_and_await_change(self, key: str, value: bytes) -> bytes:
        self.put(key, value)
        return bytes(next(self.changes).events[0].kv.value)

    @contextlib.contextmanager
    def lock(self, name: str) -> Iterator[int]:
        """Uses etcd's lock service, whose messages are not among the stubs. These others have the same fields on the wire."""
        request = rpc.KeyValue(key=name.encode(), create_revision=self.lease).SerializeToString()
        response = self.channel.unary_unary("/v3lockpb.Lock/Lock")(request, TIMEOUT_SECONDS)
        yield rpc.DeleteRangeResponse.FromString(response).header.revision
        self.delete(f"{name}/{self.lease:x}")  # This is all that the service's Unlock does.

    def lock_and_unlock(self, key: str) -> int:
        with self.lock(key) as revision:
            return revision

    def contend(self, key: str, waiters: int, queue_seconds: float, hold_seconds: float) -> list[Turn]:
        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(EtcdGrpc(self.store)) for _ in range(1 + waiters)]
            return take_lock_in_turns([client.lock(key) for client in clients], queue_seconds, hold_seconds)
