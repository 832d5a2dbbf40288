"""The retry of a plain write does not undo an update on top of its first attempt."""

import contextlib
import http.client
import http.server
import threading
from collections.abc import Callable, Iterator

import pytest
from both import Connect

from a3_store import Store, StoreError
from a3_store.testing import Cluster


@contextlib.contextmanager
def losing_first_response(cluster: Cluster, meanwhile: Callable[[], object]) -> Iterator[str]:
    """Runs a proxy that drops the response to the first write, once `meanwhile` has run."""
    writes = []

    class Proxy(http.server.BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            address = cluster.addresses[0].removeprefix("http://")
            with contextlib.closing(http.client.HTTPConnection(address)) as node:
                node.request(self.command, self.path, body, dict(self.headers))
                response = node.getresponse()
                content = response.read()

            writes.append(self.path)
            if len(writes) == 1:
                meanwhile()
                return

            self.send_response_only(response.status)
            for name, value in response.getheaders():
                if name.lower() != "transfer-encoding":
                    self.send_header(name, value)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(content)

        do_PUT = do_POST = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize("is_batch", [False, True])
def test_retry_fails_instead_of_undoing_an_update(healthy: Cluster, connect: Connect, store: Store, key: str, is_batch: bool) -> None:
    with losing_first_response(healthy, lambda: store.add(key, -1)) as proxy:
        writer = connect(proxy, timeout=30)
        with pytest.raises(StoreError) as caught:
            writer.put_many({key: "100", f"{key}other": "1"}) if is_batch else writer.put(key, "100")

    assert caught.value.code == "overtaken", caught.value
    assert caught.value.may_be_applied
    assert store.add(key, 0) == 99


def test_retry_keeps_the_version_of_its_first_attempt(healthy: Cluster, connect: Connect, store: Store, key: str) -> None:
    seen = []
    with losing_first_response(healthy, lambda: seen.append(store.get(key))) as proxy:
        connect(proxy, timeout=30).put(key, "100", ttl=60)

    assert store.get(key) == seen[0]
