"""Locks and elections."""

import contextlib
import inspect
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from . import _requests as requests
from ._clock import monotonic
from ._errors import LockLost, StoreError, closed, log
from ._io import Signal, block
from ._requests import Consistency, Duration, Request
from ._responses import sortable
from ._retries import backoff
from ._routes import Routes
from ._transport import Transport

# In seconds: how long `close()` waits at most for work to stop and its lock to be released.
CLOSE_TIMEOUT = 1.5
# Timers stop while the machine sleeps, so a holder looks at the clocks this often.
CLOCK_CHECK = 0.25
# The pause before a candidate campaigns again, in which another one can win.
CAMPAIGN_PAUSE = 1

# The claims of all clients, from their first request to their release.
_claims: set["Claim"] = set()


class Expiry(NamedTuple):
    """A moment on two clocks: the monotonic one stops during sleep, and the other can go back."""

    monotonic: float
    wall: float

    @classmethod
    def after(cls, seconds: float) -> "Expiry":
        return cls(monotonic() + seconds, time.time() + seconds)

    @property
    def left(self) -> float:
        return min(self.monotonic - monotonic(), self.wall - time.time())


EXPIRED = Expiry(-math.inf, -math.inf)


class Lock:
    """An acquired lock."""

    def __init__(self, claim: "Claim") -> None:
        self.fence = sortable(claim.version)
        """The fencing token. The token of a later holder is greater, as text."""
        self._claim = claim

    @property
    def held(self) -> bool:
        return self._claim.left > 0

    def sleep(self, seconds: Duration) -> bool:
        """Blocks the thread for this long, or until the lock is lost.

        Returns `held`. A task uses `asyncio.sleep` instead.
        """
        end = monotonic() + requests.seconds("seconds", seconds)
        while (left := min(end - monotonic(), self._claim.left)) > 0:
            block(self._claim.ended, timeout=min(left, CLOCK_CHECK))
        return self.held

    def __repr__(self) -> str:
        return f"<Lock {self._claim.terms.key!r} held={self.held} fence={self.fence!r}>"

    def __reduce__(self) -> tuple[object, ...]:
        return LockCopy, (self.fence, Expiry.after(self._claim.left))


class LockCopy(NamedTuple):
    """A lock as a worker of a process pool receives it. It learns of no renewal."""

    fence: str
    expiry: Expiry

    @property
    def held(self) -> bool:
        return self.expiry.left > 0


class Terms:
    """The checked arguments of a lock."""

    def __init__(
        self,
        key: str,
        ttl: Duration,
        holder: str,
        level: Consistency | None,
        wait: Duration = math.inf,
    ) -> None:
        requests.key_bytes(key)
        requests.ttl_text(ttl)
        requests.level_of(level, requests.CONDITIONAL)
        self.key, self.holder = key, requests.value_bytes(holder)
        self.ttl, self.wait = requests.seconds("ttl", ttl), requests.seconds("wait", wait)


