"""What a change tells about its value, and how one watch continues another."""

import contextlib
import http.server
import itertools
import threading
from collections.abc import Iterator

import pytest
from both import Connect, until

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


def test_watch_from_now_skips_the_existing_keys(store: Store, key: str) -> None:
    store.put_many({key + "deleted": "old", key + "same": "old"})
    watch = store.watch(key, from_now=True)
    synced = next(watch)

    store.delete(key + "deleted")
    deleted = next(watch)
    store.put(key + "new", "new")
    added = next(watch)

    assert synced.kind == "synced"
    assert (deleted.kind, deleted.key) == ("delete", key + "deleted")
    assert (added.key, added.value) == (key + "new", b"new")

    successor = store.watch(key, cursor=synced.cursor, from_now=True)
    assert next(successor).kind == "synced"
    assert {change.key for change in itertools.islice(successor, 2)} == {deleted.key, added.key}
    store.close()


@contextlib.contextmanager
def node_that_streams(events: bytes) -> Iterator[tuple[str, list[str]]]:
    """Yields the address of a node that ends each stream after these events, and the paths of its requests."""
    paths = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            paths.append(self.path)
            self.send_response(200)
            self.send_header("X-Request-Id", "1")
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            self.wfile.write(b"event: gone\ndata: {}\n\n" if "cursor=" in self.path else events)

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}", paths
        finally:
            server.shutdown()


def test_watch_from_now_raises_at_a_gap(connect: Connect) -> None:
    with node_that_streams(b"event: cursor\ndata: {}\nid: first\n\n") as (address, paths):
        watch = connect(address).watch(from_now=True)
        assert next(watch).kind == "synced"

        with pytest.raises(StoreError) as caught:
            next(watch)

    assert caught.value.code == "watch-gone"
    assert paths == ["/watch", "/watch?cursor=first"]


def test_watch_from_now_is_not_open_without_a_cursor(connect: Connect) -> None:
    with node_that_streams(b"event: cursor\ndata: {}\n\n") as (address, _), pytest.raises(StoreError, match="received no events"):
        next(connect(address).watch(from_now=True))
