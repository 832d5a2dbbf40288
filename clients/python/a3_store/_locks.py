"""Locks and elections."""

import contextlib
import inspect
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from . import _redirects
from . import _requests as requests
from ._clock import monotonic
from ._errors import LockLost, StoreError, closed_error, log
from ._io import Signal, block
from ._requests import WAIT_MIN, Consistency, Duration, Request
from ._responses import Response, sortable
from ._retries import backoff
from ._transport import HEDGE_DELAY, Transport

# The longest that `close()` waits for work to stop and its lock to be released, in seconds.
CLOSE_TIMEOUT = 1.5
# Timers stop while the machine is suspended, so a lock holder also polls the clocks.
CLOCK_CHECK_INTERVAL = 0.25
# How long a candidate waits before campaigning again, which gives others a chance to win.
CAMPAIGN_DELAY = 1
# Each wait in line is short, because it uses up the TTL, and a node that hangs looks the same.
WAIT_MAX = 1.5
WAIT_SHARE_OF_TTL = 0.2
# How long after the end of such a wait its request is hedged.
WAITER_HEDGE_DELAY = 1
# How many of a client's waiters for one lock stand in line at the nodes. The requests of a thousand
# would keep an event loop too busy to use their turns, so the others queue in the client.
WAITERS_IN_LINE_MAX = 128

# Every lease in this process, tracked from its first request until it is released.
_leases: set["Lease"] = set()
# For each client and lock, a signal for each waiter in order of arrival, set when its wait ends.
_waiters: dict[tuple[Transport, str], list[Signal]] = {}


class Expiry(NamedTuple):
    """A deadline on two clocks, since monotonic time stops on suspend and wall time can jump."""

    monotonic: float
    wall: float

    @classmethod
    def after(cls, seconds: float) -> "Expiry":
        return cls(monotonic() + seconds, time.time() + seconds)

    @property
    def remaining(self) -> float:
        return min(self.monotonic - monotonic(), self.wall - time.time())


EXPIRED = Expiry(-math.inf, -math.inf)


class Lock:
    """An acquired lock."""

    def __init__(self, lease: "Lease") -> None:
        self.fence = sortable(lease.version)
        """The fencing token. A later holder's token compares greater as a string."""
        self._lease = lease

    @property
    def held(self) -> bool:
        return self._lease.remaining > 0

    def sleep(self, seconds: Duration) -> bool:
        """Blocks the thread for this long, or until the lock is lost.

        Returns `held`. In async code, use `asyncio.sleep` instead.
        """
        deadline = monotonic() + requests.seconds("seconds", seconds)
        while (remaining := min(deadline - monotonic(), self._lease.remaining)) > 0:
            block(self._lease.ended, timeout=min(remaining, CLOCK_CHECK_INTERVAL))
        return self.held

    def __repr__(self) -> str:
        return f"<Lock {self._lease.options.key!r} held={self.held} fence={self.fence!r}>"


class LockOptions:
    """The validated arguments of `lock()` or `elect()`."""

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
        requests.check_level(level, requests.CONDITIONAL_LEVELS)

        self.key = key
        self.holder = requests.value_bytes(holder)
        self.ttl = requests.seconds("ttl", ttl)
        self.wait = requests.seconds("wait", wait)


