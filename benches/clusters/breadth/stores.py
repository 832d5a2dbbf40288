"""Starts the clusters that are compared."""

import contextlib
import pathlib
import subprocess
import tempfile
import time
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

import etcd_member
from cluster import Cluster

Resource = TypeVar("Resource")


@dataclass(frozen=True)
class Store:
    # The client ports. In etcd, the leader's is first, because it responds soonest.
    ports: tuple[int, ...]
    processes: tuple[subprocess.Popen[bytes], ...]

    @property
    def addresses(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self.ports]

    def cpu_seconds(self) -> float:
        """Reads the clocks that `clock_getcpuclockid` returns on Linux, because the ticks in /proc are too coarse for small inputs."""
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)


def store_of(cluster: Cluster) -> Store:
    return Store(tuple(node.http for node in cluster.nodes), tuple(node.process for node in cluster.nodes))


@contextlib.contextmanager
def new_a3(copies: int) -> Iterator[Store]:
    with Cluster(rf=copies, REQUEST_TIMEOUT="10s") as cluster:
        yield store_of(cluster)


@contextlib.contextmanager
def new_etcd() -> Iterator[Store]:
    with etcd_member.three_members() as members:
        ports = sorted(members, key=etcd_member.is_leader, reverse=True)
        yield Store(tuple(ports), tuple(members.values()))


@contextlib.contextmanager
def new_directory() -> Iterator[pathlib.Path]:
    with tempfile.TemporaryDirectory(prefix="features-") as name:
        yield pathlib.Path(name)


class Stores(contextlib.ExitStack):
    """The clusters and clients that a group of features shares. Each starts on first use, and stops when the group is done."""

    def __init__(self, copies: int) -> None:
        super().__init__()
        self.copies = copies
        self.resources: dict[Hashable, Any] = {}

    def shared(self, start: Callable[..., contextlib.AbstractContextManager[Resource]], *arguments: Hashable) -> Resource:
        if (start, arguments) not in self.resources:
            self.resources[start, arguments] = self.enter_context(start(*arguments))
        resource: Resource = self.resources[start, arguments]
        return resource

    @property
    def a3(self) -> Store:
        return self.shared(new_a3, self.copies)

    @property
    def etcd(self) -> Store:
        return self.shared(new_etcd)
