"""What `lock()` returns: a context manager for one block."""

import contextlib
import threading
from collections.abc import AsyncIterator, Iterator
from typing import Any

from ._io import run_sync
from ._locks import Lease, Lock, LockOptions
from ._transport import Transport


class _SingleUse:
    def __init__(self, transport: Transport, options: LockOptions) -> None:
        self._transport = transport
        self._options = options
        self._enter_once = threading.Lock()

    def _check_first_use(self) -> None:
        if not self._enter_once.acquire(blocking=False):
            raise RuntimeError(
                f"the result of lock({self._options.key!r}) was already used. "
                "Call lock() again for each `with` block"
            )


class LockContext(_SingleUse):
    def __enter__(self) -> Lock:
        self._check_first_use()
        self._block = _hold(self._transport, self._options)
        return self._block.__enter__()

    def __exit__(self, *error: Any) -> bool | None:  # noqa: PYI036 (It is only passed on.)
        return self._block.__exit__(*error)


class AsyncLockContext(_SingleUse):
    async def __aenter__(self) -> Lock:
        self._check_first_use()
        self._block = _hold_async(self._transport, self._options)
        return await self._block.__aenter__()

    async def __aexit__(self, *error: Any) -> bool | None:  # noqa: PYI036 (It is only passed on.)
        return await self._block.__aexit__(*error)


@contextlib.contextmanager
def _hold(transport: Transport, options: LockOptions) -> Iterator[Lock]:
    lease = Lease(transport, options)
    try:
        lock = run_sync(lease.acquire())
        lease.thread = threading.current_thread()
        yield lock
    except BaseException as error:
        run_sync(lease.abandon(error))
        raise
    run_sync(lease.complete())


@contextlib.asynccontextmanager
async def _hold_async(transport: Transport, options: LockOptions) -> AsyncIterator[Lock]:
    lease = Lease(transport, options)
    try:
        yield await lease.acquire()
    except BaseException as error:
        await lease.abandon(error)
        raise
    await lease.complete()
