"""Runs a workload through a client."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from statistics import median
from typing import Any

from . import data
from .clients import Client
from .feature import TIME, Measure, Sample, verify
from .stores import Stores

# Fewer calls are made with large values, to stay within this total.
BYTES_PER_MEASUREMENT = 4_000_000


@dataclass(frozen=True)
class Trial:
    """One measurement. `client` is timed, while `helper` prepares the keys and checks them afterward."""

    client: Client
    helper: Client
    # How many operations on single keys to time.
    calls: int
    prefix: str

    def new_entries(self, value_bytes: int) -> dict[str, bytes]:
        count = min(self.calls, BYTES_PER_MEASUREMENT // value_bytes)
        return {key: data.text(value_bytes) for key in data.entries(self.prefix, count)}

    def stored(self, entries: dict[str, bytes]) -> dict[str, bytes]:
        self.helper.call("put_many", entries)
        return entries

    def time(self, operation: str, calls: Iterable[tuple[object, ...]]) -> tuple[float, list[Any]]:
        """Makes one call at a time, and returns their median duration and their results."""
        durations, results = zip(*(self.client.timed(operation, *arguments) for arguments in calls), strict=True)
        return median(durations), list(results)

    def verify_stored(self, entries: dict[str, bytes]) -> None:
        verify("stored entries", self.helper.call("get_many", list(entries)), entries)

    def verify_deleted(self, keys: Iterable[str]) -> None:
        verify("remaining entries", self.helper.call("get_many", list(keys)), {})

    def verify_expiry(self, keys: Iterable[str]) -> None:
        verify("keys that never expire", [key for key in keys if not self.helper.call("expires", key)], [])


# Returns the measured time in seconds.
Workload = Callable[[Trial, int], float]


@dataclass(frozen=True)
class Interface:
    """A client, and how to run workloads through it."""

    name: str
    client: type[Client]
    helper: type[Client]
    is_etcd: bool = False
    calls: int = 30

    def trial(self, stores: Stores) -> Trial:
        store = stores.etcd if self.is_etcd else stores.a3
        return Trial(stores.shared(self.client, store), stores.shared(self.helper, store), self.calls, data.new_prefix())

    def running(self, workload: Workload) -> Measure:
        def measure(stores: Stores, size: int) -> Sample:
            return {TIME: workload(self.trial(stores), size)}

        return measure
