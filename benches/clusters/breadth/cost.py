"""Measures the duration and the nodes' CPU time of bulk work."""

import contextlib
import time
from collections.abc import Iterator

from .feature import CPU_TIME, TIME, Sample
from .stores import Store

# Both stores finish some work after they respond: the third replica catches up, and etcd commits its database every 100 ms.
DEFERRED_WORK_SECONDS = 0.15


@contextlib.contextmanager
def cost_of(store: Store) -> Iterator[Sample]:
    """Yields a sample, which is filled in when the block ends."""
    sample: Sample = {}
    time.sleep(DEFERRED_WORK_SECONDS)
    cpu_before = store.cpu_seconds()
    began = time.perf_counter()

    yield sample

    sample[TIME] = time.perf_counter() - began
    time.sleep(DEFERRED_WORK_SECONDS)
    sample[CPU_TIME] = store.cpu_seconds() - cpu_before
