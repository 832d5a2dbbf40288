"""Many writes of one key after a lost response."""

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import a3_store
from a3_store.testing import Cluster

DELAY = 0.1
DRAFTS = [str(number) for number in range(200)]
SEQUENTIAL_SECONDS_MIN = DELAY * len(DRAFTS)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster whose first node is slow, and will lose its next response."""
    with Cluster() as cluster:
        cluster.slow(1, DELAY)
        cluster.drop(1)
        yield cluster


def test_puts_of_many_threads_overlap(cluster: Cluster, key: str) -> None:
    with a3_store.connect(cluster.addresses[0], timeout=30, attempt_timeout=5) as store, ThreadPoolExecutor(32) as pool:
        store.put(key, "0")
        started_at = time.monotonic()

        versions = set(pool.map(lambda draft: store.put(key, draft), DRAFTS))

    assert time.monotonic() - started_at < SEQUENTIAL_SECONDS_MIN
    assert len(versions) == len(DRAFTS)


def test_async_puts_overlap_and_the_next_write_sees_the_last(cluster: Cluster, key: str) -> None:
    async def check() -> None:
        async with a3_store.connect_async(cluster.addresses[0], timeout=30, attempt_timeout=5) as store:
            await store.put(key, "0")
            started_at = time.monotonic()

            puts = [store.put(key, draft) for draft in DRAFTS]
            *_, total, _ = await asyncio.gather(*puts, store.add(key), store.put(key, "0"))

        assert total == int(DRAFTS[-1]) + 1
        assert time.monotonic() - started_at < SEQUENTIAL_SECONDS_MIN

    asyncio.run(check())


def test_deletes_overlap_with_puts_and_a_final_delete_wins(cluster: Cluster, key: str) -> None:
    async def check() -> None:
        async with a3_store.connect_async(cluster.addresses[0], timeout=30, attempt_timeout=5) as store:
            await store.put(key, "0")
            started_at = time.monotonic()

            await asyncio.gather(*(store.delete(key) if draft.endswith("9") else store.put(key, draft) for draft in DRAFTS))

            assert time.monotonic() - started_at < SEQUENTIAL_SECONDS_MIN
            assert await store.get(key) is None

    asyncio.run(check())


def test_delete_never_overtakes_a_put(cluster: Cluster, key: str) -> None:
    async def check() -> None:
        async with a3_store.connect_async(cluster.addresses[0], timeout=30, attempt_timeout=5) as store:
            await store.put(key, "0")
            slow_puts = [store.put(key, "x" * 500_000) for _ in range(20)]
            # This put supersedes all the others, and then fails.
            too_large = store.put(key, "x" * 5_000_000)

            *_, rejection = await asyncio.gather(*slow_puts, store.delete(key), too_large, return_exceptions=True)

            assert isinstance(rejection, a3_store.StoreError)
            assert rejection.status == 413
            assert not await store.exists(key)

    asyncio.run(check())
