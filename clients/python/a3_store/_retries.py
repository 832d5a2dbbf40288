"""Decides which node gets the next attempt, and when a request gives up."""

import random
import sys

from ._clock import monotonic
from ._errors import StoreError, TooFewCopies, WrongAddress
from ._routes import Routes
from ._settings import Settings


def _how_to_start() -> str:
    # Tests would overwrite whatever the developer keeps in a plain `a3 dev`.
    if "pytest" in sys.modules:
        return "Use the fixture a3_cluster, run `a3 dev --rf 3 -- pytest`"
    return "Start a cluster with `a3 dev`"


def backoff(attempt: int) -> float:
    """The pause grows with each attempt, and is random, so that clients do not retry together."""
    return random.uniform(0.5, 1) * min(0.01 * 2.0 ** min(attempt, 10), 0.3)


def _weight(error: StoreError) -> int:
    """How much an error explains.

    A node's advice is worth more than the refused connection of its neighbor.
    """
    if isinstance(error, TooFewCopies):
        return 3
    if isinstance(error, WrongAddress):
        return 1
    return 2 if error.status else 0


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
        self._is_routed = node != routes.usual
        self._errors: dict[int, StoreError] = {}

    def limit(self) -> float:
        """Returns the seconds that the next attempt may take."""
        return max(min(self._settings.attempt_timeout, self._deadline - monotonic()), 0.05)

    def failed(self, error: StoreError) -> float:
        """Chooses the next node and returns the pause before it, or raises the request's error."""
        if error.code == "mistimed" and not self.is_clock_corrected:
            self.is_clock_corrected = True
            return 0
        routes, node, errors = self.routes, self.node, self._errors
        # Any error but those about the data may be the fault of the route's address.
        is_misled = not self.count and self._is_routed and error.status not in (409, 410, 413, 422)
        if isinstance(error, WrongAddress):
            error.args = (f"check the address {routes.addresses[node].url}: {error}",)
        elif not (error.is_transient or is_misled):
            raise error
        routes.avoid(node, error)
        if error.is_transient or isinstance(error, WrongAddress):
            errors[node] = max(error, errors.get(node, error), key=_weight)
        best = max(errors.values(), key=_weight, default=error)
        left = self._deadline - monotonic()
        if left <= 0 or self._is_hopeless(best):
            raise self._explained(best)
        self.node = routes.usual if is_misled else routes.after(node)
        self.count += 1
        return min(backoff(self.count - 1), left) if self.node in errors else 0

    def _is_hopeless(self, best: StoreError) -> bool:
        count, errors = len(self.routes.addresses), self._errors
        if isinstance(best, WrongAddress):
            return all(node in errors or self.routes.is_down(node) for node in range(count))
        if not self._fail_fast:
            return False
        refused = sum(str(error).endswith("connection refused") for error in errors.values())
        if refused == count:
            return not self.routes.has_connected
        # A replica that has been down for longer than we would wait is not just restarting. One
        # report is not enough, because its node may be the one that is cut off.
        reports = sum(
            isinstance(error, TooFewCopies) and error.down_for >= self._settings.timeout
            for error in errors.values()
        )
        return 2 * reports > count - refused

    def _explained(self, best: StoreError) -> StoreError:
        if self._errors and not _weight(best):
            message = f"no node responds ({'; '.join(map(str, self._errors.values()))})"
            if not self.routes.has_connected:
                message += f". {_how_to_start()}, or check the addresses (A3_HOST)"
            best.args = (message,)
        return best
