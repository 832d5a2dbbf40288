"""The packages' locks, beside etcd's lock service, which queues the waiters in the server."""

import itertools
from statistics import mean

from ..feature import Feature, Inputs, Measure, Sample, verify
from ..interfaces import ETCD, JS, PYTHON
from ..stores import Stores
from ..trial import Interface, Trial

FREE = Inputs((0,), "{} waiters")
WANTED = Inputs((10, 100), "{} waiters")
# The first holder keeps the lock this long, so that all the others are waiting when it lets go.
QUEUE_SECONDS = 0.5
HOLD_SECONDS = 0.01


def lock_and_unlock(trial: Trial, _: int) -> float:
    seconds, fences = trial.time("lock_and_unlock", [(f"{trial.prefix}lock",)] * trial.calls)
    verify("fencing tokens", fences, sorted(set(fences)))
    return seconds


def idle_time(interface: Interface) -> Measure:
    """Measures the mean time from one holder's release to the next one's start."""

    def measure(stores: Stores, waiters: int) -> Sample:
        trial = interface.trial(stores)
        turns = sorted(trial.client.call("contend", f"{trial.prefix}lock", waiters, QUEUE_SECONDS, HOLD_SECONDS))
        gaps = [next_start - end for (_, end), (next_start, _) in itertools.pairwise(turns)]

        verify("handovers", len(gaps), waiters)
        verify("overlapping turns", [gap for gap in gaps if gap <= 0], [])
        return {"idle time": mean(gaps)}

    return measure


def features_of(package: Interface) -> list[Feature]:
    return [
        Feature(f"{package.name}-lock", FREE, package.running(lock_and_unlock), "etcd's lock", ETCD.running(lock_and_unlock)),
        Feature(f"{package.name}-lock-handover", WANTED, idle_time(package), "etcd's lock", idle_time(ETCD), has_warmup=False),
    ]


FEATURES = [*features_of(PYTHON), *features_of(JS)]
