"""Lets many clients wait for one lock."""

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager

# When a client got the lock, and when it began to release it.
Turn = tuple[float, float]


def take_lock_in_turns(locks: Sequence[AbstractContextManager[object]], queue_seconds: float, hold_seconds: float) -> list[Turn]:
    """The first client holds the lock while the others queue up. Then each of them holds it once."""

    def hold(seconds: float) -> Turn:
        began = time.perf_counter()
        time.sleep(seconds)
        return began, time.perf_counter()

    def wait_and_hold(lock: AbstractContextManager[object]) -> Turn:
        with lock:
            return hold(hold_seconds)

    first, *others = locks
    with ThreadPoolExecutor(len(others)) as threads, first:
        turns = threads.map(wait_and_hold, others)
        first_turn = hold(queue_seconds)
    return [first_turn, *turns]
