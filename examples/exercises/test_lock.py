"""The report of the last lock holder survives, wherever the workers pause."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest
from a3_store import Store
from a3_store.testing import Cluster
from schedules import Schedule, Worker, interleavings, load, step


@pytest.mark.parametrize("has_draft", [False, True], ids=["new report", "existing report"])
def test_report_of_the_last_holder_survives(cluster: Cluster, has_draft: bool) -> None:
    stores = {"Ada": cluster.connect(1, timeout=30), "Bob": cluster.connect(2, timeout=30)}
    editor = cluster.connect(3, timeout=30)

    for schedule in interleavings(cluster, "report"):
        if has_draft:
            schedule.log.append("The editor publishes a draft")
            schedule.call("The editor", load("lock").publish, editor, schedule.key, "draft")

        # Each worker publishes its own name.
        leases: list[Lease] = []
        workers = {}
        for name, store in stores.items():
            client = PausableStore(store, schedule, name, leases)
            workers[name] = Worker(schedule, name, load("lock").publish, client, schedule.key, name)
        schedule.interleave(*workers.values())

        check_report(schedule, workers, leases, editor)


def check_report(
    schedule: Schedule, workers: dict[str, Worker], leases: list["Lease"], editor: Store
) -> None:
    # A worker may give up by raising an exception, but only if the other one has interrupted it.
    for worker in workers.values():
        if not worker.was_paused:
            worker.result()

    locks = sorted({lease.key for lease in leases})
    schedule.require(len(locks) == 1, "the workers share one lock", f"Their locks are {locks}.")

    last = workers[leases[-1].holder]
    if not last.error:
        report = schedule.call("The editor", load("lock").read, editor, schedule.key)
        schedule.require(
            report == last.name,
            "the report of the last lock holder survives",
            f"{last.name} held the lock last and raised no error, but the report is {report!r}.",
        )


@dataclass
class Lease:
    """Stands in for the client's `Lock`, so that the test decides when it expires."""

    key: str
    holder: str
    fence: str
    held: bool = True

    def sleep(self, _seconds: object) -> bool:
        return self.held


@dataclass
class PausableStore:
    """A client that can pause before any call, as in a long garbage collection."""

    store: Store
    schedule: Schedule
    name: str
    leases: list[Lease]  # Of all workers, in the order in which they got the lock.

    def __getattr__(self, method: str) -> Any:
        def step_and_call(*arguments: Any, **options: Any) -> Any:
            step(f"calls {method}({repr(arguments[0]) if arguments else ''})")
            return getattr(self.store, method)(*arguments, **options)

        return step_and_call

    @contextmanager
    def lock(self, key: str, holder: str = "", **_options: Any) -> Iterator[Lease]:
        # Otherwise, a worker could hide its late write by becoming the last holder afterward.
        if any(lease.holder == self.name for lease in self.leases):
            raise RuntimeError("publish may take the lock only once")

        step("asks for the lock")
        self.expire_paused_holder()

        # With this TTL, the lock never expires by accident on a slow machine.
        with self.store.lock(key, ttl=600, holder=holder or self.name) as lock:
            lease = Lease(key, self.name, lock.fence)
            self.leases.append(lease)
            self.schedule.log.append(f"{self.name} gets the lock")
            try:
                step("enters the `with` block")
                yield lease
            finally:
                lease.held = False

    def expire_paused_holder(self) -> None:
        """A pause can outlast any TTL, so the test cuts the TTL short instead of waiting."""
        for lease in self.leases:
            if lease.held:
                lease.held = False
                self.store.touch(lease.key, ttl=0.001)
                self.schedule.log.append(f"{lease.holder}'s lock expires")