class Lease:
    """The life cycle of one lock: acquiring, renewing and releasing it."""

    def __init__(
        self, transport: Transport, options: LockOptions, campaign: Signal | None = None
    ) -> None:
        self.transport = transport
        self.io = transport.io
        self.options = options
        self._routes = transport.routes
        self._test = transport.current_test()
        self._stop = campaign or transport.closing
        self._survives_close = not (campaign or transport.settings.cancel_on_close)

        self.ended = Signal(self._stop)
        self.released = Signal()
        self.work_done = Signal()

        self.version = ""
        self.expiry = EXPIRED
        self.was_lost = False
        self._was_acquired = False
        self.thread: threading.Thread | None = None
        """The thread that runs the `with` block, if the client is blocking."""
        self.is_client_closed = False
        """Whether the client was closed before the work had stopped."""
        # A write with an unknown outcome, and the lock's expiry if it was applied. Retrying that
        # write is the only way to learn the lock's version.
        self._pending: tuple[Request, Expiry] | None = None
        self._ticket: str | None = None
        self._release_once = threading.Lock()

    @property
    def remaining(self) -> float:
        """How many more seconds the lock is guaranteed to be held."""
        return 0 if self.ended.is_set or self._has_left_cluster else self.expiry.remaining

    @property
    def _has_left_cluster(self) -> bool:
        """Whether the client has switched to or from a test cluster, or that cluster has closed."""
        return self._routes is not self.transport.routes or _redirects.has_ended(self._test)

    @property
    def is_working(self) -> bool:
        return self._was_acquired and not self.work_done.is_set

    async def acquire(self, *, survives_outage: bool = False) -> Lock:
        """Waits for the lock, and starts renewing it.

        Unless `survives_outage` is set, the first request can fail like any other call. Once the
        cluster has responded, transient errors no longer interrupt the wait.
        """
        _leases.add(self)
        deadline = monotonic() + self.options.wait
        line = (self.transport, self.options.key)
        waiters = _waiters.setdefault(line, [])
        has_left = Signal()
        waiters.append(has_left)

        try:
            ahead = waiters[:-WAITERS_IN_LINE_MAX]
            if ahead:
                await self.io.wait(ahead[-1], self.ended, timeout=self.options.wait)
            return await self._wait_in_line(deadline, survives_outage=survives_outage)
        finally:
            has_left.set()
            waiters.remove(has_left)
            if not waiters:
                _waiters.pop(line, None)

    async def _wait_in_line(self, deadline: float, *, survives_outage: bool) -> Lock:
        options = self.options
        timeout = self.transport.settings.timeout
        failure: StoreError | None = None
        attempt_timeout = timeout
        node = None
        setbacks = 0

        while True:
            has_waited = False
            try:
                node, has_waited = await self._take_turn(deadline, attempt_timeout, node)
                survives_outage = True
                failure = None

                # Renew right away if retries have used up much of the TTL.
                if self.version and self.remaining < options.ttl * 2 / 3:
                    await self._write(self._renewal(), timeout)

                # Set before the check, so that a concurrent `close()` cannot miss the work.
                self._was_acquired = self.expiry.remaining > 0
                if self.remaining > 0:
                    return self._start_holding()
            except StoreError as error:
                if not (survives_outage and error.is_transient):
                    raise
                if not failure:
                    log.warning(
                        "still waiting for the lock %r after an error: %s", options.key, error
                    )
                failure = error
                node = None

            if monotonic() >= deadline:
                raise TimeoutError(f"another client has the lock {options.key!r}") from failure
            if has_waited:
                setbacks = 0
            else:
                pause = min(backoff(setbacks), deadline - monotonic())
                await self.io.wait(self.ended, timeout=pause)
                setbacks += 1
            attempt_timeout = min(timeout, max(deadline - monotonic(), 1))

    async def _take_turn(
        self, deadline: float, timeout: float, node: int | None
    ) -> tuple[int | None, bool]:
        """Waits in line once, at `node` if one is known to respond.

        Returns the node that has responded, and whether the wait ran out without a turn.
        """
        options = self.options
        if self.version:  # The lock was taken, but its first renewal has failed.
            await self._write(self._renewal(), timeout)
            return None, False

        # A node that has not responded yet may hang, so the wait must end before the first hedge.
        wait = WAIT_MIN
        hedge_delay = HEDGE_DELAY
        if node is not None:
            wait = min(WAIT_MAX, WAIT_SHARE_OF_TTL * options.ttl, deadline - monotonic())
            wait = max(wait, WAIT_MIN)  # A create that did not wait could jump the line.
            hedge_delay = wait + WAITER_HEDGE_DELAY

        request = requests.write(
            "PUT", options.key, {"if_absent": True}, options.holder, ttl=options.ttl
        )
        request.ticket = self._ticket
        if options.wait >= WAIT_MIN:
            request.wait_until = monotonic() + wait

        try:
            response = await self._write(request, timeout, hedge_delay, node)
        except StoreError as error:
            if error.status == 400 and "wait" in str(error):
                error.args = (f"locks need a3.store 0.14.0, so upgrade the nodes first: {error}",)
            raise
        finally:
            self._ticket = request.ticket
        return request.answered_by, response.is_no_turn and not request.wait()

    def _start_holding(self) -> Lock:
        if self._survives_close:
            self._stop.unlisten(self.ended.set)
            _leases.discard(self)

        lock = Lock(self)
        self.io.spawn(self._renew(), self.ended)
        return lock

    async def complete(self) -> None:
        """Releases the lock after successful work. Raises `LockLost` if it was lost meanwhile."""
        was_held = self.remaining > 0
        self.work_done.set()
        await self.release(math.inf if was_held else CLOSE_TIMEOUT)

        if (self.was_lost or not was_held) and not self.ended.is_inherited:
            raise LockLost(
                f"the lock {self.options.key!r} was lost before the work was done", code="lock-lost"
            )

    async def abandon(self, error: BaseException) -> None:
        """Releases the lock after an error.

        After Ctrl-C, cancellation or a failed acquisition, this only waits briefly.
        """
        self.work_done.set()
        await self.release(
            math.inf if self.remaining > 0 and isinstance(error, Exception) else CLOSE_TIMEOUT / 2
        )

    async def release(self, timeout: float) -> None:
        """Releases the lock once the work stops, in the background if that exceeds `timeout`."""
        self.ended.set()
        if not self.released.is_set and self._release_once.acquire(blocking=False):
            self.released.listen(lambda: _leases.discard(self))
            self.io.spawn(self._delete(), self.released).listen(self.released.set)
        await self.io.wait(self.released, timeout=timeout)

    def _renewal(self) -> Request:
        options = self.options
        request = requests.write("PATCH", options.key, {"if_match": self.version}, ttl=options.ttl)
        request.is_renewal = True
        return request

    async def _write(
        self,
        request: Request,
        timeout: float,
        hedge_delay: float = HEDGE_DELAY,
        node: int | None = None,
    ) -> Response:
        """Sends a create or a renewal, or else the pending one, and takes note of the result."""
        if self.ended.is_set or self._has_left_cluster:
            raise closed_error()

        request, expiry = self._pending = self._pending or (request, Expiry.after(self.options.ttl))
        try:
            response = await self.transport.send_hedged(
                request, self.ended, timeout, hedge_delay, node
            )
        except StoreError:
            if not (request.may_be_applied or self.ended.is_set):
                self._pending = None
            raise

        self.version, self.expiry = (
            (response.version, expiry) if response.status < 300 else ("", EXPIRED)
        )
        if not (response.is_no_turn and request.may_be_applied):
            self._pending = None
        self.transport.warn_if_two_copies(response.json())
        return response

    async def _renew(self) -> None:
        try:
            while (remaining := self.remaining) > 0:
                if (delay := remaining - self.options.ttl * 2 / 3) > 0:
                    await self.io.wait(self.ended, timeout=min(delay, CLOCK_CHECK_INTERVAL))
                    continue

                expiry = self.expiry
                await self._write(self._renewal(), remaining)
                if (
                    expiry.remaining <= 0
                ):  # Too late: the holder may already have seen `held` as false.
                    break
        except StoreError as error:
            if not self.ended.is_set:
                log.warning("the lock %r was not renewed: %s", self.options.key, error)
        finally:
            self.ended.set()

    async def _delete(self) -> None:
        if self.is_working:
            await self.io.wait(self.work_done, timeout=max(self.expiry.remaining, 0))
        if self.is_working or self._has_left_cluster:
            return  # The lock expires by itself.

        pending = self._pending
        version = self.version
        timeout = min(self.options.ttl, self.transport.settings.timeout)
        with contextlib.suppress(StoreError):  # If the delete fails, the lock simply expires.
            if pending:
                # A result under its idempotency key also keeps a late copy from taking the lock.
                pending[0].wait_until = 0
                response = await self.transport.send_hedged(pending[0], self.released, timeout)
                version = response.version if response.status < 300 else ""
            request = requests.write("DELETE", self.options.key, {"if_match": version})
            was_gone = (
                not version
                or (await self.transport.send_hedged(request, self.released, timeout)).status == 412
            )
            # A lock that has expired during a slow release was still held for all of the work.
            self.was_lost = was_gone and (self.expiry.remaining > 0 or not self.version)

        if self.is_client_closed:
            await self.io.close()


