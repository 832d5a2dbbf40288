"""A proxy's own responses are not taken for a node's, and keys have paths that proxies leave alone."""

import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from both import Connect

from a3_store import StoreError
from a3_store.testing import Cluster


class Proxy(ThreadingHTTPServer):
    """Answers every request itself."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.status = 404
        self.headers = {"Content-Type": "text/html"}
        self.paths: list[str] = []


class Handler(BaseHTTPRequestHandler):
    server: Proxy

    def respond(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.paths.append(self.path.partition("?")[0])
        self.send_response(self.server.status)
        for name, value in self.server.headers.items():
            self.send_header(name, value)
        self.end_headers()

    do_GET = do_PUT = do_POST = respond


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with Proxy() as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        yield proxy
        proxy.shutdown()


@pytest.mark.parametrize("status", [200, 302, 304, 404, 412])
@pytest.mark.parametrize("headers", [{"Content-Type": "application/json"}, {"Content-Type": "text/html", "X-Request-Id": "1"}])
def test_response_of_a_proxy_is_no_result(proxy: Proxy, connect: Connect, status: int, headers: dict[str, str]) -> None:
    proxy.status, proxy.headers = status, headers
    store = connect(proxy.address, timeout=30)
    calls: list[Callable[[str], object]] = [
        store.get, store.exists, store.mirror, lambda key: store.swap(key, None, ""), lambda key: store.get_many([key]),
    ]

    for call in calls:
        error = pytest.raises(StoreError, call, "key").value

        assert proxy.address in str(error)
        assert error.code == "wrong-address"


@pytest.mark.parametrize("status", [304, 502])
def test_client_fails_over_from_a_proxy_to_a_node(proxy: Proxy, healthy: Cluster, connect: Connect, key: str, status: int) -> None:
    proxy.status = status

    assert not connect([proxy.address, *healthy.addresses], timeout=30).exists(key)


def test_outcome_is_unknown_after_a_gateway_timeout(proxy: Proxy, connect: Connect) -> None:
    proxy.status = 504

    error = pytest.raises(StoreError, connect(proxy.address, timeout=0.3).put, "key", "").value

    assert error.may_be_applied


def test_slashes_are_encoded_only_if_they_might_be_normalized(proxy: Proxy, connect: Connect) -> None:
    paths = {
        "a/b c": "a/b%20c", "a/": "a/", "a/.b/c..": "a/.b/c..", "a/%2F": "a/%252F",
        "/a": "%2Fa", "a//b": "a%2F%2Fb", "a/../b": "a%2F..%2Fb", "a/.": "a%2F.", "./a": ".%2Fa",
    }
    store = connect(proxy.address, timeout=30)

    for key, path in paths.items():
        error = pytest.raises(StoreError, store.get, key).value

        assert proxy.paths.pop() == f"/kv/{path}"
        assert ("%2F" in str(error)) == ("%2F" in path)
