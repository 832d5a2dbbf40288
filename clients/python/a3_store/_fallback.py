"""Linearizable writes that fall back to `quorum`, for Django's cache."""

from collections.abc import Callable

from ._calls import Calls
from ._errors import StoreError, set_outcome
from ._io import Coro, T, run_sync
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
