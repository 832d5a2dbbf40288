"""Ranges of keys: listing them, and deleting them."""

import pytest

from a3_store import Store, StoreError
from a3_store._reads import Listing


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


def test_bounds_apply_in_both_directions_across_pages(store: Store, key: str) -> None:
    keys = [f"{key}{number:04}" for number in range(1010)]
    store.put_many(dict.fromkeys(keys, "value"))
    after, before = keys[2], keys[-2]

    assert list(store.keys(key, after=after, before=before)) == keys[3:-2]
    assert list(store.keys(key, after=after, before=before, reverse=True)) == keys[3:-2][::-1]
    assert [entry.key for entry in store.list(key, before=before, reverse=True, limit=2)] == [keys[-3], keys[-4]]


def test_keys_include_folders_in_byte_order(store: Store, key: str) -> None:
    # In the order of strings, the last two would be the other way round.
    names = [key + name for name in ("a", "a/", "b", "\udc80/", "é")]
    store.put_many({name + "1" if name.endswith("/") else name: "value" for name in names})
    store.put(key + "a/2", "value")

    assert list(store.keys(key, delimiter="/")) == names
    assert list(store.keys(key, delimiter="/", limit=2)) == names[:2]
    assert list(store.keys(key, delimiter="/", reverse=True)) == names[::-1]


def test_entries_skip_folders_without_counting_them(store: Store, key: str) -> None:
    store.put_many({f"{key}{number:02}/file": "value" for number in range(20)})
    store.put_many({key + name: "value" for name in "abcd"})

    assert [entry.key for entry in store.list(key, delimiter="/", limit=2)] == [key + "a", key + "b"]


def test_empty_upper_bound_is_not_taken_for_none(store: Store) -> None:
    with pytest.raises(ValueError, match="before must not be empty"):
        store.keys(before="")


def test_damaged_key_is_left_out_only_if_it_has_been_deleted(store: Store, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def damaged_page(_listing: Listing, _values: str | None) -> dict[str, object]:
        return {"items": [{"key": key, "damaged": True}]}

    monkeypatch.setattr(Listing, "_page", damaged_page)
    with pytest.raises(StoreError, match="is lost"):
        list(store.list(key))

    store.delete(key)
    assert list(store.list(key)) == []
