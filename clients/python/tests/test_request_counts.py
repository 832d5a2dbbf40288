"""The requests behind reads of large values."""

import os
from collections.abc import Callable
from typing import Any

import pytest

from a3_store import Store
from a3_store._aiohttp import AsyncIo
from a3_store._requests import Request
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