class Claim:
    """One wait for a lock, its renewals, and its release."""

    def __init__(self, transport: Transport, terms: Terms, campaign: Signal | None = None) -> None:
        self.transport, self.io, self.terms = transport, transport.io, terms
        self._routes = transport.routes
        self._stop = campaign or transport.closing
        self._outlasts_close = not (campaign or transport.settings.cancel_on_close)
        self.ended, self.released = Signal(self._stop), Signal()
        self.version, self.expiry, self.was_taken = "", EXPIRED, False
        self.work_done = Signal()
        self._was_acquired = False
        self.thread: threading.Thread | None = None
        """The thread of a blocking `with`."""
        self.is_overdue = False
        """Whether the client was closed before the work had stopped."""
        # The write whose result is unknown, and the expiry that it would give. Only a retry shows
        # the version of the lock.
        self._pending: tuple[Request, Expiry] | None = None
        self._first_release = threading.Lock()

    @property
    def left(self) -> float:
        """For how many seconds the lock is certain to be held."""
        is_void = self.ended.is_set or self._routes is not self.transport.routes
        return 0 if is_void else self.expiry.left

    @property
    def is_working(self) -> bool:
        return self._was_acquired and not self.work_done.is_set

    async def acquire(self, *, outlasts_outage: bool = False) -> Lock:
        """The first request may fail like any call.

        After a response, the wait outlasts an outage.
        """
        _claims.add(self)
        terms, timeout = self.terms, self.transport.settings.timeout
        deadline, attempt = monotonic() + terms.wait, 0
        failure: StoreError | None = None
        while True:
            try:
                await self._write(
                    min(timeout, max(deadline - monotonic(), 1)) if attempt else timeout
                )
                outlasts_outage, failure = True, None
                # Retries have used up much of the ttl.
                if self.version and self.left < terms.ttl * 2 / 3:
                    await self._write(timeout)
                # Set before the check, so that a concurrent `close()` cannot miss the work.
                self._was_acquired = self.expiry.left > 0
                if self.left > 0:
                    if self._outlasts_close:
                        self._stop.forget(self.ended.set)
                        _claims.discard(self)
                    lock = Lock(self)
                    self.io.spawn(self._renew(), self.ended)
                    return lock
            except StoreError as error:
                if not (outlasts_outage and error.is_transient):
                    raise
                if not failure:
                    log.warning(
                        "the wait for the lock %r continues after an error: %s", terms.key, error
                    )
                failure = error
            if monotonic() >= deadline:
                raise TimeoutError(f"another client has the lock {terms.key!r}") from failure
            await self.io.wait(self.ended, timeout=backoff(attempt))
            attempt += 1

    async def leave(self) -> None:
        """Releases the lock after work that has succeeded. Raises `LockLost`."""
        was_held = self.left > 0
        self.work_done.set()
        await self.release(math.inf if was_held else CLOSE_TIMEOUT)
        if (self.was_taken or not was_held) and not self.ended.is_inherited:
            raise LockLost(
                f"the lock {self.terms.key!r} was lost before the work was done", code="lock-lost"
            )

    async def abandon(self, error: BaseException) -> None:
        """Releases the lock after an error.

        Ctrl-C, a cancellation and a failed wait must not take long.
        """
        self.work_done.set()
        await self.release(
            math.inf if self.left > 0 and isinstance(error, Exception) else CLOSE_TIMEOUT / 2
        )

    async def release(self, timeout: float) -> None:
        """Releases the lock once the work has stopped. That continues after the timeout."""
        self.ended.set()
        if not self.released.is_set and self._first_release.acquire(blocking=False):
            self.released.listen(lambda: _claims.discard(self))
            self.io.spawn(self._delete(), self.released).listen(self.released.set)
        await self.io.wait(self.released, timeout=timeout)

    async def _write(self, timeout: float) -> None:
        """Tries to acquire the lock, or renews it."""
        key, ttl = self.terms.key, self.terms.ttl
        if self.ended.is_set or self._routes is not self.transport.routes:
            raise closed()
        if self.version:
            request = requests.write("PATCH", key, {"if_match": self.version}, ttl=ttl)
            request.is_renewal = True
        else:
            request = requests.write("PUT", key, {"if_absent": True}, self.terms.holder, ttl=ttl)
        request, expiry = self._pending = self._pending or (request, Expiry.after(ttl))
        try:
            response = await self.transport.urgent(request, self.ended, timeout)
        except StoreError:
            if not (request.may_be_applied or self.ended.is_set):
                self._pending = None
            raise
        self.version, self.expiry = (
            (response.version, expiry) if response.status < 300 else ("", EXPIRED)
        )
        self._pending = None
        self.transport.warn_of_two_copies(response.json())

    async def _renew(self) -> None:
        try:
            while (left := self.left) > 0:
                if (pause := left - self.terms.ttl * 2 / 3) > 0:
                    await self.io.wait(self.ended, timeout=min(pause, CLOCK_CHECK))
                    continue
                expiry = self.expiry
                await self._write(left)
                if expiry.left <= 0:  # The holder may have seen that `held` is false.
                    break
        except StoreError as error:
            if not self.ended.is_set:
                log.warning("the lock %r was not renewed: %s", self.terms.key, error)
        finally:
            self.ended.set()

    async def _delete(self) -> None:
        if self.is_working:
            await self.io.wait(self.work_done, timeout=max(self.expiry.left, 0))
        if self.is_working or self._routes is not self.transport.routes:
            return  # The lock expires by itself.
        pending, version, timeout = (
            self._pending,
            self.version,
            min(self.terms.ttl, self.transport.settings.timeout),
        )
        with contextlib.suppress(StoreError):  # The lock then expires.
            if pending:
                response = await self.transport.urgent(pending[0], self.released, timeout)
                version = response.version if response.status < 300 else ""
            request = requests.write("DELETE", self.terms.key, {"if_match": version})
            self.was_taken = (
                not version
                or (await self.transport.urgent(request, self.released, timeout)).status == 412
            )

        if self.is_overdue:
            await self.io.close()


