"""Ranges of keys: listing them, and deleting them."""

import pytest

from a3_store import Store


def test_listing_starts_after_a_key_and_continues_across_pages(store: Store, key: str) -> None:
    keys = [f"{key}{number:04}" for number in range(1010)]
    store.put_many(dict.fromkeys(keys, "value"))

    assert [entry.key for entry in store.list(key, after=keys[2], limit=2)] == keys[3:5]
    assert list(store.keys(key, after=keys[2])) == keys[3:]


def test_after_may_be_any_text(store: Store, key: str) -> None:
    keys = [key + "a", key + "b &+é\udcff", key + "c"]
    store.put_many(dict.fromkeys(keys, "value"))

    assert list(store.keys(key, after=key + "b")) == keys[1:]
    assert list(store.keys(key, after=keys[1])) == keys[2:]
    assert list(store.keys(key, after="")) == keys
    assert list(store.keys(key, after="!")) == keys
    assert list(store.keys(key, after="~")) == []
    with pytest.raises(TypeError, match="after must be a str"):
        store.keys(key, after=b"a")  # type: ignore[arg-type]


def test_delete_many_deletes_only_the_given_keys(store: Store, key: str) -> None:
    kept, *deleted = [f"{key}{number:03}\udcff" for number in range(502)]
    store.put_many(dict.fromkeys([kept, *deleted], "value"))
    receipts: list[object] = []

    store.delete_many([])
    store.delete_many(iter([*deleted, deleted[0], key + "absent"]), on_receipt=receipts.append)

    assert list(store.keys(key)) == [kept]
    assert len(receipts) == len(deleted) + 1


def test_delete_many_checks_all_keys_first(store: Store, key: str) -> None:
    store.put(key, "value")

    with pytest.raises(TypeError, match="list of keys"):
        store.delete_many(key)
    with pytest.raises(ValueError, match="1024 bytes"):
        store.delete_many([key, "k" * 1025])

    assert store.exists(key)
