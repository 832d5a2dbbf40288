"""A listing reads at `one` only if the call itself asks for it."""

import http.server
import json
import threading
from collections.abc import Iterator
from urllib.parse import parse_qsl, urlsplit

import pytest

from a3_store import Store, connect

levels: list[str | None] = []
"""The level of each page that was requested."""


class EmptyNode(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        query = dict(parse_qsl(urlsplit(self.path).query))
        levels.append(query.get("consistency"))
        body = json.dumps({"items": [], "next": None if "cursor" in query else "more"}).encode()
        self.send_response(200)
        self.send_header("X-Request-Id", "1")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def client_at_one() -> Iterator[Store]:
    levels.clear()
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyNode) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        with connect(f"127.0.0.1:{server.server_port}", consistency="one", timeout=30) as store:
            yield store
        server.shutdown()


def test_every_page_of_a_listing_at_one_has_that_level(client_at_one: Store) -> None:
    list(client_at_one.keys("a", consistency="one"))
    list(client_at_one.list("a", consistency="one"))

    assert levels == ["one"] * 4


def test_other_listings_and_prefix_deletions_read_at_quorum(client_at_one: Store) -> None:
    list(client_at_one.keys("a"))
    list(client_at_one.list("a", consistency="quorum"))
    client_at_one.delete_prefix("a", consistency="one")

    assert levels == ["quorum"] * 6


def test_listings_reject_all_and_watches_reject_one(client_at_one: Store) -> None:
    with pytest.raises(ValueError, match="quorum or one"):
        client_at_one.keys("a", consistency="all")
    with pytest.raises(ValueError, match="must be quorum for"):
        client_at_one.mirror("a", consistency="one")
