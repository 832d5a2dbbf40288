"""The requests behind lock waits and reads of large values."""

import asyncio
import os
import random
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from both import until

from a3_store import Store, _lock_waiter
from a3_store._aiohttp import AsyncIo
from a3_store._io import Signal
from a3_store._requests import Request
from a3_store._transport import Transport
from a3_store._urllib3 import BlockingIo


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    requests: list[Request] = []

    def recording(send: Callable[..., Any]) -> Callable[..., Any]:
        def record_and_send(io: object, address: object, request: Request, timeout: float) -> Any:
            requests.append(request)
            return send(io, address, request, timeout)

        return record_and_send

    for io in (BlockingIo, AsyncIo):
        monkeypatch.setattr(io, "send", recording(io.send))
    return requests


def test_large_values_are_read_without_a_batch_until_they_are_small_again(store: Store, key: str, sent: list[Request]) -> None:
    large = {f"{key}{number}": os.urandom(500_000) for number in range(12)}
    small = {f"{key}small{number}": b"1" for number in range(100)}
    store.put_many(large | small)
    store.get_many(large)

    sent.clear()
    entries = store.get_many([key + "absent", *large])

    assert [(name, entry.value) for name, entry in entries.items()] == list(large.items())
    assert {request.method for request in sent} == {"GET"}

    sent.clear()
    assert list(store.get_many(small)) == list(small)
    assert len(sent) <= 20


@pytest.fixture
def fast_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keeps a slow machine from causing a cooldown."""
    monkeypatch.setattr(_lock_waiter, "FAST_ATTEMPT_MAX", 60)


@pytest.mark.usefixtures("fast_attempts")
def test_lock_waiter_polls_until_the_release(store: Store, key: str, sent: list[Request]) -> None:
    def wait_for_lock() -> bool:
        with store.lock(key, wait=60) as lock:
            return lock.held

    version = store.put(key, "another holder", if_absent=True)

    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(wait_for_lock)
        try:
            until(lambda: any("wait=" in request.target and version in request.headers["If-None-Match"] for request in sent), 10)
            assert not waiter.done()
        finally:
            store.delete(key, if_match=version)

        assert waiter.result()


def test_lock_waiter_does_not_poll_while_attempts_are_slow(
    store: Store, key: str, sent: list[Request], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_lock_waiter, "FAST_ATTEMPT_MAX", -1)
    monkeypatch.setattr(random, "uniform", lambda _low, high: high)
    store.put(key, "another holder", if_absent=True)

    with pytest.raises(TimeoutError), store.lock(key, wait=1):
        pass

    assert {request.method for request in sent} == {"PUT"}


def test_lock_waiter_hesitates_after_half_of_the_releases(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = mock.Mock(return_value=0)
    monkeypatch.setattr(_lock_waiter, "monotonic", clock)
    monkeypatch.setattr(random, "uniform", lambda _low, high: high)

    def release_after_a_second(*_arguments: Any) -> int:
        clock.return_value += 1
        return 404

    transport = mock.AsyncMock()
    transport.long_poll.side_effect = release_after_a_second
    waiter = _lock_waiter.LockWaiter(transport, "report", deadline=60, stop=Signal())

    for holder in range(4):
        asyncio.run(waiter.wait(_lock_waiter.Refusal(f"1-1-{holder}", node=0), attempt_duration=0))

    assert [call.kwargs["timeout"] for call in transport.io.wait.call_args_list] == [0, 0.1, 0, 0.1]


@pytest.mark.usefixtures("fast_attempts")
def test_lock_waiter_stops_polling_after_a_503(store: Store, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    long_poll = mock.AsyncMock(return_value=503)
    monkeypatch.setattr(Transport, "long_poll", long_poll)
    store.put(key, "another holder", if_absent=True)

    with pytest.raises(TimeoutError), store.lock(key, wait=3):
        pass

    assert long_poll.call_count == 1
