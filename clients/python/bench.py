"""Compares both clients with their bare HTTP libraries, on the first node of A3_HOST.

`benches/run clients` runs it.
"""

import asyncio
import inspect
import os
import statistics
import time
from collections.abc import Callable

import aiohttp
import urllib3

import a3_store

NODE = os.environ["A3_HOST"].split(",")[0]
KEYS, VALUE, ROUNDS = [f"bench-{n}" for n in range(500)], b"x" * 100, 21

Call = Callable[[str], object]


async def seconds(call: Call, count: int) -> float:
    begin = time.perf_counter()
    for key in KEYS[:count]:
        if inspect.isawaitable(result := call(key)):
            await result
    return time.perf_counter() - begin


async def compare(
    name: str, store: a3_store.Store | a3_store.AsyncStore, get: Call, put: Call
) -> None:
    """The two sides take turns, so that other work on the machine slows both."""
    pairs: list[tuple[str, Call, int, Call, int, float]] = [
        ("get / bare", store.get, 100, get, 100, 1.3),
        ("put / bare", lambda key: store.put(key, VALUE), 50, put, 50, 1.3),
        ("get_many / loop", lambda _: store.get_many(KEYS), 1, store.get, len(KEYS), 0.1),
    ]
    for what, call, count, other, other_count, aim in pairs:
        rounds = [
            (await seconds(call, count), await seconds(other, other_count)) for _ in range(ROUNDS)
        ]
        ratio, each = (
            statistics.median(a / b for a, b in rounds),
            statistics.median(a / count for a, _ in rounds),
        )
        print(f"Python, {name:<8} {what:<16} {ratio:.3f} (aim {aim}), {each * 1000:.2f} ms a call")


async def main() -> None:
    with a3_store.connect(NODE) as store, urllib3.connection_from_url(NODE) as pool:
        store.put_many(dict.fromkeys(KEYS, VALUE))
        await compare(
            "urllib3",
            store,
            lambda key: pool.urlopen("GET", f"/kv/{key}"),
            lambda key: pool.urlopen("PUT", f"/kv/{key}", VALUE),
        )
    async with a3_store.connect_async(NODE) as async_store, aiohttp.ClientSession() as session:

        async def bare(method: str, key: str, body: bytes | None = None) -> None:
            async with session.request(method, f"{NODE}/kv/{key}", data=body) as response:
                await response.read()

        await compare(
            "aiohttp",
            async_store,
            lambda key: bare("GET", key),
            lambda key: bare("PUT", key, VALUE),
        )


asyncio.run(main())
