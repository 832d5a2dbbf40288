"""Linearizable writes that fall back to `quorum`, for Django's cache."""

from collections.abc import Callable

from . import _requests as requests
from ._calls import Calls
from ._errors import StoreError, closed_error, set_outcome
from ._io import Coro, T, run_sync
from ._requests import Request
from ._transport import Transport


def with_fallback(
    transport: Transport, first_try: Callable[[Calls], Coro[T]], fallback: Callable[[StoreError], T]
) -> T:
    """Tries a linearizable write, and calls `fallback` with its error if that is transient.

    A linearizable write is applied once, so a late attempt cannot undo a logout. However, it
    needs several syncs on a majority of the home replicas, so one slow disk can hold it up.
    It gets the time of only one attempt, because the old value stays visible until it ends.
    """
    routes = transport.routes
    try:
        return run_sync(first_try(Calls(transport, has_fallback=True)))
    except StoreError as error:
        # A write that began in a test cluster must not continue on real data.
        if not error.is_transient or transport.routes is not routes:
            raise
        first_error = error

    try:
        return fallback(first_error)
    except StoreError as error:
        set_outcome(error, may_be_applied=error.may_be_applied or first_error.may_be_applied)
        raise


def may_be_built_on(transport: Transport, first_try: Request) -> bool:
    """Whether the key has been updated since a failed put that may have been applied.

    Returns False if a read cannot tell within the time of one attempt.
    """
    if first_try.first_attempt_at is None:
        return False

    # The fallback would wait for this anyway, and the check must be as recent as possible.
    routes = transport.routes
    run_sync(routes.held_writes.wait_for_release(first_try.keys, transport.io))

    path = requests.key_path(first_try.keys[0])
    read = Request("GET", requests.target(path, consistency="quorum", view="record"))
    try:
        response = run_sync(
            transport.request_key(read, timeout=transport.settings.first_try_timeout)
        )
        record = response.json()
    except StoreError as error:
        if not error.is_transient:
            raise
        record = {}

    if transport.routes is not routes:  # The test cluster has ended meanwhile.
        raise closed_error()

    is_recent = record.get("written_ms", 0) >= routes.clock.earliest_ms(first_try.first_attempt_at)
    is_conditional = not record.get("version", "").endswith("-0")
    return is_recent and is_conditional and record.get("value", "").encode() != first_try.body
