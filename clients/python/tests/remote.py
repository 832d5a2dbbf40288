"""Runs each call on stdin with a default client, for the check `client-links`. The argument is `blocking` or `async`."""

import asyncio
import json
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from both import Blocking, running_loop, until

import a3_store

IS_ASYNC = sys.argv[1] == "async"
wall_clock = time.time
time.time = lambda: wall_clock() + float(os.environ.get("CLOCK_AHEAD", "0"))


def burst(store: Any, prefix: str, count: int) -> int:
    keys = [f"{prefix}{n}" for n in range(count)]
    if IS_ASYNC:
        return len(store.run(lambda: asyncio.gather(*(store.inner.put(key, "1") for key in keys))))
    with ThreadPoolExecutor(64) as pool:
        return len(list(pool.map(lambda key: store.put(key, "1"), keys)))


def lead(store: Any, journal: str, seconds: float) -> None:
    """The leader works in steps that cannot be interrupted, and writes its process ID all the while."""
    def step() -> None:
        end = time.monotonic() + seconds
        with open(journal, "a") as file:
            while time.monotonic() < end:
                print(os.getpid(), file=file, flush=True)
                time.sleep(0.01)

    def work(lock: a3_store.Lock) -> None:
        while lock.held:
            step()

    async def async_work(lock: a3_store.Lock) -> None:
        running = asyncio.create_task(asyncio.to_thread(work, lock))
        try:
            await asyncio.shield(running)
        finally:
            await running

    store.elect("leader", async_work if IS_ASYNC else work, ttl=6)


def overlap(store: Any, key: str, calls: list[tuple[str, int]]) -> list[object]:
    """Finishes the first call, and starts each of the others as soon as the one before it is waiting."""
    replies: list[object] = [None] * len(calls)

    def run(index: int) -> None:
        name, value = calls[index]
        replies[index] = reply(store, name, key, value)

    def start(index: int) -> threading.Thread:
        thread = threading.Thread(target=run, args=(index,))
        thread.start()
        until(lambda: is_waiting_or_done(thread))
        return thread

    run(0)
    for thread in [start(index) for index in range(1, len(calls))]:
        thread.join()
    return replies


def is_waiting_or_done(thread: threading.Thread) -> bool:
    frame = sys._current_frames().get(thread.ident or 0)
    return frame is None or frame.f_code.co_name == ("wait" if IS_ASYNC else "block")


def cache_set(_store: Any, key: str, value: object) -> None:
    from a3_store.django import Cache  # Only some projects have Django.

    Cache("", {"OPTIONS": {"prefix": ""}, "KEY_FUNCTION": lambda key, *_: key}).set(key, value)


def reply(store: Any, name: str, *arguments: object) -> object:
    try:
        return {"result": CALLS[name](store, *arguments)}
    except a3_store.StoreError as error:
        return {"error": str(error), "kind": type(error).__name__, "status": error.status, "may_be_applied": error.may_be_applied}


def stdin_lines() -> Iterator[str]:
    """Yields the lines of stdin, and wakes up regularly so that signal handlers can run.

    Python runs them only in the main thread, which stays blocked if another thread receives the signal.
    The check waits for each reply, so the buffer of `sys.stdin` never hides a line from `select`.
    """
    while True:
        is_readable, _, _ = select.select([sys.stdin], [], [], 0.5)
        if not is_readable:
            continue

        line = sys.stdin.readline()
        if not line:
            return
        yield line


CALLS: dict[str, Any] = {
    "get": lambda store, key, _: (entry := store.get(key)) and entry.json(),
    "put": lambda store, key, value: store.put(key, str(value)) and None,
    "put_many": lambda store, key, value: store.put_many({key: str(value)}) and None,
    "delete": lambda store, key, _: store.delete(key),
    "add": lambda store, key, value: store.add(key, value),
    "create": lambda store, key, value: bool(store.swap(key, None, str(value))),
    "cache_set": cache_set,
    "burst": burst,
    "overlap": overlap,
    "lead": lead,
}

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
with running_loop() as loop, Blocking(a3_store.connect_async(), loop) if IS_ASYNC else a3_store.connect() as client:
    for name, *arguments in map(json.loads, stdin_lines()):
        print(json.dumps(reply(client, name, *arguments)), flush=True)
