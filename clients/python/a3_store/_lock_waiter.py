"""Decides when a client that waits for a lock tries again.

A long poll reports a release at once, but to every waiter, and all except one then lose the race.
The more of them take part, the slower their attempts become. So after a slow attempt, a waiter
stops polling for a while, and backs off between attempts instead.

A waiter that does not poll can win only while the lock is free. So those that do poll hesitate
after a release, for a small share of the time that the lock was held. They do so only after half of
the releases, because a holder that takes the lock again right away would otherwise always win.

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
SHORT_PAUSE_MAX = 0.05
HESITATION_SHARE_MAX = 0.1
# This is the longest backoff, so any waiter then has a fair chance.
HESITATION_MAX = 0.3
# Up to this duration, a race leaves the lock idle for less time than backing off would.
# With the JavaScript package's 50 ms, too many of 100 waiters would keep polling.
FAST_ATTEMPT_MAX = 0.025
# The cooldown after a slower attempt is random, and up to this many times as long as the excess.
COOLDOWN_FACTOR = 400
COOLDOWN_MAX = 20
# A node limits its long polls, and applications need them more than a waiter does.
OVERLOAD_COOLDOWN = 5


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
        self._cooldown_ends_at = 0.0
        self._version = ""
        self._version_seen_at = 0.0
        """When an attempt first reported the lock's current version."""

    async def wait(self, refusal: Refusal | None, attempt_duration: float) -> None:
        """Returns when the next attempt is due. `refusal` is None if the last one failed."""
        delay = backoff(self.attempts)
        self.attempts += 1
        self._cool_down(_cooldown_after(attempt_duration))

        if refusal and refusal.version != self._version:
            self._version = refusal.version
            self._version_seen_at = monotonic()

        status = None
        if refusal and monotonic() >= self._cooldown_ends_at:
            status = await self._poll(refusal)
        if status == 503:
            self._cool_down(OVERLOAD_COOLDOWN)

        if status == 404:
            delay = self._hesitation() if _calls_for_hesitation(self._version) else 0
        elif status in (200, 304):
            delay = random.uniform(0, SHORT_PAUSE_MAX)
        await self._sleep(delay)

    def _hesitation(self) -> float:
        held_for = monotonic() - self._version_seen_at
        return random.uniform(0, min(HESITATION_SHARE_MAX * held_for, HESITATION_MAX))

    async def _poll(self, refusal: Refusal) -> int | None:
        seconds = max(min(POLL_DURATION, self._deadline - monotonic()), POLL_DURATION_MIN)
        request = requests.long_poll(self._key, refusal.version, seconds)
        return await self._transport.long_poll(request, refusal.node, 2 * seconds, self._stop)

    def _cool_down(self, seconds: float) -> None:
        self._cooldown_ends_at = max(self._cooldown_ends_at, monotonic() + seconds)

    async def _sleep(self, seconds: float) -> None:
        timeout = min(seconds, self._deadline - monotonic())
        await self._transport.io.wait(self._stop, timeout=timeout)


def _calls_for_hesitation(released_version: str) -> bool:
    """A coin toss that all waiters share, in both packages.

    They must agree, because one that did not hesitate would take the lock at once.
    """
    return sum(released_version.encode()) % 2 == 1


def _cooldown_after(attempt_duration: float) -> float:
    excess = max(attempt_duration - FAST_ATTEMPT_MAX, 0)
    return random.uniform(0, min(COOLDOWN_FACTOR * excess, COOLDOWN_MAX))
