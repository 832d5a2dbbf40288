"""The `Io` of the async client: aiohttp and tasks."""

import asyncio
import contextlib
import inspect
import math
import os
import threading
import time
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import aiohttp
from yarl import URL

from ._errors import closed_error
from ._io import (
    CONNECTIONS_MAX,
    STREAM_IDLE_TIMEOUT,
    Coro,
    Job,
    Signal,
    T,
    listening,
    reset_on_close,
)
from ._requests import Request
from ._responses import Response
from ._settings import Address

NETWORK_ERRORS = (aiohttp.ClientError, OSError, asyncio.TimeoutError)
# Without this limit, the calls of a large `gather` would delay each other until all time out.
PERMITS_MAX = 64


class EventStream:
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.response = response

    async def read(self) -> bytes:
        try:
            return await asyncio.wait_for(self.response.content.readany(), STREAM_IDLE_TIMEOUT)
        except NETWORK_ERRORS:
            return b""

    def close(self) -> None:
        self.response.close()


class Connector(aiohttp.TCPConnector):
    """A pool that can discard its idle connections, and resets those of abandoned requests."""

    def __init__(self, limit_per_host: int) -> None:
        super().__init__(limit=0, limit_per_host=limit_per_host)
        self.generation = 0
        """Connections from an earlier generation are not reused."""
        self._generations: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self._in_use: dict[aiohttp.ClientRequest, asyncio.Transport | None] = {}

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Any:
        while True:
            connection = await super().connect(req, *arguments, **options)
            generation = self._generations.setdefault(connection.protocol, self.generation)
            if generation == self.generation:
                self._in_use[req] = connection.transport
                return connection
            connection.close()

    async def send_once(
        self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        try:
            return await send(request)
        except aiohttp.ClientConnectorError:
            raise
        except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as cause:
            # aiohttp would retry a PUT by itself, and hide that the first one may have been
            # applied.
            raise aiohttp.ClientConnectionError(str(cause)) from cause
        except (asyncio.TimeoutError, asyncio.CancelledError):
            if transport := self._in_use.get(request):
                with contextlib.suppress(AttributeError):  # A TLS transport that is already gone.
                    reset_on_close(transport.get_extra_info("socket"))
                    transport.abort()
            raise
        finally:
            self._in_use.pop(request, None)


class AsyncIo:
    is_blocking = False

    def __init__(self) -> None:
        # Keyed by process, event loop and `is_lasting`. Streams and requests that wait in line get
        # a separate session, so that they cannot use up the connections of ordinary requests.
        self.sessions: dict[tuple[int, asyncio.AbstractEventLoop, bool], aiohttp.ClientSession] = {}
        # Keeps tasks alive, because the event loop only holds weak references to them.
        self.tasks: set[asyncio.Task[Any]] = set()
        self.permits: dict[asyncio.AbstractEventLoop, asyncio.Semaphore] = {}

    async def acquire_permit(self) -> Callable[[], None]:
        loop = asyncio.get_running_loop()
        permits = self.permits.get(loop) or self.permits.setdefault(
            loop, asyncio.Semaphore(PERMITS_MAX)
        )
        await permits.acquire()
        return permits.release

    def drop_idle_connections(self) -> None:
        for session in self.sessions.copy().values():
            if isinstance(session.connector, Connector):
                session.connector.generation += 1

    async def send(self, address: Address, request: Request, timeout: float) -> Response:
        # `encoded` stops yarl from normalizing away the keys `.` and `..`.
        url = URL(address.url + request.target, encoded=True)
        headers = address.headers | request.headers
        tls = address.tls or True
        session = await self.session(request.is_stream or bool(request.wait_until))

        try:
            if request.is_stream:
                response = await asyncio.wait_for(
                    session.get(url, headers=headers, ssl=tls, allow_redirects=False), timeout
                )
                if response.content_type == "text/event-stream":
                    return Response(response.status, response.headers, b"", EventStream(response))
                return Response(
                    response.status,
                    response.headers,
                    await asyncio.wait_for(response.read(), timeout),
                )

            async with session.request(
                request.method,
                url,
                data=request.body,
                headers=headers,
                ssl=tls,
                allow_redirects=False,
                skip_auto_headers=("Content-Type",) if request.method == "PATCH" else None,
                timeout=aiohttp.ClientTimeout(timeout, ceil_threshold=math.inf),
            ) as response:
                try:
                    body = await response.read()
                except NETWORK_ERRORS as error:
                    raise address.incomplete_response(error) from error
                return Response(response.status, response.headers, body)
        except aiohttp.ClientConnectorError as error:
            raise address.error(error.__cause__ or error, was_sent=False) from error
        except NETWORK_ERRORS as error:
            raise address.error(error, was_sent=True) from error

    async def session(self, is_lasting: bool) -> aiohttp.ClientSession:
        owner = (os.getpid(), asyncio.get_running_loop(), is_lasting)
        if owner not in self.sessions:
            await self.close_sessions(None)

        if owner not in self.sessions:
            connector = Connector(0 if is_lasting else CONNECTIONS_MAX)
            self.sessions[owner] = aiohttp.ClientSession(
                connector=connector,
                # Compressing a large response takes a node longer than sending it as it is.
                headers={"Accept-Encoding": "identity"},
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(),
                middlewares=[connector.send_once],
            )
        return self.sessions[owner]

    async def wait(self, *signals: Signal, timeout: float = math.inf) -> None:
        loop = asyncio.get_running_loop()
        wakeup = loop.create_future()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(wakeup.cancel)

        with listening(signals, wake), contextlib.ExitStack() as cleanup:
            # A test that freezes `time.monotonic` also stops the timers of the event loop.
            if timeout < math.inf and not inspect.isbuiltin(time.monotonic):
                timer = threading.Timer(timeout, wake)
                timer.daemon = True
                timer.start()
                cleanup.callback(timer.cancel)

            await asyncio.wait([wakeup], timeout=None if timeout == math.inf else timeout)

    def spawn(self, coroutine: Coro[T], stop: Signal) -> Job[T]:
        job: Job[T] = Job()

        def on_done(task: asyncio.Task[T]) -> None:
            self.tasks.discard(task)
            stop.unlisten(task.cancel)
            job.error = closed_error() if task.cancelled() else task.exception()
            if not job.error:
                job.value = task.result()
            job.set()

        task = asyncio.create_task(coroutine, name="a3_store")
        self.tasks.add(task)
        task.add_done_callback(on_done)
        stop.listen(task.cancel)
        return job

    async def close(self) -> None:
        await self.close_sessions(asyncio.get_running_loop())

    async def close_sessions(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Closes the sessions that belong to `loop` or to an event loop that is already closed."""
        for owner in self.sessions.copy():
            pid, owner_loop, _ = owner
            should_close = pid == os.getpid() and (owner_loop is loop or owner_loop.is_closed())
            if should_close and (session := self.sessions.pop(owner, None)):
                self.permits.pop(owner_loop, None)
                await session.close()
