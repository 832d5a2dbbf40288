"""An error's message says whether the write may have been applied."""

import http.server
import json
import threading
from collections.abc import Iterator

import pytest
from both import Connect

from a3_store import StoreError

WARNING = "The write may have been applied"


class FailingNode(http.server.BaseHTTPRequestHandler):
    """Loses its response to the first request, and has too few copies for all later ones."""

    has_lost_response = False

    def respond(self) -> None:
        if not FailingNode.has_lost_response:
            FailingNode.has_lost_response = True
            return

        body = json.dumps({"code": "unavailable", "detail": "too few copies", "outcome": "not_applied"}).encode()
        self.send_response(503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PATCH = respond


@pytest.fixture
def node() -> Iterator[str]:
    FailingNode.has_lost_response = False
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), FailingNode) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def test_refused_retry_does_not_read_like_a_refusal(node: str, connect: Connect) -> None:
    store = connect(node, timeout=2)

    with pytest.raises(StoreError, match="503 unavailable: too few copies") as retried:
        store.add("lost")
    with pytest.raises(StoreError, match="503 unavailable: too few copies") as refused:
        store.add("refused")

    assert retried.value.may_be_applied
    assert str(retried.value).count(WARNING) == 1
    assert not refused.value.may_be_applied
    assert WARNING not in str(refused.value)


def test_failed_read_mentions_no_write(node: str, connect: Connect) -> None:
    with pytest.raises(StoreError) as caught:
        connect(node, timeout=0.5).get("lost")

    assert WARNING not in str(caught.value)
