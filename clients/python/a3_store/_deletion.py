"""Deletes a value so that at most one of the callers that race for it is told that it has won.

A conditional delete decides that, but needs a majority of the home replicas. Without one, the
callers race for a claim on the value's version, which needs only quorums. JavaScript's
`deletion.js` does the same.
"""

import hashlib
from collections.abc import Callable
from typing import NamedTuple

from . import _requests as requests
from ._clock import monotonic
from ._errors import StoreError, closed_error
from ._fallback import with_fallback
from ._io import T, run_sync
from ._requests import Request
from ._store import Store

# The claims' keys follow the adapter's prefix, so that an access token for it covers them.
CLAIM_PREFIX = "~a3-claim/"
# A claim must outlast every call that has read its version. In seconds.
CLAIM_TTL = 3600
# How many versions a call tries to delete, if other clients keep replacing the value.
ROUNDS_MAX = 5
# These stand in for a version. As ETags, they never match.
ABSENT = "absent"
UNKNOWN = "unknown"


def _or_else(call: Callable[[], T], fallback: T) -> T:
    """Returns `fallback` if the call fails with a transient error."""
    try:
        return call()
    except StoreError as error:
        if not error.is_transient:
            raise
        return fallback


def _version_of(store: Store, key: str) -> str:
    path = requests.target(requests.key_path(key), consistency="quorum")

    def read() -> str:
        request = Request("GET", path, None, {"If-None-Match": "*"})
        response = run_sync(store._transport.request_key(request))
        return ABSENT if response.status == 404 else response.version

    return _or_else(read, UNKNOWN)


def _base_of(version: str) -> str:
    """Returns the part of a version that only plain writes change."""
    return version.rsplit("-", 1)[0]


class Claim:
    """Lamport's splitter on two keys: a lone caller gets it, and of several, at most one does."""

    def __init__(self, store: Store, name: str) -> None:
        self._store = store
        self._last_caller_key = f"{name}/last"
        self._door_key = f"{name}/door"

    def is_contested(self) -> bool:
        """Whether some caller may get the claim, or already has."""
        return _version_of(self._store, self._door_key) != ABSENT

    def take(self) -> bool:
        return _or_else(self._split, False)

    def _split(self) -> bool:
        # The version identifies the caller. An ID would not do, because a late copy of the write
        # could restore it after a rival has won.
        own_version = self._write(self._last_caller_key)
        if self.is_contested():
            return False

        self._write(self._door_key)
        return _version_of(self._store, self._last_caller_key) == own_version

    def _write(self, key: str) -> str:
        # A retry would adopt the version of a rival's write if their values were equal.
        return self._store.put(key, requests.new_id(), ttl=CLAIM_TTL, consistency="quorum")


class Round(NamedTuple):
    has_won: bool
    next_version: str = ABSENT
    """The version that is left to delete."""


class Deletion:
    """One call's deletion of a key. It never deletes a second value after it may have deleted one.

    `attempts` is how many attempts a conditional delete gets before the call falls back.
    """

    def __init__(self, store: Store, prefix: str, key: str, *, attempts: int) -> None:
        self._store = store
        self._transport = store._transport
        self._routes = self._transport.routes
        self._prefix = prefix
        self._key = key
        self._attempts = attempts

    def run(self) -> bool:
        """Returns True only if this call is the one that has redeemed the value."""
        # An absent key gets a round too, which queues behind any write that its client gave up on.
        version = _version_of(self._store, self._key)
        for _ in range(ROUNDS_MAX):
            if version == UNKNOWN:
                break
            has_won, version = self._delete_version(version)
            if version == ABSENT:
                return has_won

        self._delete_unconditionally(version)
        return False

    def _delete_version(self, version: str) -> Round:
        digest = hashlib.sha256(version.encode() + b" " + requests.key_bytes(self._key))
        claim = Claim(self._store, self._prefix + CLAIM_PREFIX + digest.hexdigest()[:32])
        request = requests.write("DELETE", self._key, {"if_match": version})

        async def delete_conditionally(_: object) -> Round:
            # A claimant closes the door before it looks for the value, and this call does the
            # reverse. So at least one of the two notices the other.
            is_deleted, next_version = await self._send(request, self._attempts)
            return Round(is_deleted and not claim.is_contested(), next_version)

        return with_fallback(
            self._transport,
            delete_conditionally,
            lambda _: self._delete_at_quorum(version, claim, request),
        )

    def _delete_at_quorum(self, version: str, claim: Claim, conditional: Request) -> Round:
        has_claim = version != ABSENT and claim.take()
        current = _version_of(self._store, self._key)

        # A loser deletes too, because the race may have no winner.
        if current in (version, UNKNOWN):
            self._delete_unconditionally(version)
            return Round(has_claim and current == version)

        if not conditional.may_be_applied or (not has_claim and current == ABSENT):
            return Round(False, current)

        # The conditional delete may be what has removed the version, so a newer value must stay
        # unless the replicas now say otherwise.
        is_deleted, next_version = _or_else(
            lambda: run_sync(self._send(conditional, attempts=1)), (False, ABSENT)
        )
        return Round(has_claim and is_deleted, next_version)

    async def _send(self, conditional: Request, attempts: int) -> tuple[bool, str]:
        """Returns whether the version is deleted, and which one the key has instead."""
        self._check_cluster()
        transport = self._transport
        attempt_timeout = transport.first_try_timeout(conditional)
        timeout = min(attempts * attempt_timeout, transport.settings.timeout)

        response = await transport.request_key(conditional, timeout=timeout)
        if response.status == 412:
            return False, response.version or ABSENT
        return response.status < 300, ABSENT

    def _delete_unconditionally(self, version: str) -> None:
        """An ordinary retry could erase a value that someone has set after seeing the key gone."""
        deadline = monotonic() + self._transport.settings.timeout
        while True:
            self._check_cluster()
            request = requests.write("DELETE", self._key, {"consistency": "quorum"})
            request.stops_if_uncertain = True
            try:
                run_sync(self._transport.request_key(request))
                return
            except StoreError as error:
                if not (error.is_transient and error.may_be_applied):
                    raise
                if self._is_superseded(version, error):
                    return
                if monotonic() >= deadline:
                    raise

    def _is_superseded(self, version: str, error: StoreError) -> bool:
        """Whether the failed delete, or another plain write, has replaced this version."""
        self._check_cluster()
        current = _version_of(self._store, self._key)
        # If a node has reported the failure, a tombstone may have too few copies.
        if UNKNOWN in (version, current) or (current == ABSENT and error.status):
            return False
        return _base_of(current) != _base_of(version)

    def _check_cluster(self) -> None:
        """A deletion that began in a test cluster must not continue on real data."""
        if self._transport.routes is not self._routes:
            raise closed_error()
