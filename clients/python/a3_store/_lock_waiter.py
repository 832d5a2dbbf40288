"""Decides when a client that waits for a lock tries again.

A long poll reports a release at once, but to every waiter, and all except one then lose the race.
So a waiter pauses after a lost race, and polls less often the more holders it has seen. Among many
waiters, some pause is always about to end, and polls would only slow the nodes down.

Each pause ends with an attempt, even if the lock was not seen to be free. Otherwise, a waiter could
never win against a holder that takes the lock again right after releasing it.
"""

import random
from typing import NamedTuple

from . import _requests as requests
from ._clock import monotonic
from ._io import Signal
from ._retries import backoff
from ._transport import Transport

# All durations are in seconds. A poll is short, because the lock's expiry may not end it.
POLL_DURATION = 0.5
# The shortest long poll that a node accepts.
POLL_DURATION_MIN = 0.05
# The limit of a pause doubles with each change of the lock.
FIRST_PAUSE_MAX = 0.05
PAUSE_MAX = 0.5
# Up to this many changes of the lock, a waiter always polls.
POLLED_CHANGES = 3


class Refusal(NamedTuple):
    """The version of a lock that another client holds, and the node that has reported it."""

    version: str
    node: int


class LockWaiter:
    def __init__(self, transport: Transport, key: str, deadline: float, stop: Signal) -> None:
        self._transport = transport
        self._key = key
        self._deadline = deadline
        self._stop = stop

        self.attempts = 0
        self._version = ""
        self._changes = 0
        """How often the lock has changed since it last stayed the same for a whole poll."""
        self._was_free = False

    async def wait(self, refusal: Refusal | None) -> None:
        """Returns when the next attempt is due. `refusal` is None if the last one failed."""
        delay = backoff(self.attempts)
        self.attempts += 1
        has_lost_race = self._was_free
        self._was_free = False
        if not refusal:
            return await self._sleep(delay)

        if self._version and refusal.version != self._version:
            self._changes += 1
        self._version = refusal.version
        if has_lost_race or random.random() * self._changes**2 > POLLED_CHANGES**2:
            return await self._pause()

        status = await self._poll(refusal)
        if status == 304:
            self._changes = 0

        if status == 404:
            self._was_free = True
        elif status in (200, 304):
            await self._pause()
        else:
            await self._sleep(delay)

    async def _poll(self, refusal: Refusal) -> int | None:
        seconds = max(min(POLL_DURATION, self._deadline - monotonic()), POLL_DURATION_MIN)
        request = requests.long_poll(self._key, refusal.version, seconds)
        return await self._transport.long_poll(request, refusal.node, 2 * seconds, self._stop)

    async def _pause(self) -> None:
        limit = min(FIRST_PAUSE_MAX * 2 ** min(self._changes, 10), PAUSE_MAX)
        await self._sleep(random.uniform(0, limit))

    async def _sleep(self, seconds: float) -> None:
        timeout = min(seconds, self._deadline - monotonic())
        await self._transport.io.wait(self._stop, timeout=timeout)