def leases_of(transport: Transport) -> list[Lease]:
    return [lease for lease in _leases.copy() if lease.transport is transport]


async def release_all(leases: Sequence[Lease]) -> None:
    """Releases the locks concurrently. Any that take too long are left to expire."""
    deadline = monotonic() + CLOSE_TIMEOUT
    for lease in leases:
        await lease.release(0)

    for lease in leases:
        # A signal handler cannot wait for the block that it has interrupted.
        if lease.thread is not threading.current_thread():
            await lease.release(deadline - monotonic())
        if not lease.is_working:
            lease.released.set()


class Campaign:
    """The part of an election that both clients share."""

    def __init__(
        self, transport: Transport, options: LockOptions, work: Callable[[Lock], object] | None
    ) -> None:
        requests.check_callback("work", work)
        self._transport = transport
        self._options = options
        self._work = work
        self._stop = Signal(transport.closing)

        self._lease = Lease(transport, options, self._stop)
        self._lock: Lock | None = None
        transport.io.spawn(self._run(transport.current_test()), self._stop)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._options.key!r} is_leader={self.is_leader}>"

    @property
    def is_leader(self) -> bool:
        return self.fence is not None

    @property
    def fence(self) -> str | None:
        """The current term's fencing token, or None if this candidate is not the leader."""
        lock = self._lock
        return lock.fence if lock and lock.held else None

    async def _close(self) -> None:
        self._stop.set()
        await release_all([self._lease])

    async def _run(self, test: _redirects.Redirect | None) -> None:
        io = self._transport.io
        last_code = None
        while not self._stop.is_set:
            lease = self._lease
            work = None
            try:
                self._lock = await lease.acquire(survives_outage=True)
                last_code = None

                work = io.spawn(self._lead(self._lock), lease.ended)
                work.listen(lease.work_done.set)
                while lease.remaining > 0:
                    await io.wait(lease.ended, timeout=min(lease.remaining, CLOCK_CHECK_INTERVAL))
            except StoreError as error:
                if error.code not in ("closed", last_code):
                    log.error(
                        "the campaign for %r failed and will restart: %s", self._options.key, error
                    )
                last_code = error.code
            finally:
                if not work:
                    lease.work_done.set()
                await lease.release(CLOSE_TIMEOUT)

            await io.wait(lease.work_done, self._stop)  # The work of two terms must not overlap.
            await io.wait(self._stop, timeout=CAMPAIGN_DELAY)
            if _redirects.has_ended(test):
                self._stop.set()
            if not self._stop.is_set:
                self._lease = Lease(self._transport, self._options, self._stop)

    async def _lead(self, lock: Lock) -> None:
        try:
            if self._work and lock.held and inspect.isawaitable(result := self._work(lock)):
                await result
        except Exception as error:  # noqa: BLE001 (It is logged.)
            if not (isinstance(error, StoreError) and error.code == "closed"):
                log.exception(
                    "resigning as leader of %r because its work failed", self._options.key
                )
            lock._lease.ended.set()
