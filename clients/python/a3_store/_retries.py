"""Decides which node gets the next attempt, and when a request gives up."""

import random
import sys
from collections.abc import Callable

from . import _redirects
from ._clock import monotonic
from ._errors import IncompleteResponse, StoreError, TooFewCopies, WrongAddress
from ._io import Coro, T
from ._routes import Routes
from ._settings import Settings

# An attempt may outlast the deadline by this many seconds, so that its response can arrive.
GRACE = 0.05
# A retry is worth making with this many seconds left, however slowly its node has answered before.
ANSWER_TIME_MAX = 0.25
# How often a write is sent as a new request, if its retries keep being overtaken.
FRESH_REQUESTS_MAX = 3


def _how_to_start() -> str:
    # Tests would overwrite whatever the developer keeps in a plain `a3 dev`.
    if "pytest" in sys.modules:
        return "Use the fixture a3_cluster, run `a3 dev --rf 3 -- pytest`"
    if _redirects.writable_clusters() is not None:
        return "Run the tests with `a3 dev -- COMMAND`"
    return "Start a cluster with `a3 dev`"


def backoff(attempt: int) -> float:
    """Returns an exponential delay with jitter, so that clients do not retry in lockstep."""
    return random.uniform(0.5, 1) * min(0.01 * 2.0 ** min(attempt, 10), 0.3)


async def repeat_if_overtaken(write: Callable[[], Coro[T]]) -> T:
    """Runs a plain write that must take effect, even if that undoes an update on top of it."""
    for _ in range(FRESH_REQUESTS_MAX - 1):
        try:
            return await write()
        except StoreError as error:
            if error.code != "overtaken":
                raise
    return await write()


def _helpfulness(error: StoreError) -> int:
    """Ranks errors so that the most helpful one is reported.

    For example, one node's error response says more than another node's refused connection.
    """
    if isinstance(error, TooFewCopies):
        return 3
    if isinstance(error, (WrongAddress, IncompleteResponse)) or error.code == "wrong-cluster":
        return 1
    return 2 if error.status else 0


def _is_late_answer(error: StoreError) -> bool:
    """Whether an attempt without a response timed out after its node had accepted it."""
    return error.may_be_applied and str(error).endswith("timed out")


class Attempts:
    """The attempts of one request."""

    def __init__(
        self, settings: Settings, routes: Routes, node: int, deadline: float, *, fail_fast: bool
    ) -> None:
        self.routes = routes
        self.node = node
        self.count = 0
        self.is_clock_corrected = False
        self._settings = settings
        self._deadline = deadline
        self._fail_fast = fail_fast
        self._is_routed = node != routes.default_node
        self._errors: dict[int, StoreError] = {}
        self._answer_times: dict[int, float] = {}
        """How long each node took to send its last error response."""

    def limit(self) -> float:
        """Returns the timeout for the next attempt, in seconds."""
        remaining = self._deadline - monotonic()
        needed = self._answer_times.get(self.node, 0) + GRACE
        return max(min(self._settings.attempt_timeout, max(remaining, needed)), GRACE)

    def on_failure(self, error: StoreError, elapsed: float) -> float:
        """Picks the next node and returns the retry delay, or raises if it is time to give up."""
        if error.code == "mistimed" and not self.is_clock_corrected:
            self.is_clock_corrected = True
            return 0

        routes = self.routes
        node = self.node
        errors = self._errors

        # A cached route may point to a bad address, which could explain any error that is not about
        # the data itself.
        may_be_misrouted = (
            not self.count and self._is_routed and error.status not in (409, 410, 413, 422)
        )
        if isinstance(error, WrongAddress):
            error.args = (f"check the address {routes.addresses[node].url}: {error}",)
        elif not (error.is_transient or may_be_misrouted):
            raise error

        routes.avoid(node, error)
        if error.is_transient or isinstance(error, WrongAddress):
            errors[node] = max(error, errors.get(node, error), key=_helpfulness)

        if error.status:
            self._answer_times[node] = min(elapsed, ANSWER_TIME_MAX)

        # A retry that is cut short would turn a definite refusal into an unknown outcome.
        next_node = routes.default_node if may_be_misrouted else routes.after(node)
        spare_time = self._deadline - monotonic() - self._answer_times.get(next_node, 0)
        best_error = max(errors.values(), key=_helpfulness, default=error)
        if spare_time <= 0 or self._should_give_up(best_error):
            raise self._with_advice(best_error)

        self.node = next_node
        self.count += 1
        return min(backoff(self.count - 1), spare_time) if next_node in errors else 0

    def _should_give_up(self, best_error: StoreError) -> bool:
        count = len(self.routes.addresses)
        errors = self._errors
        if isinstance(best_error, WrongAddress):
            return all(node in errors or self.routes.is_down(node) for node in range(count))
        if not self._fail_fast:
            return False

        refusals = sum(str(error).endswith("connection refused") for error in errors.values())
        if refusals == count:
            return not self.routes.has_connected

        # A replica that has been down for longer than we would wait is not just restarting. One
        # report is not enough, because its node may be the one that is cut off.
        reports = sum(error.down_for >= self._settings.timeout for error in errors.values())
        return 2 * reports > count - refusals

    def _with_advice(self, best_error: StoreError) -> StoreError:
        if self._errors and not _helpfulness(best_error):
            errors = self._errors.values()
            # A node that has accepted the request is running, however slowly.
            was_received = any(error.may_be_applied for error in errors)
            is_slow = any(map(_is_late_answer, errors))
            summary = "no node answered in time" if is_slow else "no node responds"
            message = f"{summary} ({'; '.join(map(str, errors))})"
            if not self.routes.has_connected and not was_received:
                message += f". {_how_to_start()}, or check the addresses (A3_HOST)"
            best_error.args = (message,)
        return best_error
