"""The I/O interface behind both clients: requests, waiting and background jobs.

The shared code consists of coroutines that await only an `Io`. The `Io` of the blocking client
blocks and never suspends, so `run_sync` runs the same coroutines without an event loop.
"""

import contextlib
import math
import os
import queue
import socket
import struct
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any, Generic, Protocol, TypeVar, cast

from ._errors import log
from ._requests import Request
from ._responses import Response
from ._settings import Address

T = TypeVar("T")
Coro = Coroutine[Any, Any, T]

# Nodes send an event every 3 to 4 s.
STREAM_IDLE_TIMEOUT = 7
# The size of the connection pool for each node.
CONNECTIONS_MAX = 256


class Signal:
    """A one-shot flag. Setting it also sets all of its children.

    It is lock-free, so an OS signal handler may set it.

    A forked process sees inherited flags as set but does not call their listeners, so it neither
    continues nor cancels the parent process's work.
    """

    def __init__(self, parent: "Signal | None" = None) -> None:
        self._pid = os.getpid()
        self._is_set = False
        self._parent = parent
        self._listeners: dict[Callable[[], object], bool] = {}
        if parent:
            parent.listen(self.set)

    @property
    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    @property
    def is_set(self) -> bool:
        return self._is_set or self.is_inherited

    def set(self) -> None:
        if self.is_inherited:
            return

        self._is_set = True
        if self._parent:
            self._parent.unlisten(self.set)
        for listener in self._listeners.copy():
            try:
                if self.unlisten(listener):
                    listener()
            except Exception:  # noqa: BLE001 (The other listeners may have locks to release.)
                log.exception("could not stop a background task of the a3.store client")

    def listen(self, listener: Callable[[], object]) -> None:
        self._listeners[listener] = True
        if self.is_set and self.unlisten(listener):
            listener()

    def unlisten(self, listener: Callable[[], object]) -> bool:
        return self._listeners.pop(listener, False)


class Job(Signal, Generic[T]):
    """Work that runs in a thread or task. The signal is set when it finishes."""

    value: T
    error: BaseException | None = None

    def result(self) -> T:
        if self.error:
            raise self.error
        return self.value


class Io(Protocol):
    is_blocking: bool

    async def acquire_permit(self) -> Callable[[], None] | None:
        """Limits concurrent first attempts. Returns a function that releases the permit."""

    def drop_idle_connections(self) -> None:
        """Makes the next request to each node open a new connection."""

    async def send(self, address: Address, request: Request, timeout: float) -> Response:
        """Makes one attempt. Raises `StoreError` if there is no response."""

    async def wait(self, *signals: Signal, timeout: float = math.inf) -> None:
        """Waits for the first of the signals, or for the timeout."""

    def spawn(self, coroutine: Coro[T], stop: Signal) -> Job[T]:
        """Starts a job. `stop` cancels a task, but a thread must check the signal itself.

        Either way, it closes the connection of a request that waits in line.
        """

    async def close(self) -> None:
        """Closes the connections. A later request opens new ones."""


@contextlib.contextmanager
def listening(signals: Iterable[Signal], listener: Callable[[], object]) -> Iterator[None]:
    try:
        for signal in signals:
            signal.listen(listener)
        yield
    finally:
        for signal in signals:
            signal.unlisten(listener)


def block(*signals: Signal, timeout: float) -> None:
    """`Io.wait` for a thread."""
    wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
    with listening(signals, lambda: wakeups.put(None)), contextlib.suppress(queue.Empty):
        wakeups.get(timeout=None if timeout == math.inf else max(timeout, 0))


def reset_on_close(connection: socket.socket | None) -> None:
    """Makes closing send a TCP reset, so the kernel stops retransmitting an abandoned request."""
    if connection:
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def run_sync(coroutine: Coro[T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise TypeError("the blocking client cannot await. Use connect_async()")
