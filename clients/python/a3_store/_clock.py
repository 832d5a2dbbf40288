"""A monotonic clock that keeps running while a test freezes time, as the cluster's clock does."""

import functools
import time

# freezegun replaces `time.monotonic` in every module that has imported it, but not in a partial. It
# leaves `clock_gettime` alone, which also helps if this module is imported while time is frozen.
if hasattr(time, "clock_gettime"):
    monotonic = functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
else:
    monotonic = functools.partial(time.monotonic)
