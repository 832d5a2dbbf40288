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
def address(key: str) -> Iterator[str]:
    """A slow node that has just lost its response to a write of the key."""
    with Cluster() as cluster, a3_store.connect(cluster.addresses[0], timeout=30, attempt_timeout=3) as store:
        cluster.slow(1, DELAY)
        cluster.drop(1)
        store.put(key, "0")
        yield cluster.addresses[0]


def test_puts_of_many_threads_overlap(address: str, key: str) -> None:
    started_at = time.monotonic()

    with a3_store.connect(address, timeout=30) as store, ThreadPoolExecutor(32) as pool:
        versions = set(pool.map(lambda draft: store.put(key, draft), DRAFTS))

    assert time.monotonic() - started_at < SEQUENTIAL_SECONDS_MIN
    assert len(versions) == len(DRAFTS)


def test_async_puts_overlap_and_the_next_write_sees_the_last(address: str, key: str) -> None:
    async def save_and_add() -> object:
        async with a3_store.connect_async(address, timeout=30) as store:
            puts = [store.put(key, draft) for draft in DRAFTS]
            results = await asyncio.gather(*puts, store.add(key), store.put(key, "0"))
            return results[-2]

    started_at = time.monotonic()
    total = asyncio.run(save_and_add())

    assert time.monotonic() - started_at < SEQUENTIAL_SECONDS_MIN
    assert total == int(DRAFTS[-1]) + 1
