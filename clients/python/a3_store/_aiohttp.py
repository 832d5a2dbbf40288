"""The `Io` of the async client: aiohttp and tasks."""

import asyncio
import math
import os
from collections.abc import Callable
from typing import Any

import aiohttp
from yarl import URL

from ._errors import closed
from ._io import CONNECTIONS_MAX, SILENCE_MAX, Job, Signal, Steps, T, listening
from ._requests import Request
from ._responses import Response
from ._settings import Address

NETWORK_ERRORS = (aiohttp.ClientError, OSError, asyncio.TimeoutError)
# Without this limit, the calls of a large `gather` would delay each other until all time out.
TURNS_MAX = 64


class Events:
    def __init__(self, reply: aiohttp.ClientResponse) -> None:
        self.reply = reply

    async def read(self) -> bytes:
        try:
            return await asyncio.wait_for(self.reply.content.readany(), SILENCE_MAX)
        except NETWORK_ERRORS:
            return b""

    def close(self) -> None:
        self.reply.close()


async def _send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Keeps aiohttp from repeating a PUT by itself, which would hide that the first one may have
    been applied.
    """
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as cause:
        raise aiohttp.ClientConnectionError(str(cause)) from cause


class AsyncIo:
    def __init__(self) -> None:
        # By process and loop. Streams have their own session, so that they cannot use up the
        # connections of requests.
        self.sessions: dict[tuple[int, asyncio.AbstractEventLoop, bool], aiohttp.ClientSession] = {}
        # A loop has only weak references to its tasks.
        self.tasks: set[asyncio.Task[Any]] = set()
        self.turns: dict[asyncio.AbstractEventLoop, asyncio.Semaphore] = {}

    async def take_turn(self) -> Callable[[], None]:
        loop = asyncio.get_running_loop()
        turns = self.turns.get(loop) or self.turns.setdefault(loop, asyncio.Semaphore(TURNS_MAX))
        await turns.acquire()
        return turns.release

    async def send(self, address: Address, request: Request, timeout: float) -> Response:
        # Otherwise the keys `.` and `..` would be folded.
        url = URL(address.url + request.target, encoded=True)
        headers, tls = address.headers | request.headers, address.tls or True
        session = await self.session(request.is_stream)
        try:
            if request.is_stream:
                reply = await asyncio.wait_for(
                    session.get(url, headers=headers, ssl=tls, allow_redirects=False), timeout
                )
                if reply.content_type == "text/event-stream":
                    return Response(reply.status, reply.headers, b"", Events(reply))
                return Response(
                    reply.status, reply.headers, await asyncio.wait_for(reply.read(), timeout)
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
            ) as reply:
                return Response(reply.status, reply.headers, await reply.read())
        except aiohttp.ClientConnectorError as error:
            raise address.error(error.__cause__ or error, was_sent=False) from error
        except NETWORK_ERRORS as error:
            raise address.error(error, was_sent=True) from error

    async def session(self, is_stream: bool) -> aiohttp.ClientSession:
        owner = (os.getpid(), asyncio.get_running_loop(), is_stream)
        if owner not in self.sessions:
            await self.close_sessions(None)
        if owner not in self.sessions:
            connector = aiohttp.TCPConnector(
                limit=0, limit_per_host=0 if is_stream else CONNECTIONS_MAX
            )
            self.sessions[owner] = aiohttp.ClientSession(
                connector=connector,
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(),
                middlewares=[_send_once],
            )
        return self.sessions[owner]

    async def wait(self, *signals: Signal, timeout: float = math.inf) -> None:
        woken = asyncio.get_running_loop().create_future()
        with listening(signals, woken.cancel):
            await asyncio.wait([woken], timeout=None if timeout == math.inf else timeout)

    def spawn(self, steps: Steps[T], stop: Signal) -> Job[T]:
        job: Job[T] = Job()

        def end(task: asyncio.Task[T]) -> None:
            self.tasks.discard(task)
            stop.forget(task.cancel)
            job.error = closed() if task.cancelled() else task.exception()
            if not job.error:
                job.value = task.result()
            job.set()

        task = asyncio.create_task(steps, name="a3_store")
        self.tasks.add(task)
        task.add_done_callback(end)
        stop.listen(task.cancel)
        return job

    async def close(self) -> None:
        await self.close_sessions(asyncio.get_running_loop())

    async def close_sessions(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Closes the sessions of this loop, and those of loops that have ended."""
        for owner in self.sessions.copy():
            if (
                owner[0] == os.getpid()
                and (owner[1] is loop or owner[1].is_closed())
                and (session := self.sessions.pop(owner, None))
            ):
                self.turns.pop(owner[1], None)
                await session.close()
