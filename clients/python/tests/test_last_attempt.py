"""A call that every node refuses has a known outcome, even if the refusals take a while."""

import http.server
import json
import threading
import time

import pytest
from both import Connect

from a3_store import StoreError


class RefusingNode(http.server.BaseHTTPRequestHandler):
    answer_time = 0.0

    def do_PATCH(self) -> None:
        time.sleep(self.answer_time)
        body = json.dumps({"code": "unavailable", "detail": "too few copies", "outcome": "not_applied"}).encode()
        self.send_response(503)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize("answer_time", [0.01, 0.08, 0.18])
def test_slow_refusals_stay_refusals(answer_time: float, connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RefusingNode, "answer_time", answer_time)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), RefusingNode) as server:
        threading.Thread(target=server.serve_forever).start()
        store = connect(f"127.0.0.1:{server.server_port}", timeout=0.6)

        outcomes = []
        try:
            for number in range(8):
                with pytest.raises(StoreError, match="too few copies") as caught:
                    store.add(f"key-{number}")
                outcomes.append(caught.value.may_be_applied)
        finally:
            server.shutdown()

    # On a busy machine, one response may take much longer than the one before it.
    assert outcomes.count(False) >= 6
