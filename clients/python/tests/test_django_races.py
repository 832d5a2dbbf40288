"""Logouts that race with a save, and deletes that race with each other."""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from a3_store import Store, StoreError
from a3_store._errors import set_outcome
from a3_store._requests import Request
from a3_store._responses import Response
from a3_store._settings import Address
from a3_store._transport import Transport
from a3_store._urllib3 import BlockingIo
from a3_store.django import DATABASE_SESSION_PREFIX, DAY, SESSION_PREFIX, Cache
from a3_store.testing import Cluster

# Enough keys that some of them have a replica on the dead node.
KEY_COUNT = 12
DATA = {"user": "ada"}
# What a delete may meet. Without a majority, it may also lose its first plain delete.
FAULTS = ["no majority", "lost plain delete", "lost response", None]


def cache_of(cluster: Cluster, prefix: str) -> Cache:
    return Cache(cluster.addresses, {"OPTIONS": {"prefix": prefix, "timeout": 30}, "KEY_FUNCTION": lambda key, *_: key})


@pytest.fixture(scope="module", params=["2-healthy", "2-down", "3-healthy", "3-down"])
def state(request: pytest.FixtureRequest) -> str:
    """The number of copies, and whether a node is down."""
    return str(request.param)


@pytest.fixture(scope="module")
def cluster(state: str) -> Iterator[Cluster]:
    with Cluster(copies=int(state[0])) as cluster:
        if state.endswith("down"):
            cluster.kill(2)
        yield cluster


@pytest.mark.parametrize("engine", [SESSION_PREFIX, DATABASE_SESSION_PREFIX], ids=["cache", "cached_db"])
def test_save_after_a_logout_stores_nothing(cluster: Cluster, key: str, engine: str) -> None:
    cache = cache_of(cluster, key)

    for session in (f"{engine}{number}" for number in range(KEY_COUNT)):
        cache.add(session, {})
        cache.set(session, DATA)
        assert cache.get(session) == DATA

        cache.delete(session)
        cache.set(session, DATA)

        assert cache.get(session) is None
        assert not cluster.connect().exists(key + session)


@pytest.mark.parametrize("worker_dies", [False, True])
def test_logout_just_before_the_fallback_of_a_save_wins(key: str, worker_dies: bool) -> None:
    put = Store.put
    raced = []

    def log_out_and_put(store: Store, name: str, *arguments: Any, **options: Any) -> None:
        is_session = name.startswith(key + SESSION_PREFIX) and not name.endswith("/ended")
        if is_session:
            raced.append(name.removeprefix(key))
            cache.delete(raced[-1])

        put(store, name, *arguments, **options)
        if is_session and worker_dies:
            raise SystemExit

    with Cluster(copies=2) as cluster, ThreadPoolExecutor(1) as worker:
        cache = cache_of(cluster, key)
        cluster.kill(2)

        for session in (f"{SESSION_PREFIX}{number}" for number in range(KEY_COUNT)):
            cache.add(session, {})
            with mock.patch.object(Store, "put", log_out_and_put):
                error = worker.submit(cache.set, session, DATA).exception()
            assert error is None or isinstance(error, SystemExit)

        assert raced
        for session in raced:
            assert cache.get(session) is None
            assert session not in cache
            assert cluster.connect().exists(key + session) == worker_dies


def test_one_of_two_deletes_redeems_a_token(cluster: Cluster, state: str, key: str) -> None:
    cache = cache_of(cluster, key)
    start = threading.Barrier(2)

    def redeem(token: str) -> bool:
        start.wait()
        return cache.delete(token)

    with ThreadPoolExecutor(2) as pool:
        for token in map(str, range(KEY_COUNT)):
            cache.set(token, "secret")

            winners = sum(pool.map(redeem, [token, token]))

            assert winners in ((0, 1) if state == "2-down" else (1,))
            assert token not in cache


