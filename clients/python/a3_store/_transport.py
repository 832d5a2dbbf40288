"""Requests to a cluster, with retries."""

import itertools
import logging
import math
from collections.abc import Callable

from . import _redirects
from ._clock import monotonic
from ._errors import StoreError, closed_error, log, set_outcome
from ._identity import CLUSTER_HEADER
from ._io import Io, Job, Signal, T
from ._requests import Callback, Request, check_callback, new_id, target, with_wait
from ._responses import Json, Response
from ._retries import Attempts
from ._routes import Routes
from ._settings import Address, Settings, find_addresses

# A hedged request is resent at this interval until a node responds, up to `HEDGES_MAX` copies.
HEDGE_DELAY = 0.15
HEDGES_MAX = 9
TRACE_TIMEOUT = 2
WARNING_INTERVAL = 10
# A body of at least this many bytes may be too large to upload within one attempt.
LARGE_BODY_BYTES = 16 * 1024


def _is_large(request: Request) -> bool:
    return len(request.body or b"") >= LARGE_BODY_BYTES


def _explain_slow_attempt(error: StoreError, request: Request) -> None:
    is_timeout = error.code == "unreachable" or error.status == 408
    if is_timeout and _is_large(request):
        # Every retry starts the upload again, so a longer `timeout` alone would not help.
        advice = "If the upload is too slow for one attempt, raise attempt_timeout and timeout"
        error.args = (f"{error}. {advice}",)
    elif error.code == "unreachable":
        error.args = (f"{error}. If the nodes are slow or far away, raise the client's timeouts",)


