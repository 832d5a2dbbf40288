"""The calls of both clients on a healthy cluster."""

import inspect
import math
import socket
import time
from datetime import timedelta
from typing import Any

import pytest
from both import Connect

from a3_store import ConditionFailed, Store, StoreError
from a3_store.testing import Cluster


def test_json_and_expiry_times_are_stored(store: Store, key: str) -> None:
    assert not store.exists(key) and store.touch(key, 60) is None
    store.put(key, json={"plan": "pro"}, ttl=timedelta(hours=1))
    entry = store.get(key, consistency="all")
    assert entry and (entry.json(), entry.content_type) == ({"plan": "pro"}, "application/json")
    assert entry.expires_at == pytest.approx(time.time() + 3600, abs=60)
    assert store.exists(key) and store.get_many([key]) == {key: entry}
    version = store.touch(key, "none")
    assert [(entry.version, entry.expires_at) for entry in store.list(key)] == [(version, None)]


def test_odd_keys_stay_as_they_are(store: Store) -> None:
    keys = [".", "..", "a/../b", "%2e", "//", "é ?#+&", "\udcff\n"]
    versions = {key: store.put(key, b"\xff") for key in keys}
    assert {key: entry.version for key, entry in store.get_many(keys).items()} == versions
    assert all(next(store.list(key)) == store.get(key) for key in keys)


@pytest.mark.parametrize(("call", "arguments"), [("put", ["2"]), ("delete", []), ("touch", [60]), ("add", []), ("merge", [{"a": 1}])])
def test_false_condition_writes_nothing(store: Store, key: str, call: str, arguments: list[object]) -> None:
    write = getattr(store, call)
    with pytest.raises(ConditionFailed):
        write(key, *arguments, if_exists=True)
    old, new = store.put(key, "0", if_absent=True), store.put(key, "1", if_exists=True)
    for condition in ({"if_match": old}, {"if_absent": True}):
        with pytest.raises(ConditionFailed) as caught:
            write(key, *arguments, **condition)
        assert caught.value.version == new
    write(key, *arguments, if_match=new)


def test_named_addition_counts_once_and_warns_of_two_copies_once(store: Store, key: str, caplog: pytest.LogCaptureFixture) -> None:
    assert [store.add(key, idempotency_key=name) for name in "aab"] == [1, 1, 2]
    assert caplog.text.count("a3 replication-factor 3") == 1


def test_batches_exceed_the_limits_of_a_node(store: Store, key: str) -> None:
    values = {f"{key}{n:04}": str(n) for n in range(1010)}
    assert list(store.put_many(values, ttl=600)) == list(store.keys(key)) == list(values)
    assert {name: entry.text() for name, entry in store.get_many([key, *values]).items()} == values
    assert [len(list(store.list(key, limit=limit))) for limit in (0, 1001)] == [0, 1001]
    assert store.delete_prefix(key) == 1010 and not list(store.keys(key))


def test_receipts_and_traces_reach_their_callbacks(store: Store, key: str) -> None:
    seen: list[dict[str, Any]] = []
    version = store.put(key, "a", on_trace=seen.append, on_receipt=seen.append)
    assert seen[0]["steps"] and (seen[1]["version"], seen[1]["consistency"]) == (version, "quorum")
    with pytest.raises(StoreError, match="not-a-number"):
        store.add(key, on_trace=seen.append)
    assert seen[2]["status"] == 409


def test_wrong_arguments_raise_at_once_and_write_nothing(store: Any, key: str) -> None:
    mistakes: list[tuple[str, list[object], dict[str, object]]] = [
        ("put", [None, "v"], {}), ("put", [key], {}), ("put", [key, 5], {}), ("put", [key, {}], {}), ("put", [key, "v", 60], {}),
        ("put", [key, "v"], {"ex": 60}), ("put", [key, "v"], {"json": 1}), ("put", [key, "v"], {"ttl": True}),
        ("put", [key, "v"], {"on_receipt": 1}), ("put", [key], {"json": math.nan}), ("merge", [key, "{}"], {}),
        ("merge", [key, {"a": math.nan}], {}), ("add", [key, 1.5], {}), ("add", [key, None], {}), ("touch", [key, None], {}),
        ("get_many", [key], {}), ("put_many", [{key: "v", key + "b": None}], {}), ("list", [5], {}), ("keys", [key], {"limit": 1.5}),
        ("watch", [5], {}), ("mirror", [None], {}), ("lock", [None], {}), ("elect", [key, 15], {}),
        ("add", [key, "1"], {}),
    ]
    for call, arguments, options in mistakes:
        pytest.raises(TypeError, getattr(store, call), *arguments, **options)
    pytest.raises(ValueError, store.delete_prefix, "")
    pytest.raises(ValueError, store.put, key, "v", ttl=0)
    pytest.raises(ValueError, store.put_many, {key: "v", "": "v"})
    pytest.raises(ValueError, store.add, key, consistency="one")
    pytest.raises(ValueError, store.list, consistency="linearizable")
    assert not list(store.keys(key))


def test_large_value_is_rejected_with_its_reason(store: Store, key: str) -> None:
    with pytest.raises(StoreError, match="413"):
        store.put(key, bytes(10 << 20))


def test_wrong_address_is_named_without_a_wait(healthy: Cluster, connect: Connect) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        node, nobody = healthy.addresses[0], f"127.0.0.1:{unused.getsockname()[1]}"
        for address, cause in ((nobody, "refused.*a3 dev"), (node + "/api", "address .*/api"), (node.replace("http", "https"), "TLS")):
            store = connect(address, timeout=540)
            for call in (store.get, store.exists, store.delete, store.mirror):
                with pytest.raises(StoreError, match=cause) as caught:
                    call("a")
                assert not caught.value.may_be_applied


def test_silent_node_leaves_time_for_the_next(healthy: Cluster, connect: Connect, key: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert connect([f"127.0.0.1:{silent.getsockname()[1]}", *healthy.addresses], timeout=2).get(key) is None


def test_environment_names_the_nodes_but_no_proxy(healthy: Cluster, connect: Connect, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "")
        monkeypatch.setenv("A3_HOST", healthy.addresses[0].rpartition(":")[2])
        assert connect().get(key) is None


def test_mocks_do_not_take_blocking_calls_for_async_ones() -> None:
    assert not inspect.iscoroutinefunction(inspect.unwrap(Store.get))
