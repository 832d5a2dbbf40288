"""Locks and elections."""

import contextlib
import inspect
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from . import _requests as requests
from ._errors import LockLost, StoreError, closed, log
from ._io import Job, Signal, block
from ._requests import Consistency, Duration, Request
from ._responses import sortable
from ._transport import Transport, backoff

# In seconds: how long `close()` takes at most, and how much of that a leader's work gets to end
# before its lock is released.
CLOSE_TIMEOUT = 1.5
WORK_TIMEOUT = 0.3
# The pause before a candidate campaigns again, in which another one can win.
CAMPAIGN_PAUSE = 1

# The claims of all clients, from their first request to their release.
_claims: set["Claim"] = set()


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
        end = time.monotonic() + requests.seconds("seconds", seconds)
        while (left := min(end - time.monotonic(), self._claim.left)) > 0:
            block(self._claim.ended, timeout=left)
        return self.held

    def __reduce__(self) -> tuple[object, ...]:
        return LockCopy, (self.fence, time.monotonic() + self._claim.left)


class LockCopy(NamedTuple):
    """A lock as a worker of a process pool receives it. It learns of no renewal."""

    fence: str
    deadline: float

    @property
    def held(self) -> bool:
        return time.monotonic() < self.deadline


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

    def __init__(self, transport: Transport, terms: Terms, stop: Signal) -> None:
        self.transport, self.io, self.terms = transport, transport.io, terms
        self.ended, self.released = Signal(stop), Signal()
        self.version, self.deadline, self.was_taken = "", -math.inf, False
        self.work: Job[None] | None = None
        # The write whose result is unknown, and when it was first sent. Only its repeat shows the
        # version of the lock.
        self._pending: tuple[Request, float] | None = None
        self._first_release = threading.Lock()

    @property
    def left(self) -> float:
        """For how many seconds the lock is certain to be held."""
        return 0 if self.ended.is_set else self.deadline - time.monotonic()

    async def acquire(self, *, is_patient: bool = False) -> Lock:
        """The first request may fail like any call.

        After a response, or if it `is_patient`, the wait outlasts an outage.
        """
        _claims.add(self)
        terms, timeout = self.terms, self.transport.settings.timeout
        deadline, attempt = time.monotonic() + terms.wait, 0
        failure: StoreError | None = None
        while True:
            try:
                await self._write(
                    min(timeout, max(deadline - time.monotonic(), 1)) if attempt else timeout
                )
                is_patient, failure = True, None
                # Retries have used up much of the ttl.
                if self.version and self.left < terms.ttl * 2 / 3:
                    await self._write(timeout)
                if self.left > 0:
                    lock = Lock(self)
                    self.io.spawn(self._renew(), self.ended)
                    return lock
            except StoreError as error:
                if not (is_patient and error.is_transient):
                    raise
                if not failure:
                    log.warning(
                        "the wait for the lock %r continues after an error: %s", terms.key, error
                    )
                failure = error
            if time.monotonic() >= deadline:
                raise TimeoutError(f"another client has the lock {terms.key!r}") from failure
            await self.io.wait(self.ended, timeout=backoff(attempt))
            attempt += 1

    def outlast(self, closing: Signal) -> None:
        """Keeps the lock if the client is closed."""
        closing.forget(self.ended.set)
        _claims.discard(self)

    async def leave(self) -> None:
        """Releases the lock after work that has succeeded. Raises `LockLost`."""
        was_held = self.left > 0
        await self.release(math.inf if was_held else CLOSE_TIMEOUT)
        if (self.was_taken or not was_held) and not self.ended.is_inherited:
            raise LockLost(
                f"the lock {self.terms.key!r} was lost before the work was done", code="lock-lost"
            )

    async def abandon(self, error: BaseException) -> None:
        """Releases the lock after an error.

        Ctrl-C, a cancellation and a failed wait must not take long.
        """
        await self.release(
            math.inf if self.left > 0 and isinstance(error, Exception) else CLOSE_TIMEOUT / 2
        )

    async def release(self, timeout: float) -> None:
        """The release continues in the background after the timeout."""
        self.ended.set()
        if not self.released.is_set and self._first_release.acquire(blocking=False):
            self.released.listen(lambda: _claims.discard(self))
            self.io.spawn(self._delete(), self.released).listen(self.released.set)
        await self.io.wait(self.released, timeout=timeout)

    async def _write(self, timeout: float) -> None:
        """Tries to acquire the lock, or renews it."""
        key, ttl = self.terms.key, self.terms.ttl
        if self.ended.is_set:
            raise closed()
        if self.version:
            request = requests.write("PATCH", key, {"if_match": self.version}, ttl=ttl)
        else:
            request = requests.write("PUT", key, {"if_absent": True}, self.terms.holder, ttl=ttl)
        request, begin = self._pending = self._pending or (request, time.monotonic())
        try:
            response = await self.transport.urgent(request, self.ended, timeout)
        except StoreError:
            if not (request.may_be_applied or self.ended.is_set):
                self._pending = None
            raise
        self.version, self.deadline = (
            (response.version, begin + ttl) if response.status < 300 else ("", -math.inf)
        )
        self._pending = None
        self.transport.warn_of_two_copies(response.json())

    async def _renew(self) -> None:
        try:
            while self.left > 0:
                await self.io.wait(self.ended, timeout=self.left - self.terms.ttl * 2 / 3)
                deadline = self.deadline
                await self._write(self.left)
                if time.monotonic() >= deadline:  # The holder may have seen that `held` is false.
                    break
        except StoreError as error:
            if not self.ended.is_set:
                log.warning("the lock %r was not renewed: %s", self.terms.key, error)
        finally:
            self.ended.set()

    async def _delete(self) -> None:
        if self.work:
            await self.io.wait(self.work, timeout=WORK_TIMEOUT)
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


def claims_of(transport: Transport) -> list[Claim]:
    return [claim for claim in _claims.copy() if claim.transport is transport]


async def release_soon(claims: Sequence[Claim]) -> None:
    """Releases the locks side by side. Those that take too long are left to expire."""
    deadline = time.monotonic() + CLOSE_TIMEOUT
    for claim in claims:
        await claim.release(0)
    for claim in claims:
        await claim.release(deadline - time.monotonic())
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
        transport.io.spawn(self._run(), self._stop)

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

    async def _run(self) -> None:
        io, last_code = self._transport.io, None
        while not self._stop.is_set:
            claim = self._claim
            try:
                self._lock, last_code = await claim.acquire(is_patient=True), None
                claim.work = io.spawn(self._lead(self._lock), claim.ended)
                while claim.left > 0:
                    await io.wait(claim.ended, timeout=claim.left)
            except StoreError as error:
                if error.code not in ("closed", last_code):
                    log.error(
                        "the campaign for %r has failed, and begins again: %s",
                        self._terms.key,
                        error,
                    )
                last_code = error.code
            finally:
                await claim.release(CLOSE_TIMEOUT)
            if claim.work:  # The work of two terms must not overlap.
                await io.wait(claim.work, self._stop)
            await io.wait(self._stop, timeout=CAMPAIGN_PAUSE)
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
