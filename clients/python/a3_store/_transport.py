"""Requests to a cluster, with retries."""

import itertools
import logging
import math
import random
import time
from collections.abc import Callable

from ._errors import StoreError, TooFewCopies, WrongAddress, closed, log
from ._io import Io, Job, Signal, T
from ._requests import Callback, Request, check_callback, new_id, target
from ._responses import Json, Response
from ._routes import Routes
from ._settings import Settings

# An urgent request without a response is sent again after this many seconds, and this often at
# most.
HEDGE_DELAY = 0.15
HEDGES_MAX = 9
TRACE_TIMEOUT = 2
LOG_PAUSE = 10


def backoff(attempt: int) -> float:
    """The pause grows with each attempt, and is random, so that clients do not retry together."""
    return random.uniform(0.5, 1) * min(0.01 * 2.0 ** min(attempt, 10), 0.3)


def _weight(error: StoreError) -> int:
    """How much an error explains.

    A node's advice is worth more than the refused connection of its neighbor.
    """
    return (
        1
        if isinstance(error, WrongAddress)
        else 3
        if isinstance(error, TooFewCopies)
        else 2
        if error.status
        else 0
    )


class Transport:
    def __init__(self, settings: Settings, io: Io) -> None:
        self.settings, self.io, self.routes = settings, io, Routes(len(settings.addresses))
        self.final_errors: tuple[type[StoreError], ...] = ()
        """The transient errors that are not retried, because the caller has another way."""
        self._closing, self._has_connected, self._has_warned = Signal(), False, False
        self._logged_at = self._succeeded_at = -math.inf
        if len(settings.addresses) > 1:
            for address in settings.addresses:
                address.headers["A3-Route"] = "true"

    @property
    def closing(self) -> Signal:
        """The signal that the next `close()` of this process sets."""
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
        on_slow: Callable[[], None] | None = None,
    ) -> T:
        """Retries until `decode` accepts a response, the error is permanent, or the time is over.

        `node` is the first to ask. `on_slow` may change the request after an attempt that took long
        to fail.
        """
        settings, routes = self.settings, self.routes
        called_at, is_call = time.monotonic(), stop is None
        stop = stop or (self.closing if settings.is_like_curl else Signal())
        # Locks and watches need no turn. The wait for one counts only since the last success.
        end_turn = await self.io.take_turn() if is_call else None
        deadline = max(called_at, self._succeeded_at) + (
            settings.timeout if timeout is None else timeout
        )
        route, usual = self._route(request), routes.usual
        if node is None:
            node = routes.choose(route)
        errors: dict[int, StoreError] = {}
        attempt = 0
        while True:
            begin = time.monotonic()
            limit = max(min(settings.attempt_timeout, deadline - begin), 0.05)
            try:
                if stop.is_set:
                    break
                response = await self.io.send(settings.addresses[node], request, limit)
                request.answered_by, self._has_connected = node, True
                result, self._succeeded_at = decode(response), time.monotonic()
                if route:
                    routes.learn(route, node, response)
                return result
            except StoreError as error:
                request.may_be_applied |= request.is_write and error.may_be_applied
                error.may_be_applied = request.may_be_applied
                # Any error but those about the data may be the fault of the route's address.
                is_misled = (
                    not attempt and node != usual and error.status not in (409, 410, 413, 422)
                )
                if isinstance(error, WrongAddress):
                    error.args = (f"check the address {settings.addresses[node].url}: {error}",)
                elif isinstance(error, self.final_errors) or not (error.is_transient or is_misled):
                    raise
                routes.avoid(node, error)
                if error.is_transient or isinstance(error, WrongAddress):
                    errors[node] = max(error, errors.get(node, error), key=_weight)
                best = max(errors.values(), key=_weight, default=error)
            finally:
                if end_turn and not attempt:
                    end_turn()
            if time.monotonic() >= deadline or self._is_hopeless(best, errors):
                raise self._explained(best, errors, request)
            self._log_retry(best)
            if on_slow and time.monotonic() - begin > limit / 2:
                on_slow()
            node = routes.usual if is_misled else routes.after(node)
            if node in errors:
                await self.io.wait(stop, timeout=min(backoff(attempt), deadline - time.monotonic()))
            attempt += 1
        raise self._explained(closed(), {}, request)

    async def urgent(self, request: Request, stop: Signal, timeout: float) -> Response:
        """Sends a write with an Idempotency-Key to further nodes while the first is silent.

        Returns at once if `stop` is set.
        """
        done, deadline, count = (
            Signal(stop),
            time.monotonic() + timeout,
            len(self.settings.addresses),
        )
        first = self.routes.choose(self._route(request))
        # A node may forward the write to the silent one. It then avoids that node, so a second
        # request there succeeds.
        others = itertools.cycle([node for node in range(count) if node != first] or [first])
        jobs: list[Job[Response]] = []
        request.answered_by = None
        try:
            while not stop.is_set:
                running = [job for job in jobs if not job.is_set]
                for job in jobs:
                    if job.is_set and not job.error:
                        return job.value
                if jobs and not running:
                    return jobs[0].result()
                if not jobs or (len(jobs) < HEDGES_MAX and request.answered_by is None):
                    node, left = next(others) if jobs else first, deadline - time.monotonic()
                    jobs.append(
                        self.io.spawn(
                            self.request(
                                request, Response.of_key, stop=done, timeout=left, node=node
                            ),
                            done,
                        )
                    )
                    running.append(jobs[-1])
                await self.io.wait(stop, *running, timeout=HEDGE_DELAY)
            raise closed()
        finally:
            done.set()

    async def of_key(
        self, request: Request, on_trace: Callback = None, stop: Signal | None = None
    ) -> Response:
        """Sends a request for one key.

        `on_trace` also gets the trace of a request that a node has rejected.
        """
        if on_trace is None:
            return await self.request(request, Response.of_key, stop=stop)
        check_callback("on_trace", on_trace)
        request.target, request.headers["X-Request-Id"] = (
            target(request.target, trace="true"),
            new_id(),
        )
        try:
            response = await self.request(request, Response.of_key, stop=stop)
        except StoreError:
            await self._report_trace(request, on_trace)
            raise
        await self._report_trace(request, on_trace)
        return response

    def warn_of_two_copies(self, receipt: Json) -> None:
        if not self._has_warned and len(receipt.get("replicas", ())) == 2:
            self._has_warned = True
            log.warning(
                "a3.store keeps two copies of each key, so counters, merges and locks will not survive a dead node. "
                "Run `a3 replication-factor 3`, or start with `a3 dev --rf 3`"
            )

    def _route(self, request: Request) -> str:
        # A route may lead to a silent node. At the level `one`, a client reads its own writes only
        # at one node.
        path, _, query = request.target.partition("?")
        may_route = (
            self.settings.timeout > 2 * self.settings.attempt_timeout
            and "consistency=one" not in query
        )
        return request.method + path if may_route and path.startswith("/kv/") else ""

    def _is_hopeless(self, best: StoreError, errors: dict[int, StoreError]) -> bool:
        count = len(self.settings.addresses)
        if isinstance(best, WrongAddress):
            return all(node in errors or self.routes.is_down(node) for node in range(count))
        refused = sum(str(error).endswith("connection refused") for error in errors.values())
        return self.settings.is_like_curl and not self._has_connected and refused == count

    def _explained(
        self, best: StoreError, errors: dict[int, StoreError], request: Request
    ) -> StoreError:
        if errors and not _weight(best):
            advice = (
                ""
                if self._has_connected
                else ". Start a cluster with `a3 dev`, or check the addresses (A3_HOST)"
            )
            best.args = (f"no node responds ({'; '.join(map(str, errors.values()))}){advice}",)
        best.may_be_applied = request.may_be_applied
        return best

    def _log_retry(self, error: StoreError) -> None:
        if error.status != 409 and time.monotonic() >= self._logged_at + LOG_PAUSE:
            self._logged_at = time.monotonic()
            level = logging.INFO if self.settings.is_like_curl else logging.WARNING
            log.log(
                level,
                "a request to a3.store failed, and is retried for up to %g s: %s",
                self.settings.timeout,
                error,
            )

    async def _report_trace(self, request: Request, on_trace: Callable[[Json], object]) -> None:
        if request.answered_by is None:
            return
        address, deadline = (
            self.settings.addresses[request.answered_by],
            time.monotonic() + TRACE_TIMEOUT,
        )
        question = Request("GET", "/traces/" + request.headers["X-Request-Id"])
        while True:
            try:
                trace = (await self.io.send(address, question, TRACE_TIMEOUT)).json_with("complete")
            except StoreError as error:  # The result of the call is more important than its trace.
                log.warning("%s has not returned the trace: %s", address.url, error)
                return
            if trace["complete"] or time.monotonic() >= deadline:
                on_trace(trace)
                return
            await self.io.wait(timeout=0.02)
