"""Lets one test drive the blocking and the async client."""

import asyncio
import contextlib
import inspect
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from a3_store import AsyncElection, Store

Connect = Callable[..., Store]


def until(condition: Callable[[], object], seconds: float = 30) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"not within {seconds} s"
        time.sleep(0.02)


@contextlib.contextmanager
def running_loop() -> Iterator[asyncio.AbstractEventLoop]:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        thread = threading.Thread(target=loop.run_forever, daemon=True)
        thread.start()
        try:
            yield loop
            until(lambda: not asyncio.all_tasks(loop), 5)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


class Blocking:
    """Gives an async object the methods of its blocking equal."""

    def __init__(self, inner: Any, loop: asyncio.AbstractEventLoop) -> None:
        self.inner, self.loop = inner, loop

    def run(self, call: Callable[[], Awaitable[object] | object]) -> Any:
        async def in_loop() -> object:
            return await result if inspect.isawaitable(result := call()) else result

        result = asyncio.run_coroutine_threadsafe(in_loop(), self.loop).result()
        is_async = isinstance(result, (AsyncElection, contextlib.AbstractAsyncContextManager)) or inspect.isasyncgen(result)
        return Blocking(result, self.loop) if is_async else result

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.inner, name)
        return (lambda *arguments, **options: self.run(lambda: member(*arguments, **options))) if callable(member) else member

    def __iter__(self) -> "Blocking":
        return self

    def __next__(self) -> Any:
        try:
            return self.run(self.inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Any:
        return self.run(self.inner.__aenter__)

    def __exit__(self, *error: object) -> Any:
        return self.run(lambda: self.inner.__aexit__(*error))
