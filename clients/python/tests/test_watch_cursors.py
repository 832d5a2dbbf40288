"""What a change tells about its value, and how one watch continues another."""

import itertools
from collections.abc import Iterator

import pytest
from both import until

from a3_store import Change, Store, StoreError
from a3_store.testing import Cluster


def next_with_key(watch: Iterator[Change], key: str) -> Change:
    return next(change for change in watch if change.key == key)


def test_put_has_its_json_and_expiry_time(store: Store, key: str) -> None:
    store.put(key, json={"plan": "pro"}, ttl=600)
    entry = store.get(key)

    change = next(store.watch(key))

    assert entry
    assert change.json() == {"plan": "pro"}
    assert change.expires_at == entry.expires_at
    assert change == Change("put", key, entry.value, entry.version)
    store.close()


def test_expiry_is_a_delete_that_says_so(store: Store, key: str) -> None:
    store.put_many({key + "a": "1", key + "b": "1"})
    watch = store.watch(key)
    assert [change.kind for change in itertools.islice(watch, 3)] == ["put", "put", "synced"]

    store.delete(key + "a")
    deleted = next(watch)
    store.touch(key + "b", 0.2)
    expired = next(change for change in watch if change.kind == "delete")

    assert (deleted.kind, deleted.expired) == ("delete", False)
    assert (expired.key, expired.expired) == (key + "b", True)
    store.close()


def test_successor_gets_only_what_happened_since_the_cursor(store: Store, key: str) -> None:
    store.put_many({key + name: "old" for name in ("deleted", "expired", "same")})
    *listed, synced = itertools.islice(store.watch(key), 4)
    assert [change.cursor for change in listed] == [None] * 3

    store.delete(key + "deleted")
    store.touch(key + "expired", 0.2)
    until(lambda: not store.exists(key + "expired"))
    store.put(key + "new", "new")

    seen: dict[str, tuple[str, bool]] = {}
    for change in store.watch(key, cursor=synced.cursor):
        seen[change.key.removeprefix(key)] = change.kind, change.expired
        if len(seen) == 3:
            break

    assert seen == {"deleted": ("delete", False), "expired": ("delete", True), "new": ("put", False)}
    store.close()


def test_cursor_of_any_change_skips_no_later_one(store: Store, key: str) -> None:
    watch = store.watch(key)
    synced = next(watch)
    store.put_many({f"{key}{number}": "1" for number in range(5)})
    changes = list(itertools.islice(watch, 5))

    for change in changes[:-1]:
        assert change.cursor
        assert next_with_key(store.watch(key, cursor=change.cursor), changes[-1].key).value == b"1"

    assert changes[-1].cursor != synced.cursor
    store.close()


def test_cursor_that_cannot_be_resumed_raises(store: Store) -> None:
    with Cluster(1) as other:
        cursor = next(other.connect().watch()).cursor

    with pytest.raises(StoreError) as caught:
        next(store.watch(cursor=cursor))

    assert caught.value.code == "watch-gone"
