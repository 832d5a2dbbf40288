"""Listings on a link that is too slow for a full page."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest
from both import Connect

import a3_store

KEYS = [f"{number:04}" for number in range(3000)]


class FakeNode(ThreadingHTTPServer):
    """Lists `KEYS`. It stalls in the middle of some pages, and ignores or rejects others. It counts them from 0."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.page_sizes: list[int] = []
        self.stalled: set[int] = set()
        self.ignored: set[int] = set()
        self.rejected: set[int] = set()


class Handler(BaseHTTPRequestHandler):
    server: FakeNode

    def do_GET(self) -> None:
        if self.path.startswith("/watch"):
            self.respond("text/event-stream", "")
            self.wait_for_disconnect()
            return

        query = dict(parse_qsl(urlsplit(self.path).query))
        number = len(self.server.page_sizes)
        self.server.page_sizes.append(int(query["limit"]))

        if number in self.server.stalled:
            self.respond("application/json", '{"items":[')
            self.wait_for_disconnect()
        elif number in self.server.ignored:
            self.wait_for_disconnect()
        elif number in self.server.rejected:
            self.send_error(503)
        else:
            self.send_page(int(query.get("cursor", 0)), int(query["limit"]))

    def send_page(self, start: int, size: int) -> None:
        end = start + size
        fields = {"value": "", "version": "1-1-0", "content_type": "text/plain"}
        items = [{"key": key, **fields} for key in KEYS[start:end]]
        cursor = str(end) if end < len(KEYS) else None
        self.respond("application/json", json.dumps({"items": items, "next": cursor}))

    def respond(self, content_type: str, body: str) -> None:
        self.send_response(200)
        self.send_header("X-Request-Id", "1")
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body.encode())

    def wait_for_disconnect(self) -> None:
        with contextlib.suppress(ConnectionResetError):
            self.rfile.read()


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with FakeNode() as node:
        threading.Thread(target=node.serve_forever, daemon=True).start()
        yield node
        node.shutdown()


@pytest.fixture
def store(node: FakeNode, connect: Connect) -> a3_store.Store:
    return connect(f"127.0.0.1:{node.server_port}", timeout=30, attempt_timeout=2)


def test_page_shrinks_after_a_slow_attempt_and_grows_back(node: FakeNode, store: a3_store.Store) -> None:
    node.stalled = {1}

    assert [entry.key for entry in store.list()] == KEYS
    assert node.page_sizes == [1000, 1000, 8, 16, 32, 64, 128, 256, 512, 1000]


def test_mirror_shrinks_its_pages_too(node: FakeNode, store: a3_store.Store) -> None:
    node.stalled = {0}

    assert list(store.mirror()) == KEYS
    assert node.page_sizes[:2] == [1000, 8]


def test_short_listing_shrinks_to_one_key_and_keeps_its_limit(node: FakeNode, store: a3_store.Store) -> None:
    node.stalled = {0}

    assert list(store.keys(limit=5)) == KEYS[:5]
    assert node.page_sizes == [5, 1, 2, 2]


def test_page_keeps_its_size_after_a_quick_failure(node: FakeNode, store: a3_store.Store) -> None:
    node.rejected = {0}

    assert list(store.keys()) == KEYS
    assert node.page_sizes == [1000] * 4


def test_page_keeps_its_size_after_an_attempt_without_a_response(node: FakeNode, store: a3_store.Store) -> None:
    node.ignored = {0}

    assert list(store.keys(limit=50)) == KEYS[:50]
    assert node.page_sizes == [50, 50]


def test_error_of_a_slow_page_does_not_say_that_no_node_answered(node: FakeNode, connect: Connect) -> None:
    node.stalled, node.ignored = {0}, set(range(1, 10))
    store = connect(f"127.0.0.1:{node.server_port}", timeout=3, attempt_timeout=2)

    with pytest.raises(a3_store.StoreError, match="the response was incomplete") as raised:
        list(store.keys())

    assert "no node" not in str(raised.value)
    assert raised.value.code == "unreachable"
