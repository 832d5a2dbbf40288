"""The cache backend on a node whose linearizable writes are slow or fail."""

import contextlib
import json
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote, urlsplit

import pytest

from a3_store import StoreError
from a3_store._deletion import CLAIM_PREFIX
from a3_store.django import Cache

SESSION = "django.contrib.sessions.cache123"
TIMEOUT = 2
# A delete that falls back writes the two keys of its claim first.
CLAIM_AND_DELETE = ["quorum"] * 3


class FakeNode(ThreadingHTTPServer):
    """Stores values in memory. By default, it ignores each linearizable write until its client hangs up."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.values: dict[str, bytes] = {}
        self.versions: dict[str, str] = {}
        self.levels: list[str] = []
        """The consistency level of each write request."""
        self.on_linearizable: Callable[[Handler], object] = Handler.hang
        self.on_quorum: Callable[[Handler], object] = Handler.succeed

    def keys_without_claims(self) -> list[str]:
        return [key for key in self.values if not key.startswith(CLAIM_PREFIX)]

    def cache(self, **options: Any) -> Cache:
        options = {"prefix": "", "timeout": TIMEOUT, **options}
        return Cache(f"127.0.0.1:{self.server_port}", {"OPTIONS": options, "KEY_FUNCTION": lambda key, *_: key})


class Handler(BaseHTTPRequestHandler):
    server: FakeNode

    @property
    def key(self) -> str:
        return unquote(urlsplit(self.path).path.removeprefix("/kv/"))

    def do_GET(self) -> None:
        if self.path.startswith("/kv?"):
            self.respond(200, {"items": [{"key": key} for key in self.server.values], "next": None})
        elif self.key in self.server.values:
            self.respond(200, self.server.values[self.key])
        else:
            self.respond(404, {"code": "no-such-key"})

    def write(self) -> None:
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if "consistency=quorum" in self.path:
            self.server.levels.append("quorum")
            self.server.on_quorum(self)
        else:
            self.server.levels.append("linearizable")
            self.server.on_linearizable(self)

    do_PUT = do_PATCH = do_DELETE = do_POST = write

    def apply(self) -> None:
        if self.command == "PUT":
            self.server.values[self.key] = self.body
        elif self.command == "DELETE":
            self.server.values.pop(self.key, None)

    def succeed(self) -> None:
        self.apply()
        operations = json.loads(self.body)["ops"] if self.command == "POST" else []
        self.respond(200, {"value": 1, "results": [{"status": 200, "receipt": {"version": "1"}} for _ in operations]})

    def succeed_after(self, seconds: float) -> None:
        time.sleep(seconds)
        self.succeed()

    def refuse(self) -> None:
        self.respond(503, {"code": "overloaded", "outcome": "not_applied"})

    def hang(self) -> None:
        with contextlib.suppress(ConnectionResetError):
            self.rfile.read()

    def apply_and_hang(self) -> None:
        self.apply()
        self.hang()

    def respond(self, status: int, body: object) -> None:
        self.send_response(status)
        self.send_header("A3-Version", self.server.versions.get(self.key, "1"))
        self.send_header("X-Request-Id", "1")
        self.send_header("Content-Type", "application/json" if status < 400 else "application/problem+json")
        self.end_headers()
        self.wfile.write(body if isinstance(body, bytes) else json.dumps(body).encode())


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with FakeNode() as node:
        threading.Thread(target=node.serve_forever, daemon=True).start()
        yield node
        node.shutdown()


WRITES_WITH_FALLBACK: dict[str, Callable[[Cache], object]] = {
    "set": lambda cache: cache.set("new", 1),
    "get_or_set": lambda cache: cache.get_or_set("new", 1),
    "add-session": lambda cache: cache.add(SESSION, 1),
    "delete": lambda cache: cache.delete("old"),
    "set_many": lambda cache: cache.set_many({"new": 1}),
    "delete_many": lambda cache: cache.delete_many(["old"]),
}


@pytest.mark.parametrize("write", [write for write in WRITES_WITH_FALLBACK if write != "delete"])
def test_write_falls_back_after_one_attempt(node: FakeNode, write: str) -> None:
    node.values["django/old"] = b"1"

    WRITES_WITH_FALLBACK[write](node.cache(prefix="django/", attempt_timeout=0.5))

    assert node.levels == ["linearizable", "quorum"]


def test_clear_needs_no_consensus(node: FakeNode) -> None:
    node.values["django/old"] = b"1"

    node.cache(prefix="django/", attempt_timeout=0.5).clear()

    assert node.levels == ["quorum"]


def test_logout_writes_its_marker_and_falls_back_after_one_attempt(node: FakeNode) -> None:
    node.values[SESSION] = b"1"

    node.cache(attempt_timeout=0.5).delete(SESSION)

    assert node.levels == ["quorum", "linearizable", *CLAIM_AND_DELETE]
    assert node.keys_without_claims() == [SESSION + "/ended"]


def test_delete_falls_back_after_three_attempts(node: FakeNode) -> None:
    node.values["key"] = b"1"

    assert node.cache(attempt_timeout=0.5).delete("key")

    assert node.levels == ["linearizable"] * 3 + CLAIM_AND_DELETE
    assert not node.keys_without_claims()


def test_delete_without_a_claim_still_deletes(node: FakeNode) -> None:
    node.values["key"] = b"1"
    node.on_linearizable = Handler.refuse
    node.on_quorum = lambda handler: handler.refuse() if handler.command == "PUT" else handler.succeed()

    assert not node.cache(timeout=0.5).delete("key")

    assert not node.values


def test_delete_with_an_unknown_outcome_leaves_a_later_value(node: FakeNode) -> None:
    def refill_and_hang(handler: Handler) -> None:
        node.values["key"] = b"2"
        node.versions["key"] = "2"
        handler.hang()

    node.values["key"] = b"1"
    node.on_linearizable = refill_and_hang

    node.cache(attempt_timeout=0.3).delete("key")

    assert node.values["key"] == b"2"


def test_write_falls_back_after_refusals(node: FakeNode) -> None:
    node.on_linearizable = Handler.refuse

    node.cache().set("key", 1)

    assert node.values == {"key": b"1"}


@pytest.mark.parametrize("call", ["add", "incr", "touch"])
def test_atomic_write_keeps_its_retries_and_never_falls_back(node: FakeNode, call: str) -> None:
    with pytest.raises(StoreError):
        getattr(node.cache(attempt_timeout=0.3), call)("key", 1)

    assert len(node.levels) > 1
    assert "quorum" not in node.levels


@pytest.mark.parametrize("write", ["set", "add-session", "delete", "set_many"])
def test_refused_fallback_says_that_the_first_try_may_be_applied(node: FakeNode, write: str) -> None:
    node.on_quorum = Handler.refuse

    with pytest.raises(StoreError, match="overloaded.*may have been applied") as caught:
        WRITES_WITH_FALLBACK[write](node.cache(timeout=0.8))

    assert caught.value.may_be_applied


def test_new_session_recognizes_its_own_value(node: FakeNode) -> None:
    node.on_linearizable = Handler.apply_and_hang

    assert node.cache().add(SESSION, 1)


def test_new_session_leaves_another_value_alone(node: FakeNode) -> None:
    node.values[SESSION] = b"2"

    assert not node.cache().add(SESSION, 1)
    assert node.values[SESSION] == b"2"


def test_delete_reports_the_value_that_its_first_try_removed(node: FakeNode) -> None:
    def apply_and_replay_later(handler: Handler) -> None:
        node.on_linearizable = Handler.succeed
        handler.apply_and_hang()

    node.values["key"] = b"1"
    node.on_linearizable = apply_and_replay_later

    assert node.cache(attempt_timeout=0.8).delete("key")


def test_delete_does_not_claim_a_value_that_another_may_have_removed(node: FakeNode) -> None:
    node.values["key"] = b"1"
    node.on_linearizable = Handler.apply_and_hang

    assert not node.cache().delete("key")


def test_abandoned_delete_holds_back_a_put_but_no_delete(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    hold_seconds = 3
    monkeypatch.setattr("a3_store._held_writes.DEADLINE_MARGIN", hold_seconds)
    cache = node.cache(attempt_timeout=0.3)
    started_at = time.monotonic()

    cache.delete("key")
    deleted_at = time.monotonic()
    node.on_linearizable = Handler.succeed
    cache.set("key", 1)

    assert deleted_at - started_at < hold_seconds
    assert time.monotonic() - started_at > hold_seconds


def test_session_is_saved_by_the_fallback(node: FakeNode) -> None:
    node.values[SESSION] = b"1"

    node.cache().set(SESSION, 2)

    assert node.values[SESSION] == b"2"


def test_session_stays_deleted_if_a_logout_overtakes_its_save(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def hang_and_log_out(handler: Handler) -> None:
        handler.hang()
        time.sleep(0.2)  # The client has given up, and its key is still held.
        node.values.clear()

    monkeypatch.setattr("a3_store._held_writes.DEADLINE_MARGIN", 2)
    node.values[SESSION] = b"1"
    node.on_linearizable = hang_and_log_out

    node.cache().set(SESSION, 2)

    assert node.levels == ["linearizable"]


@pytest.mark.parametrize(
    ("value", "options", "levels"),
    [
        ("small", {}, ["linearizable", "quorum"]),
        ("small", {"attempt_timeout": 3}, ["linearizable"]),
        ("large" * 10_000, {}, ["linearizable"]),
    ],
    ids=["default", "attempt_timeout", "large-value"],
)
def test_time_of_the_first_try(node: FakeNode, value: str, options: dict[str, float], levels: list[str]) -> None:
    node.on_linearizable = lambda handler: handler.succeed_after(1.6)

    node.cache(timeout=3, **options).set("key", value)

    assert node.levels == levels


def test_each_batch_of_a_long_job_gets_its_own_time(node: FakeNode) -> None:
    node.on_linearizable = lambda handler: handler.succeed_after(0.3)

    node.cache(attempt_timeout=1).set_many(dict.fromkeys(map(str, range(2500)), 1))

    assert node.levels == ["linearizable"] * 5