def claims_of(transport: Transport) -> list[Claim]:
    return [claim for claim in _claims.copy() if claim.transport is transport]


async def release_soon(claims: Sequence[Claim]) -> None:
    """Releases the locks side by side. Those that take too long are left to expire."""
    deadline = monotonic() + CLOSE_TIMEOUT
    for claim in claims:
        await claim.release(0)
    for claim in claims:
        # A signal handler cannot wait for the block that it has interrupted.
        if claim.thread is not threading.current_thread():
            await claim.release(deadline - monotonic())
        if not claim.is_working:
            claim.released.set()


class Campaign:
    """The part of an election that both clients share."""

    def __init__(
        self, transport: Transport, terms: Terms, work: Callable[[Lock], object] | None
    ) -> None:
        requests.check_callback("work", work)
        self._transport, self._terms, self._work, self._stop = (
            transport,
            terms,
            work,
            Signal(transport.closing),
        )
        self._claim = Claim(transport, terms, self._stop)
        self._lock: Lock | None = None
        transport.io.spawn(self._run(transport.routes), self._stop)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._terms.key!r} is_leader={self.is_leader}>"

    @property
    def is_leader(self) -> bool:
        return self.fence is not None

    @property
    def fence(self) -> str | None:
        """The fencing token of the current term, or None if this candidate does not lead."""
        lock = self._lock
        return lock.fence if lock and lock.held else None

    async def _close(self) -> None:
        self._stop.set()
        await release_soon([self._claim])

    async def _run(self, first_routes: Routes) -> None:
        io, last_code = self._transport.io, None
        while not self._stop.is_set:
            claim = self._claim
            work = None
            try:
                self._lock, last_code = await claim.acquire(outlasts_outage=True), None
                work = io.spawn(self._lead(self._lock), claim.ended)
                work.listen(claim.work_done.set)
                while claim.left > 0:
                    await io.wait(claim.ended, timeout=min(claim.left, CLOCK_CHECK))
            except StoreError as error:
                if error.code not in ("closed", last_code):
                    log.error(
                        "the campaign for %r has failed, and begins again: %s",
                        self._terms.key,
                        error,
                    )
                last_code = error.code
            finally:
                if not work:
                    claim.work_done.set()
                await claim.release(CLOSE_TIMEOUT)
            await io.wait(claim.work_done, self._stop)  # The work of two terms must not overlap.
            await io.wait(self._stop, timeout=CAMPAIGN_PAUSE)
            if self._transport.has_left_test(first_routes):
                self._stop.set()
            if not self._stop.is_set:
                self._claim = Claim(self._transport, self._terms, self._stop)

    async def _lead(self, lock: Lock) -> None:
        try:
            if self._work and lock.held and inspect.isawaitable(result := self._work(lock)):
                await result
        except Exception as error:  # noqa: BLE001 (It is logged.)
            if not (isinstance(error, StoreError) and error.code == "closed"):
                log.exception(
                    "the work of the leader of %r has failed, so it resigns", self._terms.key
                )
            lock._claim.ended.set()