def test_lone_delete_redeems_a_token(cluster: Cluster, key: str) -> None:
    cache = cache_of(cluster, key)

    for token in [*map(str, range(KEY_COUNT)), SESSION_PREFIX + "1", "0", "1", "2"]:
        cache.set(token, "secret")

        assert [cache.delete(token), cache.delete(token)] == [True, False]


@contextlib.contextmanager
def before_request(is_wanted: Callable[[Request], bool], action: Callable[[], object]) -> Iterator[None]:
    """Runs the action once, just before the first request that matches."""
    send = BlockingIo.send
    actions = [action]

    async def intercept(io: BlockingIo, address: Address, request: Request, timeout: float) -> Response:
        if actions and is_wanted(request):
            actions.pop()()
        return await send(io, address, request, timeout)

    with mock.patch.object(BlockingIo, "send", intercept):
        yield
    assert not actions


def test_delete_removes_a_counter_that_changes_meanwhile(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)
    cache.set("hits", 1)

    with before_request(lambda request: request.method == "DELETE", lambda: cache.incr("hits")):
        assert cache.delete("hits")

    assert "hits" not in cache


def test_conditional_delete_loses_to_a_claim(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)
    cache.set("token", "secret")
    results: list[bool] = []
    request_key = Transport.request_key

    async def refuse_once(transport: Transport, request: Request, *arguments: Any, **options: Any) -> Response:
        if "If-Match" in request.headers and not results:
            results.append(False)
            raise StoreError("no majority", 503, "unavailable")
        return await request_key(transport, request, *arguments, **options)

    def is_plain_delete(request: Request) -> bool:
        return request.method == "DELETE" and "If-Match" not in request.headers

    with mock.patch.object(Transport, "request_key", refuse_once), before_request(is_plain_delete, lambda: results.append(cache.delete("token"))):
        assert cache.delete("token")

    assert results == [False, False]


class SteppedDelete:
    """A `delete` in a thread of its own, which sends a request only when it is told to."""

    current = threading.local()
    request_key = staticmethod(Transport.request_key)

    def __init__(self, pool: ThreadPoolExecutor, cache: Cache, token: str, fault: str | None) -> None:
        self.fault = fault
        self.has_tried_condition = False
        self._may_send = threading.Semaphore(0)
        self._has_stopped = threading.Semaphore(0)
        self.result = pool.submit(self._run, cache, token)
        self.result.add_done_callback(lambda _: self._has_stopped.release())
        self._has_stopped.acquire()

    def run_until(self, is_far_enough: Callable[[], bool] = lambda: False) -> None:
        while not self.result.done() and not is_far_enough():
            self._may_send.release()
            self._has_stopped.acquire()

    def run_requests(self, count: int) -> None:
        sent = itertools.count()
        self.run_until(lambda: next(sent) == count)

    def try_condition(self) -> None:
        self.run_until(lambda: self.has_tried_condition)

    def finish(self) -> bool:
        self.run_until()
        return self.result.result()

    def _run(self, cache: Cache, token: str) -> bool:
        self.current.delete = self
        return cache.delete(token)

    @staticmethod
    async def intercept(transport: Transport, request: Request, *arguments: Any, **options: Any) -> Response:
        delete = getattr(SteppedDelete.current, "delete", None)
        if not delete:
            return await SteppedDelete.request_key(transport, request, *arguments, **options)
        delete._has_stopped.release()
        assert delete._may_send.acquire(timeout=60)

        is_conditional = "If-Match" in request.headers
        is_first_condition = is_conditional and not delete.has_tried_condition
        delete.has_tried_condition |= is_conditional
        if is_conditional and delete.fault in ("no majority", "lost plain delete"):
            raise StoreError("no majority", 503, "unavailable")
        if request.method == "DELETE" and delete.fault == "lost plain delete":
            delete.fault = "no majority"
            raise no_response(request)

        response = await SteppedDelete.request_key(transport, request, *arguments, **options)
        if is_first_condition and delete.fault == "lost response":
            raise no_response(request)
        return response


