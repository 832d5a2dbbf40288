"""Locks wait in their key's line."""

import contextlib
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
from both import Connect, until

from a3_store import Store, StoreError
from a3_store._aiohttp import AsyncIo
from a3_store._requests import Request
from a3_store._responses import Response
from a3_store._transport import Transport
from a3_store._urllib3 import BlockingIo
from a3_store.testing import Cluster


class Creates:
    """The attempts to create a key, in any client."""

    def __init__(self) -> None:
        self.sent: list[Request] = []
        self.running: list[Request] = []
        self.on_response: Callable[[Request, Response], None] = lambda _request, _response: None

    def ticketed(self) -> list[Request]:
        return [request for request in self.sent if "ticket" in query(request)]


def query(request: Request) -> dict[str, str]:
    return dict(parse_qsl(urlsplit(request.target).query))


@pytest.fixture
def creates(monkeypatch: pytest.MonkeyPatch) -> Creates:
    creates = Creates()

    def recording(send: Callable[..., Any]) -> Callable[..., Any]:
        async def record_and_send(io: object, address: object, request: Request, timeout: float) -> Any:
            if "If-None-Match" not in request.headers:
                return await send(io, address, request, timeout)

            creates.sent.append(request)
            creates.running.append(request)
            try:
                response = await send(io, address, request, timeout)
            finally:
                creates.running.remove(request)
            creates.on_response(request, response)
            return response

        return record_and_send

    for io in (BlockingIo, AsyncIo):
        monkeypatch.setattr(io, "send", recording(io.send))
    return creates


def is_held(store: Store, key: str, **options: Any) -> bool:
    with store.lock(key, **options) as lock:
        return lock.held


def test_workers_that_retake_a_lock_are_served_in_turn(healthy: Cluster, connect: Connect, key: str) -> None:
    workers = 10
    turns: list[int] = []

    def work(worker: int) -> None:
        store = connect(healthy.addresses[worker % 3], timeout=30)
        while len(turns) < 150:
            with store.lock(key, wait=60):
                turns.append(worker)

    with ThreadPoolExecutor(workers) as pool:
        list(pool.map(work, range(workers)))

    # On a busy machine, a worker may be late for a turn now and then.
    rounds = [turns[start:start + workers] for start in range(len(turns) - workers)]
    full_rounds = [turns for turns in rounds if len(set(turns)) >= workers - 1]
    assert len(full_rounds) > len(rounds) / 2, turns


