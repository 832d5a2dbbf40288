"""Holds back the writes of a key while an abandoned attempt could still undo them.

Held writes are sent one at a time, in call order. If they all woke at once, an older value could
overwrite a newer one. For the same reason, a new write queues behind those that are still held.

One write per round trip is too slow for a busy key. In a long queue of blind writes (unconditional
puts and deletes), only the newest determines the final state, so it waits for all the others while
they run concurrently.

An abandoned delete cannot undo another delete, so it does not hold back a blind one.
"""

import os
import threading
from collections.abc import Sequence

from ._clock import monotonic
from ._deadlines import DEADLINE_MARGIN
from ._errors import StoreError, closed_error
from ._io import Io, Signal
from ._settings import Address

# A blind write beyond this position supersedes the blind writes ahead of it.
ORDERED_BLIND_WRITES_MAX = 16
# The queue of a busy key would never drain. So writes beyond this position wait for the queue
# without joining it, and then run concurrently again.
POSITION_MAX = 256

_by_address: dict[str, "HeldWrites"] = {}
_mutexes: dict[int, threading.RLock] = {}


def _mutex() -> threading.RLock:
    """Returns the lock that guards all held writes.

    It is reentrant because of signal handlers, and per process because a fork may copy it locked.
    """
    return _mutexes.setdefault(os.getpid(), threading.RLock())


def _with_hold(
    held_until: dict[str, float], keys: Sequence[str], deadline: float
) -> dict[str, float]:
    """Returns a copy that also holds these keys, and lacks the holds that have ended."""
    now = monotonic()
    held = {key: release_at for key, release_at in held_until.items() if release_at > now}
    for key in keys:
        held[key] = max(deadline + DEADLINE_MARGIN, held.get(key, 0))
    return held


class Ticket:
    """A write's position in the queue of each key that it writes."""

    def __init__(self, keys: Sequence[str], ahead: set["Ticket"], blind_method: str | None) -> None:
        self.keys = keys
        self.blind_method = blind_method
        """The HTTP method, if this is a blind write."""
        self.position: int = 1 + max((ticket.position for ticket in ahead), default=0)
        self.ahead: list[Ticket] = sorted(ahead, key=lambda ticket: ticket.position)
        """The writes that must finish first."""
        self.done = Signal()
        self.superseded = Signal()
        """Set if a later write will replace this one, which then need not wait for its turn."""

    def signals_to_pass(self, earlier: "Ticket") -> list[Signal]:
        """Returns the signals that each end the wait for an earlier write."""
        # If a delete overtook a put, the deleted key would come back.
        if self.blind_method == "DELETE" and earlier.blind_method == "PUT":
            return [earlier.done]
        return [earlier.done, self.superseded]


class HeldWrites:
    """The held writes of one cluster."""

    def __init__(self) -> None:
        self._held_until: dict[str, float] = {}
        """For each key, the latest time at which an abandoned write may still be applied."""
        self._deletes_held_until: dict[str, float] = {}
        """The same, without the abandoned writes that are deletes."""
        self._queues: dict[str, frozenset[Ticket]] = {}
        self._progress_at = 0.0

    @staticmethod
    def of(addresses: list[Address]) -> "HeldWrites":
        """Clients that have an address in common share one instance."""
        urls = [address.url for address in addresses]
        with _mutex():
            shared = next((_by_address[url] for url in urls if url in _by_address), HeldWrites())
            for url in urls:
                _by_address.setdefault(url, shared)
        return shared

    def hold(self, keys: Sequence[str], deadline: float, *, is_delete: bool) -> None:
        """Holds the keys until the deadline of an abandoned attempt has passed."""
        with _mutex():
            self._held_until = _with_hold(self._held_until, keys, deadline)
            if not is_delete:
                self._deletes_held_until = _with_hold(self._deletes_held_until, keys, deadline)

    def held_keys(self, prefix: str) -> list[str]:
        return [key for key in self._held_until if key.startswith(prefix)]

    def enter(self, keys: Sequence[str], blind_method: str | None) -> Ticket | None:
        """Returns a ticket if the write has to wait. The caller must pass it to `leave`."""
        if not (self._held_until or self._queues):
            return None

        with _mutex():
            queued = {ticket for key in keys for ticket in self._queues.get(key, ())}
            # After a fork, the tickets of the parent count as done.
            ahead = {ticket for ticket in queued if not ticket.done.is_set}
            held_until = self._deletes_held_until if blind_method == "DELETE" else self._held_until
            if not ahead and all(held_until.get(key, 0) <= monotonic() for key in keys):
                return None

            ticket = Ticket(keys, ahead, blind_method)
            are_all_blind = blind_method and all(earlier.blind_method for earlier in ahead)
            if are_all_blind and ticket.position > ORDERED_BLIND_WRITES_MAX:
                for earlier in ahead:
                    earlier.superseded.set()

            if ticket.position <= POSITION_MAX:
                for key in keys:
                    self._queues[key] = self._queues.get(key, frozenset()) | {ticket}
            return ticket

    async def wait(self, ticket: Ticket, io: Io, stop: Signal, timeout: float) -> None:
        """Waits until the write may be sent.

        Raises if the writes ahead make no progress for `timeout` seconds.
        """
        first_release = self._release_time(ticket.keys)
        while ticket.ahead:
            signals = ticket.signals_to_pass(ticket.ahead.pop())
            while not any(signal.is_set for signal in signals):
                remaining = max(first_release, self._progress_at) + timeout - monotonic()
                if remaining <= 0:
                    raise StoreError(
                        "timed out: an earlier write of this key may still be in transit, "
                        "so this one was not sent"
                    )
                await io.wait(stop, *signals, timeout=remaining)
                if stop.is_set:
                    raise closed_error()

        # The writes ahead may have abandoned attempts of their own.
        await self.wait_for_release(ticket.keys, io, stop)

    async def wait_for_release(self, keys: Sequence[str], io: Io, *stop: Signal) -> None:
        """Waits until the writes of these keys that are abandoned now can no longer be applied."""
        if (delay := self._release_time(keys) - monotonic()) > 0:
            await io.wait(*stop, timeout=delay)

    def leave(self, ticket: Ticket, has_succeeded: bool) -> None:
        with _mutex():
            if has_succeeded:
                self._progress_at = max(self._progress_at, self._release_time(ticket.keys))
            ticket.done.set()

            for key in ticket.keys:
                if others := self._queues.get(key, frozenset()) - {ticket}:
                    self._queues[key] = others
                else:
                    self._queues.pop(key, None)

    def _release_time(self, keys: Sequence[str]) -> float:
        """Returns the earliest time, from now on, at which no abandoned write can be applied."""
        return max([monotonic(), *(self._held_until.get(key, 0) for key in keys)])