def no_response(request: Request) -> StoreError:
    request.may_be_applied = True
    error = StoreError("no response", 0, "unreachable")
    set_outcome(error, may_be_applied=True)
    return error


@pytest.mark.parametrize("rival_stalls", [False, True])
@pytest.mark.parametrize("is_touched", [False, True])
@pytest.mark.parametrize("rival_fault", FAULTS)
@pytest.mark.parametrize("fault", FAULTS)
def test_token_is_redeemed_once_wherever_a_rival_interrupts(
    healthy: Cluster, key: str, fault: str | None, rival_fault: str | None, is_touched: bool, rival_stalls: bool
) -> None:
    cache = cache_of(healthy, key)

    with mock.patch.object(Transport, "request_key", SteppedDelete.intercept), ThreadPoolExecutor(2) as pool:
        for step in itertools.count(1):
            token = str(step)
            cache.set(token, "secret")
            first = SteppedDelete(pool, cache, token, fault)
            first.run_requests(step)
            if first.result.done():
                assert first.finish()
                break

            if is_touched:
                cache.touch(token)
            rival = SteppedDelete(pool, cache, token, rival_fault)
            if rival_stalls:
                rival.try_condition()
            else:
                rival.finish()

            assert first.finish() + rival.finish() <= 1, f"the rival came after request {step}"
            # A new value may keep the version's base, and no claim of the race must stand in its way.
            assert cache.add(token, "another secret")
            assert SteppedDelete(pool, cache, token, None).finish()


def test_save_after_clear_stores_nothing(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)
    cache.add(SESSION_PREFIX, DATA)

    cache.clear()
    cache.set(SESSION_PREFIX, DATA)

    assert cache.get(SESSION_PREFIX) is None


def test_set_stores_a_session_that_never_existed(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)

    cache.set(SESSION_PREFIX, DATA)

    assert cache.get(SESSION_PREFIX) == DATA


def test_database_refills_a_cleared_cache(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)
    cache.set(DATABASE_SESSION_PREFIX, {})

    cache.clear()
    cache.set(DATABASE_SESSION_PREFIX, DATA)

    assert cache.get(DATABASE_SESSION_PREFIX) == DATA


def test_new_session_can_reuse_a_key(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)
    cache.add(SESSION_PREFIX, {})
    cache.delete(SESSION_PREFIX)

    assert cache.add(SESSION_PREFIX, DATA)
    assert cache.get(SESSION_PREFIX) == DATA


def test_marker_expires_after_a_long_session(healthy: Cluster, key: str) -> None:
    cache = cache_of(healthy, key)
    cache.add(SESSION_PREFIX, DATA, 100 * DAY)

    cache.delete(SESSION_PREFIX)

    (marker,) = healthy.connect().list(key)
    assert round(((marker.expires_at or 0) - time.time()) / DAY) == 101


def test_logout_works_on_a_full_disk() -> None:
    with Cluster(1) as cluster:
        cache = Cache(cluster.addresses, {})
        cache.add(SESSION_PREFIX, DATA)
        cluster.fill(1)

        cache.delete(SESSION_PREFIX)

        assert cache.get(SESSION_PREFIX) is None


def test_clear_outlasts_its_abandoned_attempt(key: str) -> None:
    send = BlockingIo.send
    deadlines: list[float] = []

    async def lose_first_batch(io: BlockingIo, address: Address, request: Request, timeout: float) -> Response:
        if request.target.startswith("/batch") and not deadlines:
            deadlines.append(time.monotonic() + timeout)
            node.drop(1)
        return await send(io, address, request, timeout)

    with Cluster(nodes=1) as node:
        cache = cache_of(node, key)
        cache.set("page", 1)

        with mock.patch.object(BlockingIo, "send", lose_first_batch):
            cache.clear()

        assert time.monotonic() > deadlines[0]