def test_waiters_beyond_the_limit_queue_in_their_client(store: Store, key: str, creates: Creates, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("a3_store._locks.WAITERS_IN_LINE_MAX", 2)
    turns: list[int] = []

    def work(worker: int) -> None:
        with store.lock(key, wait=60):
            turns.append(worker)

    with ThreadPoolExecutor(6) as pool:
        with store.lock(key):
            jobs = [pool.submit(work, worker) for worker in range(6)]
            until(lambda: len(creates.ticketed()) >= 6 and len(creates.running) == 2)
            tickets = {query(request)["ticket"] for request in creates.ticketed()}
        for job in jobs:
            job.result()

    # Waiters that arrive in the same millisecond get equal tickets.
    assert len(tickets) <= 2
    assert sorted(turns) == list(range(6))


def test_waiter_keeps_its_ticket_for_longer_than_its_ttl(store: Store, key: str, creates: Creates) -> None:
    store.put(key, "another holder")

    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(is_held, store, key, ttl=2, wait=60)
        try:
            until(lambda: len(creates.ticketed()) > 6)
        finally:
            store.delete(key)
        assert waiter.result()

    assert "wait" in query(creates.sent[0])
    assert len({query(request)["ticket"] for request in creates.ticketed()}) == 1
    assert max(int(query(request)["wait"].removesuffix("ms")) for request in creates.ticketed()) <= 400


def test_wait_may_outlast_the_timeouts(healthy: Cluster, connect: Connect, key: str, creates: Creates, caplog: pytest.LogCaptureFixture) -> None:
    store = connect(healthy.addresses, timeout=1.2, attempt_timeout=1.2)
    healthy.connect().put(key, "another holder")

    with pytest.raises(TimeoutError) as raised:
        is_held(store, key, wait=2)

    assert raised.value.__cause__ is None
    assert creates.ticketed()
    assert "failed" not in caplog.text


def test_lock_without_a_wait_does_not_stand_in_line(store: Store, key: str, creates: Creates) -> None:
    store.put(key, "another holder")

    with pytest.raises(TimeoutError):
        is_held(store, key, wait=0)

    assert {"wait" in query(request) for request in creates.sent} == {False}


def test_waiter_does_not_jump_the_line_as_its_time_runs_out(store: Store, key: str, creates: Creates) -> None:
    store.put(key, "another holder")

    with pytest.raises(TimeoutError):
        is_held(store, key, wait=0.099)

    assert all(request.wait_until for request in creates.sent)


def test_retry_after_a_lost_response_does_not_wait_for_its_own_lock(store: Store, key: str, creates: Creates) -> None:
    lost: list[Request] = []

    def lose_first_grant(request: Request, response: Response) -> None:
        if response.status == 201 and not lost:
            lost.append(request)
            error = StoreError("the response was lost")
            error.may_be_applied = True
            raise error

    store.put(key, "another holder")
    creates.on_response = lose_first_grant

    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(is_held, store, key, ttl=600, wait=20)
        until(creates.ticketed)
        store.delete(key)
        assert waiter.result()

    assert creates.sent[-1].headers["Idempotency-Key"] == lost[0].headers["Idempotency-Key"]
    assert "wait" not in query(creates.sent[-1])


def test_interrupted_waiter_does_not_take_the_lock(healthy: Cluster, store: Store, key: str, creates: Creates) -> None:
    other = healthy.connect()
    other.put(key, "another holder")

    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(is_held, store, key, ttl=600)
        until(creates.ticketed)
        store.close()
        with pytest.raises(StoreError, match="closed"):
            waiter.result()

    other.delete(key)
    assert is_held(other, key, wait=20)


def test_lock_that_expires_during_its_release_was_not_lost(store: Store, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    send_hedged = Transport.send_hedged

    async def delete_after_expiry(transport: Transport, request: Request, *arguments: Any) -> Response:
        while request.method == "DELETE" and (await transport.request_key(Request("GET", request.target))).status == 200:
            await transport.io.wait(timeout=0.05)
        return await send_hedged(transport, request, *arguments)

    monkeypatch.setattr(Transport, "send_hedged", delete_after_expiry)

    assert is_held(store, key, ttl=2)


@contextlib.contextmanager
def silent_node() -> Iterator[tuple[socket.socket, str]]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        yield listener, f"127.0.0.1:{listener.getsockname()[1]}"


def test_interrupted_waiter_closes_its_connection(connect: Connect, key: str) -> None:
    with silent_node() as (listener, address), ThreadPoolExecutor() as pool:
        store = connect(address, timeout=60, attempt_timeout=60)
        pool.submit(is_held, store, key, ttl=1)
        with listener.accept()[0] as connection:
            connection.settimeout(20)
            assert connection.recv(4096).startswith(b"PUT")

            store.close()

            with contextlib.suppress(ConnectionResetError):
                while connection.recv(4096):
                    pass


@pytest.mark.parametrize("is_contended", [False, True])
def test_lock_does_not_wait_for_a_silent_node(healthy: Cluster, connect: Connect, key: str, is_contended: bool) -> None:
    if is_contended:
        healthy.connect().put(key, "another holder", ttl=1)

    with silent_node() as (_, address):
        store = connect([address, *healthy.addresses], timeout=300, attempt_timeout=100)
        assert is_held(store, key, wait=20)
