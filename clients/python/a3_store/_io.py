"""All that the shared code needs of the outside: requests, waits and background jobs.

The shared code consists of coroutines that await only an `Io`. The `Io` of the blocking client
blocks and never suspends, so `finish` runs the same coroutines without an event loop.
"""

import contextlib
import math
import os
import queue
import socket
import struct
from collections.abc import Callable, Coroutine, Iterable, Iterator
from typing import Any, Generic, Protocol, TypeVar, cast

from ._requests import Request
from ._responses import Response
from ._settings import Address

T = TypeVar("T")
Steps = Coroutine[Any, Any, T]

# A node sends an event every 3 to 4 s. One of version 0.3.0 takes 10 s, and the watch then
# continues from its cursor.
SILENCE_MAX = 7
# The size of the pool of each node.
CONNECTIONS_MAX = 256


class Signal:
    """A flag that is set once, at the latest with its parent.

    It takes no lock, so a signal handler may set it.

    After a fork, the child sees it as set, and calls no listener. So a child neither continues nor
    ends the work of its parent.
    """

    def __init__(self, parent: "Signal | None" = None) -> None:
        self._pid, self._is_set, self._parent = os.getpid(), False, parent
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
            self._parent.forget(self.set)
        for listener in self._listeners.copy():
            if self.forget(listener):
                listener()

    def listen(self, listener: Callable[[], object]) -> None:
        self._listeners[listener] = True
        if self.is_set and self.forget(listener):
            listener()

    def forget(self, listener: Callable[[], object]) -> bool:
        return self._listeners.pop(listener, False)


class Job(Signal, Generic[T]):
    """Work in a thread or a task. The signal is set when the work has ended."""

    value: T
    error: BaseException | None = None

    def result(self) -> T:
        if self.error:
            raise self.error
        return self.value


class Io(Protocol):
    is_blocking: bool

    async def acquire_permit(self) -> Callable[[], None] | None:
        """Waits while too many calls make their first attempt. Returns the release function."""

    def drop_idle_connections(self) -> None:
        """Makes the next request to each node open a new connection."""

    async def send(self, address: Address, request: Request, timeout: float) -> Response:
        """Makes one attempt. Raises `StoreError` if there is no response."""

    async def wait(self, *signals: Signal, timeout: float = math.inf) -> None:
        """Waits for the first of the signals, or for the timeout."""

    def spawn(self, steps: Steps[T], stop: Signal) -> Job[T]:
        """Starts a job. `stop` cancels a task. A thread has to look at the signal itself."""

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
            signal.forget(listener)


def block(*signals: Signal, timeout: float) -> None:
    """`Io.wait` for a thread."""
    woken: queue.SimpleQueue[None] = queue.SimpleQueue()
    with listening(signals, lambda: woken.put(None)), contextlib.suppress(queue.Empty):
        woken.get(timeout=None if timeout == math.inf else max(timeout, 0))


def reset_on_close(connection: socket.socket | None) -> None:
    """After an ordinary close, the kernel would keep retransmitting an abandoned request."""
    if connection:
        with contextlib.suppress(OSError):
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def finish(steps: Steps[T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        steps.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise TypeError("the blocking client cannot await. Use connect_async()")
