"""`get_many` of values that a batch omits or has no room for."""

import os
from collections.abc import Callable
from typing import Any

import pytest
from both import Connect

from a3_store import Store, StoreError
from a3_store._aiohttp import AsyncIo
from a3_store._requests import Request
from a3_store._urllib3 import BlockingIo
from a3_store.testing import Cluster

Spy = Callable[[Callable[[Request], None]], None]


@pytest.fixture
def before_send(monkeypatch: pytest.MonkeyPatch) -> Spy:
    def install(callback: Callable[[Request], None]) -> None:
        def spying(send: Callable[..., Any]) -> Callable[..., Any]:
            def call_and_send(io: object, address: object, request: Request, timeout: float) -> Any:
                callback(request)
                return send(io, address, request, timeout)

            return call_and_send

        for io in (BlockingIo, AsyncIo):
            monkeypatch.setattr(io, "send", spying(io.send))

    return install


def test_only_large_values_are_read_separately(store: Store, key: str, before_send: Spy) -> None:
    values = {f"{key}{number}": os.urandom(300_000 if number % 3 == 0 else 100) for number in range(30)}
    store.put_many(values)
    sent: list[Request] = []
    before_send(sent.append)

    entries = store.get_many([key + "absent", *values], consistency="all")

    assert [(name, entry.value) for name, entry in entries.items()] == list(values.items())
    assert [request.method for request in sent] == ["POST"] + 10 * ["GET"]
    assert all("consistency=all" in request.target for request in sent)


def test_values_without_room_go_into_another_batch(store: Store, key: str, before_send: Spy) -> None:
    values = dict.fromkeys((f"{key}{number}" for number in range(140)), b"v" * 256 * 1024)
    store.put_many(values)
    sent: list[Request] = []
    before_send(sent.append)

    entries = store.get_many(values)

    assert [(name, entry.value) for name, entry in entries.items()] == list(values.items())
    assert [request.method for request in sent].count("POST") > 1


def test_read_that_fails_among_others_is_repeated(healthy: Cluster, connect: Connect, key: str, before_send: Spy) -> None:
    values = {f"{key}{number}": os.urandom(300_000) for number in range(3)}
    connect(healthy.addresses, timeout=30).put_many(values)
    reads: list[Request] = []

    def fail_first_reads(request: Request) -> None:
        if request.method == "GET" and not any(request is read for read in reads):
            reads.append(request)
        if any(request is read for read in reads[:3]):
            raise StoreError("timed out")

    before_send(fail_first_reads)

    entries = connect(healthy.addresses, timeout=30, attempt_timeout=1).get_many(values)

    assert {name: entry.value for name, entry in entries.items()} == values


def test_node_that_cannot_omit_values_needs_an_upgrade(store: Store, key: str, before_send: Spy) -> None:
    def make_option_unknown(request: Request) -> None:
        request.target = request.target.replace("omit_large=", "omit_large_values=")

    before_send(make_option_unknown)

    with pytest.raises(StoreError, match="upgrade the nodes first"):
        store.get_many([key])


def test_node_that_cannot_list_in_reverse_needs_an_upgrade(store: Store, key: str, before_send: Spy) -> None:
    def make_option_unknown(request: Request) -> None:
        request.target = request.target.replace("reverse=", "reversed=")

    before_send(make_option_unknown)

    with pytest.raises(StoreError, match="upgrade the nodes first"):
        list(store.keys(key, reverse=True))
