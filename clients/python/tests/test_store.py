"""Tests of the installed package. `tests/system/run client-examples` provides the secured cluster."""

import os
import socket
import time
import unittest
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from a3_store import LockLost, OutOfRange, Store, StoreError

NODES = os.environ["A3_HOST"]


class StoreTest(unittest.TestCase):
    def setUp(self) -> None:
        self.store, self.key = self.connect(), f"test/{uuid.uuid4()}"

    def connect(self, addresses: str = NODES, **options: Any) -> Store:
        store = Store(addresses, **{"token": os.environ["A3_TOKEN"], "ca_file": os.environ["A3_CA_FILE"], **options})
        self.addCleanup(store.close)
        return store

    def error_of(self, call: Callable[[], object]) -> StoreError:
        with self.assertRaises(StoreError) as caught:
            call()
        return caught.exception

    def silent_node(self) -> str:
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def test_values_are_stored_listed_and_deleted(self) -> None:
        for store in (self.store, self.connect(consistency="quorum")):
            prefix = f"{self.key}/{uuid.uuid4()} +"
            key = prefix + "/../é?#%41\udcff"
            version = store.put(key, b"\xff\0", ttl=60, content_type="image/png")
            entry = store.get(key)
            assert entry and entry.expires_at
            self.assertEqual((entry.value, entry.version, entry.content_type), (b"\xff\0", version, "image/png"))
            self.assertAlmostEqual(entry.expires_at, time.time() + 60, delta=30)
            self.assertEqual(list(store.list(prefix)), [entry])
            store.delete(key)
            self.assertIsNone(store.get(key))

    def test_listing_continues_after_a_full_page(self) -> None:
        keys = [f"{self.key}/{n}" for n in range(5)]
        for key in keys:
            self.store.put(key, "x" * 600_000)
        self.assertEqual([entry.key for entry in self.store.list(self.key)], keys)

    def test_swap_fails_with_an_old_version(self) -> None:
        first = self.store.swap(self.key, None, "a")
        self.assertIsNone(self.store.swap(self.key, None, "b"))
        second = self.store.swap(self.key, first, "")
        self.assertIsNone(self.store.swap(self.key, first, None))
        self.assertTrue(self.store.swap(self.key, second, None))

    def test_update_loses_nothing_and_keeps_the_expiry_time(self) -> None:
        self.store.put(self.key, "", ttl=600)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda _: self.store.update(self.key, lambda value: (value or b"") + b"x"), range(20)))
        entry = self.store.get(self.key)
        assert entry and entry.expires_at
        self.assertEqual(entry.value, b"x" * 20)

    def test_add_is_exact_and_stops_at_its_limits(self) -> None:
        self.assertEqual(self.store.add(self.key, 2**62 + 1, ttl=600), 2**62 + 1)
        self.assertEqual(self.store.add(self.key, -2**62), 1)
        for error in (self.error_of(lambda: self.store.add(self.key, max=1)), self.error_of(lambda: self.store.add(self.key, -2, min=0))):
            assert isinstance(error, OutOfRange) and error.expires_at
        self.store.put(self.key, "text")
        self.assertEqual(self.error_of(lambda: self.store.add(self.key)).code, "not-a-number")

    def test_merge_returns_the_new_json_of_any_size(self) -> None:
        self.store.merge(self.key, {"a": 1, "b": 2})
        self.assertEqual(self.store.merge(self.key, {"a": None}), {"b": 2})
        self.assertEqual(self.store.merge(self.key, {"c": "x" * 70_000}), {"b": 2, "c": "x" * 70_000})

    def test_lock_outlasts_its_ttl_and_fences_ascend(self) -> None:
        with self.store.lock(self.key, ttl=3) as first:
            with self.assertRaises(TimeoutError), self.store.lock(self.key, wait=4):
                pass
            self.assertTrue(first.held)
        self.assertFalse(first.held)
        with self.store.lock(self.key, wait=0) as second:
            self.assertGreater(second.fence, first.fence)

    def test_lost_lock_is_reported_and_spares_the_next_holder(self) -> None:
        with self.assertRaises(LockLost), self.store.lock(self.key):
            version = self.store.put(self.key, "next")
        self.assertEqual([entry.version for entry in self.store.list(self.key)], [version])

    def test_watch_begins_with_the_current_state(self) -> None:
        self.store.put(self.key + "a", "1")
        watch = self.store.watch(self.key)
        self.addCleanup(watch.close)
        self.assertEqual([next(watch).value, next(watch).kind], [b"1", "synced"])
        changes = ((change.kind, change.key[-1], change.value) for change in watch if change.kind != "synced")
        self.store.put(self.key + "b", "2")
        self.assertEqual(next(changes), ("put", "b", b"2"))
        self.store.put(self.key + "a", "1", ttl=0.001)
        self.assertIn(("delete", "a", b""), changes)

    def test_silent_node_is_skipped_or_times_out(self) -> None:
        self.connect(f"{self.silent_node()},{NODES}", attempt_timeout=1).put(self.key, "a")
        store = self.connect("http://" + self.silent_node(), timeout=0.2)
        error = self.error_of(lambda: store.put(self.key, "b"))
        self.assertEqual((error.code, error.may_be_applied), ("unreachable", True))

    def test_permanent_errors_have_their_reason(self) -> None:
        self.assertEqual(self.error_of(lambda: self.connect(token=None).get(self.key)).status, 401)
        self.assertEqual(self.error_of(lambda: self.connect(ca_file=None).get(self.key)).code, "untrusted")
        self.assertEqual(self.error_of(lambda: next(self.store.watch("other/"))).status, 403)
        self.assertEqual(self.error_of(lambda: self.store.put(self.key, bytes(2**20 + 1))).status, 413)
        self.assertRaises(ValueError, Store, [])