class Transport:
    def __init__(self, settings: Settings, io: Io, *, follows_tests: bool = False) -> None:
        self.settings = settings
        self.io = io
        self._own_routes = Routes(settings.addresses)
        self._follows_tests = follows_tests
        self._earlier_redirects = _redirects.active
        self._redirected: tuple[_redirects.Redirect, Routes] | None = None
        self.final_errors: tuple[type[StoreError], ...] = ()
        """Transient errors that are not retried because the caller has a fallback."""
        self._closing = Signal()
        self._has_warned = False
        self._logged_at = self._succeeded_at = -math.inf
        self._hold_logged_at = -math.inf

    def __str__(self) -> str:
        return ", ".join(address.url for address in self.routes.addresses)

    @property
    def routes(self) -> Routes:
        """The cluster to use: the client's own, unless a test cluster was started after it."""
        active = _redirects.active
        if not (active and self._follows_tests) or active[-1] in self._earlier_redirects:
            return self._own_routes

        if not self._redirected or self._redirected[0] is not active[-1]:
            addresses = find_addresses(None, None, None, active[-1].variables)
            self._redirected = active[-1], Routes(addresses)
            log.warning("switching to the test cluster at %s", addresses[0].url)
        return self._redirected[1]

    def current_test(self) -> _redirects.Redirect | None:
        """Returns the test cluster that this client follows. A task that starts now stops with it.

        A client with explicit addresses follows none, and keeps trying those addresses.
        """
        return _redirects.find(self.routes.addresses[0].url) if self._follows_tests else None

    @property
    def closing(self) -> Signal:
        """The signal that the next `close()` in this process will set."""
        if self._closing.is_set:
            self._closing = Signal()
        return self._closing

    async def request(
        self,
        request: Request,
        decode: Callable[[Response], T],
        *,
        stop: Signal | None = None,
        timeout: float | None = None,
        node: int | None = None,
        on_slow: Callable[[StoreError], None] | None = None,
    ) -> T:
        """Retries until `decode` accepts a response, an error is permanent, or time runs out.

        The first attempt goes to `node`. After an attempt that was slow to fail, `on_slow` is
        called with its error, and may modify the request.
        """
        settings = self.settings
        routes = self.routes
        # Locks and watches pass their own signal, and never queue behind other requests.
        is_call = stop is None
        stop = stop or (self.closing if settings.cancel_on_close else Signal())
        timeout = settings.timeout if timeout is None else timeout
        keys = request.keys  # `on_slow` may drop some.

        release_permit = None
        has_succeeded = False
        was_slow = False
        ticket = routes.held_writes.enter(keys, request.blind_method) if is_call and keys else None
        try:
            if ticket:
                self._log_hold()
                await routes.held_writes.wait(ticket, self.io, stop, timeout)

            called_at = monotonic()
            release_permit = await self.io.acquire_permit() if is_call else None
            # Waiting for a permit does not use up the timeout while other calls are succeeding.
            deadline = max(called_at, self._succeeded_at) + timeout
            route = self._route(request)
            first = routes.choose(route) if node is None else node % len(routes.addresses)
            fail_fast = settings.fail_fast and not request.is_renewal
            attempts = Attempts(settings, routes, first, deadline, fail_fast=fail_fast)

            while not stop.is_set:
                started_at = monotonic()
                limit = attempts.limit()
                try:
                    response = await self._attempt(request, attempts, limit)
                    result = decode(response)
                    self._succeeded_at = monotonic()
                except StoreError as error:
                    elapsed = monotonic() - started_at
                    was_slow = elapsed > limit / 2
                    if request.is_write and error.may_be_applied:
                        request.may_be_applied = True
                        request.first_attempt_at = request.first_attempt_at or started_at
                    is_final = isinstance(error, self.final_errors) or error.code == "closed"
                    if is_final or routes is not self.routes:
                        raise
                    delay = attempts.on_failure(error, elapsed)
                    if request.stops_if_uncertain and error.may_be_applied:
                        raise
                    self._log_retry(error)
                    if on_slow and was_slow:
                        on_slow(error)
                else:
                    routes.identity.on_success(attempts.node, response)
                    if route:
                        routes.learn(route, attempts.node, response)
                    if "Idempotency-Key" in request.headers:
                        request.abandoned_until = None  # A late attempt only repeats this result.
                    has_succeeded = True
                    return result

                if release_permit:  # Calls that keep failing must not block the others.
                    release_permit()
                    release_permit = None
                if delay:
                    await self.io.wait(stop, timeout=delay)
            raise closed_error()
        except StoreError as error:
            set_outcome(error, may_be_applied=request.may_be_applied)
            if was_slow:
                _explain_slow_attempt(error, request)
            raise
        finally:
            if release_permit:
                release_permit()
            if is_call and request.abandoned_until:
                is_delete = request.method == "DELETE"
                routes.held_writes.hold(keys, request.abandoned_until, is_delete=is_delete)
                request.abandoned_until = None
            if ticket:
                routes.held_writes.leave(ticket, has_succeeded)

    async def _attempt(self, request: Request, attempts: Attempts, limit: float) -> Response:
        routes = attempts.routes
        address = routes.addresses[attempts.node]
        wait = request.wait()
        limit += wait  # A node that lets a request wait is not slow.

        is_confined = request.is_write and self._follows_tests
        test_clusters = _redirects.writable_clusters() if is_confined else None
        if test_clusters is not None:
            if not test_clusters:
                raise _redirects.refused_write(address.url)
            request.headers = request.headers | {CLUSTER_HEADER: ",".join(test_clusters)}

        if request.is_write:
            request.headers = request.headers | routes.clock.deadline_headers(
                limit, attempts.is_clock_corrected
            )
            request.headers |= routes.clock.retry_headers(request.first_attempt_at)

        deadline = monotonic() + limit
        may_arrive_late = True  # Stays true if the call is canceled.
        try:
            response = await self._send(address, with_wait(request, wait), limit)
            # A proxy that reports an error may still deliver the request.
            may_arrive_late = response.status >= 500 and "code" not in response.json()
        except StoreError as error:
            if may_arrive_late := error.may_be_applied:
                # The idle connections may be broken too, and each one would waste an attempt.
                self.io.drop_idle_connections()
            raise
        finally:
            if may_arrive_late and request.is_write:
                request.abandoned_until = deadline

        if response.status == 421 and (other_id := response.headers.get(CLUSTER_HEADER)):
            if test_clusters is not None:
                raise _redirects.refused_write(address.url)
            raise routes.identity.on_refusal(attempts.node, other_id)

        if request.is_write:
            routes.clock.learn(response)
        request.answered_by = attempts.node
        request.ticket = response.headers.get("A3-Ticket", request.ticket)
        routes.has_connected = True
        return response

    async def _send(self, address: Address, request: Request, timeout: float) -> Response:
        response = await self.io.send(address, request, timeout)
        response.reject_other_server(request.target)
        return response

    async def send_hedged(
        self,
        request: Request,
        stop: Signal,
        timeout: float,
        delay: float = HEDGE_DELAY,
        first: int | None = None,
    ) -> Response:
        """Sends a write to more and more nodes until one responds, beginning with `first`.

        The write must have an idempotency key. Setting `stop` interrupts the call immediately.
        """
        done = Signal(stop)
        deadline = monotonic() + timeout
        routes = self.routes
        count = len(routes.addresses)
        if first is None:
            first = routes.choose(self._route(request))
        # A node may forward the write to the unresponsive one, but avoids it afterward. That makes
        # it worth trying the same node twice.
        others = itertools.cycle([node for node in range(count) if node != first] or [first])
        jobs: list[Job[Response]] = []
        request.answered_by = None

        try:
            # A copy must not follow the client to another test's cluster.
            while not stop.is_set and routes is self.routes:
                running = [job for job in jobs if not job.is_set]
                for job in jobs:
                    # One copy may get no turn because another one has taken the lock.
                    if job.is_set and not job.error and not job.value.is_no_turn:
                        return job.value
                if jobs and not running:
                    return jobs[0].result()

                if not jobs or (len(jobs) < HEDGES_MAX and request.answered_by is None):
                    node = next(others) if jobs else first
                    remaining = deadline - monotonic()
                    hedge = self.request(
                        request,
                        Response.require_key_result,
                        stop=done,
                        timeout=remaining,
                        node=node,
                    )
                    jobs.append(self.io.spawn(hedge, done))
                    running.append(jobs[-1])
                await self.io.wait(stop, *running, timeout=delay)
            raise closed_error()
        finally:
            done.set()

    async def request_key(
        self,
        request: Request,
        on_trace: Callback = None,
        stop: Signal | None = None,
        timeout: float | None = None,
    ) -> Response:
        """Sends a request for one key.

        `on_trace` is called even if a node rejects the request.
        """
        decode = Response.require_key_result
        if on_trace is None:
            return await self.request(request, decode, stop=stop, timeout=timeout)

        check_callback("on_trace", on_trace)
        request.target = target(request.target, trace="true")
        request.headers["X-Request-Id"] = new_id()

        try:
            response = await self.request(request, decode, stop=stop, timeout=timeout)
        except StoreError:
            await self._report_trace(request, on_trace)
            raise
        await self._report_trace(request, on_trace)
        return response

    def first_try_timeout(self, request: Request) -> float:
        """Returns the timeout of a write whose caller has a fallback."""
        # The fallback would start the upload again, so a large one gets all the time it may take.
        if _is_large(request):
            return self.settings.attempt_timeout
        return self.settings.first_try_timeout

    def warn_if_two_copies(self, receipt: Json) -> None:
        if not self._has_warned and len(receipt.get("replicas", ())) == 2:
            self._has_warned = True
            log.warning(
                "a3.store keeps two copies of each key, so counters, merges and locks will not "
                "survive a dead node. Start with `a3 dev --rf 3`, or run `a3 replication-factor 3` "
                "while all nodes are up"
            )

    def _route(self, request: Request) -> str:
        # A route may lead to an unresponsive node, so there must be time left to retry. At level
        # `one`, a client must stick to one node in order to read its own writes.
        path, _, query = request.target.partition("?")
        may_route = (
            self.settings.timeout > 2 * self.settings.attempt_timeout
            and "consistency=one" not in query
        )
        return request.method + path if may_route and path.startswith("/kv/") else ""

    def _log_hold(self) -> None:
        if monotonic() >= self._hold_logged_at + WARNING_INTERVAL:
            self._hold_logged_at = monotonic()
            log.warning(
                "a write to a3.store is waiting, because an earlier write of its key may still be "
                "in transit"
            )

    def _log_retry(self, error: StoreError) -> None:
        is_routine = error.status == 409 or error.code == "mistimed"
        if not is_routine and monotonic() >= self._logged_at + WARNING_INTERVAL:
            self._logged_at = monotonic()
            level = logging.INFO if self.settings.fail_fast else logging.WARNING
            log.log(
                level,
                "a request to a3.store failed; retrying for up to %g s: %s",
                self.settings.timeout,
                error,
            )

    async def _report_trace(self, request: Request, on_trace: Callable[[Json], object]) -> None:
        if request.answered_by is None:
            return

        address = self.routes.addresses[request.answered_by]
        deadline = monotonic() + TRACE_TIMEOUT
        trace_request = Request("GET", "/traces/" + request.headers["X-Request-Id"])

        while True:
            try:
                response = await self._send(address, trace_request, TRACE_TIMEOUT)
                trace = response.json_with("complete")
            except StoreError as error:  # The result of the call is more important than its trace.
                log.warning("could not fetch the trace from %s: %s", address.url, error)
                return

            if trace["complete"] or monotonic() >= deadline:
                on_trace(trace)
                return
            await self.io.wait(timeout=0.02)
