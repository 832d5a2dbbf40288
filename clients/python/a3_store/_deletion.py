"""Deletes a value so that at most one of the callers that race for it is told that it has won.

A conditional delete decides that, but needs a majority of the home replicas. Without one, the
callers race for a claim on the value, which needs only quorums.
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
from ._responses import Response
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


def _read(store: Store, key: str) -> Response:
    """Reads the key's version, or that of its tombstone, without the value."""
    path = requests.target(requests.key_path(key), consistency="quorum")
    request = Request("GET", path, None, {"If-None-Match": "*"})
    return run_sync(store._transport.request_key(request))


def _version_of(store: Store, key: str) -> str:
    def read() -> str:
        response = _read(store, key)
        return ABSENT if response.status == 404 else response.version

    return _or_else(read, UNKNOWN)


def _base_of(version: str) -> str:
    """Returns the part of a version that only plain writes change."""
    return version.rsplit("-", 1)[0]


class Claim:
    """Lamport's splitter on two keys: a lone caller gets it, and of several, at most one does.

    `touch` and `incr` give a value a new version with the same base. These versions share the key
    of the last caller, so that whoever deletes a later one can revoke a claim on an earlier one.
    Each has its own door, because a door stays closed, and a new value may reuse the base.
    """

    def __init__(self, store: Store, prefix: str, key: str, version: str) -> None:
        self._store = store
        self._key = key
        self._base = _base_of(version)
        self._own_version: str | None = None

        digest = hashlib.sha256(self._base.encode() + b" " + requests.key_bytes(key))
        name = prefix + CLAIM_PREFIX + digest.hexdigest()[:32]
        self._last_caller_key = f"{name}/last"
        self._door_key = f"{name}/door{version.removeprefix(self._base)}"

    def apply(self) -> None:
        # The version identifies the caller. An ID would not do, because a late copy of the write
        # could restore it after a rival has won.
        own_version = self._write(self._last_caller_key)
        if self._is_door_open():
            self._write(self._door_key)
            self._own_version = own_version

    def is_held(self) -> bool:
        """Counts only once the value is gone, because a rival can revoke the claim until then."""
        if self._own_version is None:
            return False
        return _version_of(self._store, self._last_caller_key) == self._own_version

    def exclude_claimants(self) -> bool:
        """Returns True if no claimant can win a value that this call has deleted conditionally."""
        # A claimant writes before it looks for the value, and this call has done the reverse. So
        # at least one of the two notices the other.
        if _version_of(self._store, self._last_caller_key) == ABSENT:
            return True
        if not self._is_door_open():
            return False

        try:
            self._write(self._last_caller_key)
        except StoreError:  # A full disk, too, must not fail a call whose value is gone.
            return False
        return self.is_ahead_of_claimants()

    def is_ahead_of_claimants(self) -> bool:
        """Whether no claimant has finished yet. Its plain delete would have replaced the base."""
        return self._current_base() == self._base

    def is_base_replaced(self) -> bool:
        return self._current_base() not in (self._base, UNKNOWN)

    def _current_base(self) -> str:
        """Returns the base of the claimed key's value or tombstone."""
        return _or_else(lambda: _base_of(_read(self._store, self._key).version), UNKNOWN)

    def _is_door_open(self) -> bool:
        return _version_of(self._store, self._door_key) == ABSENT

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
        claim = Claim(self._store, self._prefix, self._key, version)
        request = requests.write("DELETE", self._key, {"if_match": version})

        async def delete_conditionally(_: object) -> Round:
            is_deleted, next_version = await self._send(request, self._attempts)
            return Round(is_deleted and claim.exclude_claimants(), next_version)

        return with_fallback(
            self._transport,
            delete_conditionally,
            lambda _: self._delete_at_quorum(version, claim, request),
        )

    def _delete_at_quorum(self, version: str, claim: Claim, conditional: Request) -> Round:
        if version != ABSENT:
            _or_else(claim.apply, None)
        current = _version_of(self._store, self._key)

        # A loser deletes too, because the race may have no winner.
        if current in (version, UNKNOWN):
            # If the base remains, a conditional delete has removed the value, and may win.
            is_replaced = self._delete_unconditionally(version) or claim.is_base_replaced()
            return Round(current == version and is_replaced and claim.is_held())

        if not conditional.may_be_applied:
            return Round(False, current)

        has_claim = claim.is_held()
        if not has_claim and current == ABSENT:
            return Round(False)

        # The conditional delete may be what has removed the version, so a newer value must stay
        # unless the replicas now say otherwise.
        is_deleted, next_version = _or_else(
            lambda: run_sync(self._send(conditional, attempts=1)), (False, ABSENT)
        )
        return Round(has_claim and is_deleted and claim.is_ahead_of_claimants(), next_version)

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

    def _delete_unconditionally(self, version: str) -> bool:
        """Returns False if it stops without an acknowledgment, because the version is gone.

        An ordinary retry could erase a value that someone has set after seeing the key gone.
        """
        deadline = monotonic() + self._transport.settings.timeout
        while True:
            self._check_cluster()
            request = requests.write("DELETE", self._key, {"consistency": "quorum"})
            request.stops_if_uncertain = True
            try:
                run_sync(self._transport.request_key(request))
                return True
            except StoreError as error:
                if not (error.is_transient and error.may_be_applied):
                    raise
                if self._is_superseded(version, error):
                    return False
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
