"""Habits of programs for version 0.3.0, which its tests do not show."""

import inspect
import pickle
from unittest import mock

import pytest

from a3_store import Store
from a3_store.testing import Cluster


def test_close_leaves_the_lock_to_a_block_that_is_running(a3_cluster: Cluster) -> None:
    store = Store(a3_cluster.addresses)
    with store.lock("lock") as lock:
        store.close()
        in_worker = pickle.loads(pickle.dumps(lock))
        assert lock.held and store.get("lock") and in_worker.held and in_worker.fence == lock.fence
    assert not store.get("lock")


def test_update_writes_with_the_swap_of_a_subclass(a3_cluster: Cluster) -> None:
    with mock.patch.object(Store, "swap", side_effect=PermissionError), pytest.raises(PermissionError):
        Store(a3_cluster.addresses).update("key", lambda _: "value")


def test_mocks_do_not_take_blocking_calls_for_async_ones() -> None:
    assert not inspect.iscoroutinefunction(inspect.unwrap(Store.get))
