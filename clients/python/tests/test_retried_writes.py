"""What the retry of a plain write does about its first attempt, and how Django's cache copes."""

import contextlib
import http.client
import http.server
import json
import re
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest
from both import Connect

from a3_store import Store, StoreError, _batches
from a3_store._deletion import Claim
from a3_store._requests import Request
from a3_store._responses import Response
from a3_store._settings import Address
from a3_store._urllib3 import BlockingIo
from a3_store.django import SESSION_PREFIX, Cache
from a3_store.testing import Cluster

PLAIN_DELETE = r'^DELETE |"op":"delete"'


@contextlib.contextmanager
def losing_first_response(
    cluster: Cluster, meanwhile: Callable[[], object], pattern: str = "^PUT|^POST", *, has_majority: bool = True, is_applied: bool = True
) -> Iterator[str]:
    """Runs a proxy that drops the response to the first request that matches, once `meanwhile` has run."""
    lost: list[str] = []

    class Proxy(http.server.BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if not has_majority and ("Idempotency-Key" in self.headers or b"idempotency_key" in body):
                problem = {"code": "unavailable", "outcome": "not_applied", "needs_third_copy": True}
                self.respond(503, [("Content-Type", "application/problem+json")], json.dumps(problem).encode())
                return

            is_lost = not lost and re.search(pattern, f"{self.command} {self.path} {body.decode(errors='replace')}")
            if is_applied or not is_lost:
                address = cluster.addresses[0].removeprefix("http://")
                with contextlib.closing(http.client.HTTPConnection(address)) as node:
                    node.request(self.command, self.path, body, dict(self.headers))
                    response = node.getresponse()
                    content = response.read()

            if is_lost:
                lost.append(self.path)
                meanwhile()
            else:
                self.respond(response.status, response.getheaders(), content)

        def respond(self, status: int, headers: list[tuple[str, str]], content: bytes) -> None:
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() != "transfer-encoding":
                    self.send_header(name, value)
            self.send_header("Connection", "close")
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_PUT = do_POST = do_DELETE = forward

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
    assert lost


def cache_at(addresses: str | list[str], prefix: str, **options: Any) -> Cache:
    return Cache(addresses, {"OPTIONS": {"prefix": prefix, "timeout": 30, **options}, "KEY_FUNCTION": lambda key, *_: key})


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


def test_writes_that_were_never_sent_are_not_part_of_a_retry(healthy: Cluster, key: str) -> None:
    send = BlockingIo.send
    batches: list[tuple[int, bool]] = []

    async def fail_first_write(io: BlockingIo, address: Address, request: Request, timeout: float) -> Response:
        batches.append((len(request.keys), "A3-First-Attempt" in request.headers))
        response = await send(io, address, request, timeout)
        if len(batches) == 1:
            results = [{"status": 504, "problem": {"code": "timeout"}}, *response.json()["results"][1:]]
            response.body = json.dumps({"results": results}).encode()
        return response

    with mock.patch.object(BlockingIo, "send", fail_first_write), mock.patch.object(_batches, "OPERATIONS_MAX", 3):
        healthy.connect(timeout=30).put_many({f"{key}{number}": "1" for number in range(5)})

    assert batches == [(3, False), (1, True), (2, False)]


def test_claimant_does_not_adopt_the_version_of_a_rival(healthy: Cluster, key: str) -> None:
    store = healthy.connect(timeout=30)
    rival_versions = []

    def write_claim(store: Store) -> str:
        return Claim(store, "", key, "0-1-0")._write(key)

    with losing_first_response(healthy, lambda: rival_versions.append(write_claim(store))) as proxy:
        version = write_claim(cache_at(proxy, key)._store)

    assert version not in rival_versions


@pytest.mark.parametrize("call", ["clear", "delete_many", "set_many"])
def test_bulk_write_finishes_although_a_key_is_updated(healthy: Cluster, key: str, call: str) -> None:
    store = healthy.connect(timeout=30)
    store.put_many({f"{key}a": "1", f"{key}b": "1"})

    def put_and_add() -> None:
        store.put(f"{key}a", "1")
        store.add(f"{key}a")

    with losing_first_response(healthy, put_and_add, has_majority=False) as proxy:
        cache = cache_at(proxy, key, attempt_timeout=1)
        cache.clear() if call == "clear" else getattr(cache, call)({"a": 7, "b": 7})

    assert [entry.value for entry in store.list(key)] == ([b"7", b"7"] if call == "set_many" else [])


@pytest.mark.parametrize("has_majority", [True, False])
def test_set_keeps_a_decrement_on_top_of_it(healthy: Cluster, key: str, has_majority: bool) -> None:
    rival = cache_at(healthy.addresses, key)

    def decrement() -> None:
        rival.decr("stock")
        if has_majority:  # The first try has no time left for a retry.
            time.sleep(1)

    with losing_first_response(healthy, decrement, has_majority=has_majority) as proxy:
        cache_at(proxy, key, attempt_timeout=1).set("stock", 100)

    assert rival.get("stock") == 99


def test_fallback_of_a_save_succeeds_although_the_session_is_touched(healthy: Cluster, key: str) -> None:
    rival = cache_at(healthy.addresses, key)
    rival.add(SESSION_PREFIX, "old")

    with losing_first_response(healthy, lambda: rival.touch(SESSION_PREFIX), has_majority=False) as proxy:
        cache_at(proxy, key).set(SESSION_PREFIX, "new")

    assert rival.get(SESSION_PREFIX) == "new"


def test_fallback_of_a_delete_leaves_a_later_value(healthy: Cluster, key: str) -> None:
    rival = cache_at(healthy.addresses, key)
    rival.set("page", "old")

    with losing_first_response(healthy, lambda: healthy.connect().put(f"{key}page", "2"), PLAIN_DELETE, has_majority=False) as proxy:
        assert cache_at(proxy, key).delete("page")

    assert rival.get("page") == 2


def test_fallback_of_a_delete_is_repeated_if_the_value_was_only_touched(healthy: Cluster, key: str) -> None:
    rival = cache_at(healthy.addresses, key)
    rival.set("page", "old")

    with losing_first_response(healthy, lambda: rival.touch("page"), PLAIN_DELETE, has_majority=False, is_applied=False) as proxy:
        assert cache_at(proxy, key).delete("page")

    assert "page" not in rival
