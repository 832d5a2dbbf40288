"""The `Io` of the blocking client: urllib3 and threads."""

import contextlib
import http.client
import math
import os
import queue
import socket
import ssl
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import ConnectTimeoutError, HTTPError

from ._errors import closed_error
from ._io import (
    CONNECTIONS_MAX,
    STREAM_IDLE_TIMEOUT,
    Coro,
    Job,
    Signal,
    T,
    block,
    listening,
    reset_on_close,
    run_sync,
)
from ._requests import Request
from ._responses import Response
from ._settings import Address

NETWORK_ERRORS = (HTTPError, OSError, http.client.HTTPException)

# The signals that stop this thread's job, and those that interrupt its current request.
_job_stops: ContextVar[tuple[Signal, ...]] = ContextVar("job_stops", default=())
_interrupts: ContextVar[tuple[Signal, ...]] = ContextVar("interrupts", default=())


class Connection(HTTPConnection):
    """A connection that is reset if it closes while a request awaits its response."""

    _is_waiting = False

    def request(self, *arguments: Any, **options: Any) -> None:
        self._is_waiting = True
        super().request(*arguments, **options)

    def getresponse(self) -> Any:
        with listening(_interrupts.get(), self._hang_up):
            response = super().getresponse()
        self._is_waiting = False
        return response

    def _hang_up(self) -> None:
        with contextlib.suppress(OSError, AttributeError):  # It may just have been closed.
            self.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        if self._is_waiting:
            reset_on_close(self.sock)
        super().close()


class Pool(urllib3.HTTPConnectionPool):
    """A pool that can be retired while other threads use it.

    urllib3's own `close()` would fail a request that is about to start. It would also deadlock in
    a signal handler that has interrupted a request's access to the pool.
    """

    ConnectionCls = Connection

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._is_retired = False
        self._requests_in_flight: set[object] = set()

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        request = object()
        try:
            self._requests_in_flight.add(request)
            yield
        finally:
            self._requests_in_flight.discard(request)
            self._drain_if_unused()

    def retire(self) -> None:
        """Closes the connections as soon as no request is in flight."""
        self._is_retired = True
        self._drain_if_unused()

    def _drain_if_unused(self) -> None:
        if not self._is_retired or self._requests_in_flight:
            return

        with contextlib.suppress(queue.Empty):
            while self.pool:
                if connection := self.pool.get_nowait():
                    connection.close()


class TlsConnection(Connection, HTTPSConnection):
    def connect(self) -> None:
        try:
            super().connect()
        except OSError as cause:
            # urllib3 would report a failed handshake as if the request had already been sent.
            raise ConnectTimeoutError from cause

    def request(self, *arguments: Any, **options: Any) -> None:
        # A node may reject a large body and hang up. Go on to read the response, which says why.
        with contextlib.suppress(ssl.SSLEOFError):
            super().request(*arguments, **options)


class TlsPool(Pool, urllib3.HTTPSConnectionPool):
    ConnectionCls = TlsConnection


class EventStream:
    """A stream on a connection of its own, which another thread can close during a read."""

    def __init__(self, connection: HTTPConnection) -> None:
        self.connection = connection
        self.socket = connection.sock
        self.response = connection.getresponse()

    async def read(self) -> bytes:
        try:
            self.socket.settimeout(STREAM_IDLE_TIMEOUT)
            return self.response.read1(1 << 16)
        except NETWORK_ERRORS:
            return b""

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        # http.client raises AttributeError or ValueError if the reading thread closes the response
        # concurrently. Under gevent, the reader is in this thread, which causes a RuntimeError.
        with (
            contextlib.suppress(OSError, AttributeError, ValueError, RuntimeError),
            contextlib.closing(self.connection),
        ):
            self.response.close()


class BlockingIo:
    is_blocking = True

    def __init__(self) -> None:
        # Keyed by process ID, because a forked process must not use its parent's sockets.
        self.pools: dict[tuple[int, Address], Pool] = {}

    async def acquire_permit(self) -> None:
        """Needs no permit, because the number of threads already limits concurrency."""

    async def send(self, address: Address, request: Request, timeout: float) -> Response:
        path = address.path + request.target
        headers = address.headers | request.headers
        owner = (os.getpid(), address)
        interrupts = _job_stops.get() if request.wait_until else ()
        _interrupts.set(interrupts)

        try:
            if request.is_stream:
                return _open_stream(address, path, headers, timeout)

            pool = self.pools.get(owner) or self.pools.setdefault(owner, _new_pool(address))
            with pool.in_use():
                response = pool.urlopen(
                    request.method,
                    path,
                    request.body,
                    headers,
                    retries=False,
                    redirect=False,
                    assert_same_host=False,
                    timeout=timeout,
                    preload_content=False,
                )
                return Response(response.status, response.headers, _read_body(address, response))
        except NETWORK_ERRORS as error:
            if any(signal.is_set for signal in interrupts):
                raise closed_error() from error
            raise address.error(
                error.__cause__ or error, was_sent=not isinstance(error, ConnectTimeoutError)
            ) from error

    async def wait(self, *signals: Signal, timeout: float = math.inf) -> None:
        block(*signals, timeout=timeout)

    def spawn(self, coroutine: Coro[T], stop: Signal) -> Job[T]:
        job: Job[T] = Job()

        def run() -> None:
            _job_stops.set((stop,))
            try:
                job.value = run_sync(coroutine)
            except BaseException as error:  # noqa: BLE001 (`Job.result` re-raises it.)
                job.error = error
            job.set()

        try:
            threading.Thread(target=run, name="a3_store", daemon=True).start()
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            run()  # Python 3.12 cannot start threads during interpreter shutdown.
        return job

    async def close(self) -> None:
        self.drop_idle_connections()

    def drop_idle_connections(self) -> None:
        # Forgetting a pool is not enough, because the traceback of an error keeps it alive. Keep
        # inherited pools, because they may have been locked during the fork.
        for owner in self.pools.copy():
            if owner[0] == os.getpid() and (pool := self.pools.pop(owner, None)):
                pool.retire()


def _new_pool(address: Address) -> Pool:
    if address.tls:
        return TlsPool(address.host, address.port, maxsize=CONNECTIONS_MAX, ssl_context=address.tls)
    return Pool(address.host, address.port, maxsize=CONNECTIONS_MAX)


def _read_body(address: Address, response: urllib3.BaseHTTPResponse) -> bytes:
    try:
        return response.read()
    except NETWORK_ERRORS as error:
        raise address.incomplete_response(error.__cause__ or error) from error


def _open_stream(address: Address, path: str, headers: dict[str, str], timeout: float) -> Response:
    host, port, tls = address.host, address.port, address.tls
    connection = (
        TlsConnection(host, port, timeout=timeout, ssl_context=tls)
        if tls
        else HTTPConnection(host, port, timeout=timeout)
    )

    with contextlib.ExitStack() as cleanup:
        cleanup.callback(connection.close)
        connection.request("GET", path, headers=headers, preload_content=False)
        events = EventStream(connection)
        response = events.response
        if not response.headers.get("Content-Type", "").startswith("text/event-stream"):
            return Response(response.status, response.headers, response.read())

        cleanup.pop_all()
        return Response(response.status, response.headers, b"", events)
