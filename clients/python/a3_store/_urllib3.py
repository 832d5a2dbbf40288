"""The `Io` of the blocking client: urllib3 and threads."""

import contextlib
import http.client
import math
import os
import socket
import ssl
import threading
from typing import Any

import urllib3
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import ConnectTimeoutError, HTTPError

from ._io import CONNECTIONS_MAX, SILENCE_MAX, Job, Signal, Steps, T, block, finish, reset_on_close
from ._requests import Request
from ._responses import Response
from ._settings import Address

NETWORK_ERRORS = (HTTPError, OSError, http.client.HTTPException)


class Connection(HTTPConnection):
    """A connection that is reset if it closes while a request awaits its response."""

    _is_waiting = False

    def request(self, *arguments: Any, **options: Any) -> None:
        self._is_waiting = True
        super().request(*arguments, **options)

    def getresponse(self) -> Any:
        response = super().getresponse()
        self._is_waiting = False
        return response

    def close(self) -> None:
        if self._is_waiting:
            reset_on_close(self.sock)
        super().close()


class Pool(urllib3.HTTPConnectionPool):
    ConnectionCls = Connection


class TlsConnection(Connection, HTTPSConnection):
    def connect(self) -> None:
        try:
            super().connect()
        except (
            OSError
        ) as cause:  # urllib3 reports a failed handshake like a failure after the request was sent.
            raise ConnectTimeoutError from cause

    def request(self, *arguments: Any, **options: Any) -> None:
        # A node may reject a large body and close the connection. Its response has the reason.
        with contextlib.suppress(ssl.SSLEOFError):
            super().request(*arguments, **options)


class TlsPool(urllib3.HTTPSConnectionPool):
    ConnectionCls = TlsConnection


class Events:
    """A stream on a connection of its own, which another thread can close during a read."""

    def __init__(self, connection: HTTPConnection) -> None:
        self.connection, self.socket = connection, connection.sock
        self.reply = connection.getresponse()

    async def read(self) -> bytes:
        try:
            self.socket.settimeout(SILENCE_MAX)
            return self.reply.read1(1 << 16)
        except NETWORK_ERRORS:
            return b""

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        # http.client raises the last two if the reading thread closes the response at the same
        # time.
        with (
            contextlib.suppress(OSError, AttributeError, ValueError),
            contextlib.closing(self.connection),
        ):
            self.reply.close()


class BlockingIo:
    is_blocking = True

    def __init__(self) -> None:
        # By process, as a forked process must not use the sockets of its parent.
        self.pools: dict[tuple[int, Address], urllib3.HTTPConnectionPool] = {}

    async def acquire_permit(self) -> None:
        """The number of threads is the limit."""

    async def send(self, address: Address, request: Request, timeout: float) -> Response:
        path, headers, owner = (
            address.path + request.target,
            address.headers | request.headers,
            (os.getpid(), address),
        )
        try:
            if request.is_stream:
                return _open_stream(address, path, headers, timeout)
            pool = self.pools.get(owner) or self.pools.setdefault(owner, _new_pool(address))
            reply = pool.urlopen(
                request.method,
                path,
                request.body,
                headers,
                retries=False,
                redirect=False,
                assert_same_host=False,
                timeout=timeout,
            )
            return Response(reply.status, reply.headers, reply.data)
        except NETWORK_ERRORS as error:
            raise address.error(
                error.__cause__ or error, was_sent=not isinstance(error, ConnectTimeoutError)
            ) from error

    async def wait(self, *signals: Signal, timeout: float = math.inf) -> None:
        block(*signals, timeout=timeout)

    def spawn(self, steps: Steps[T], stop: Signal) -> Job[T]:
        job: Job[T] = Job()

        def run() -> None:
            try:
                job.value = finish(steps)
            except BaseException as error:  # noqa: BLE001 (The owner of the job gets it.)
                job.error = error
            job.set()

        try:
            threading.Thread(target=run, name="a3_store", daemon=True).start()
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            run()  # Python 3.12 starts no thread while it exits.
        return job

    async def close(self) -> None:
        self.drop_idle_connections()

    def drop_idle_connections(self) -> None:
        # urllib3 closes a pool with its last reference, so requests in progress can finish. The
        # pools of a parent stay: one of its threads may have held their lock at the fork.
        self.pools = {
            owner: pool for owner, pool in self.pools.copy().items() if owner[0] != os.getpid()
        }


def _new_pool(address: Address) -> urllib3.HTTPConnectionPool:
    if address.tls:
        return TlsPool(address.host, address.port, maxsize=CONNECTIONS_MAX, ssl_context=address.tls)
    return Pool(address.host, address.port, maxsize=CONNECTIONS_MAX)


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
        events = Events(connection)
        reply = events.reply
        if not reply.headers.get("Content-Type", "").startswith("text/event-stream"):
            return Response(reply.status, reply.headers, reply.read())
        cleanup.pop_all()
        return Response(reply.status, reply.headers, b"", events)
