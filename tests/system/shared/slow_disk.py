"""Imitates a hard disk, an SD card or a throttled volume, by delaying the syncs of a node."""

import contextlib
import pathlib
import tempfile
import threading
from collections.abc import Iterator
from dataclasses import dataclass

from cluster import Cluster, Node, run

SOURCE = pathlib.Path(__file__).with_name("slow_sync.c")


@dataclass(frozen=True)
class Disk:
    sync_ms: int
    # The length of a stall that recurs every six seconds.
    stall_ms: int = 0

    def __str__(self) -> str:
        return f"{self.sync_ms}ms-with-stalls" if self.stall_ms else f"{self.sync_ms}ms"

    def variables(self) -> dict[str, str]:
        """Returns the environment variables that put a process on this disk."""
        library = pathlib.Path(tempfile.mkdtemp(), "slow_sync.so")
        run("cc", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", str(library), str(SOURCE))
        return {"LD_PRELOAD": str(library), "SLOW_SYNC_MS": str(self.sync_ms), "SLOW_STALL_MS": str(self.stall_ms)}

    def cluster(self, rf: int) -> Cluster:
        """Returns three nodes on such disks, which are not started yet."""
        cluster = Cluster(rf=rf, **self.variables())
        for node in cluster.nodes:
            node.settings["SLOW_FREEZE_FILE"] = f"{node.data}.frozen"
        return cluster


class DevDisks:
    """The disks of the nodes of `a3 dev`, whose speeds can change separately while the nodes run."""

    def __init__(self) -> None:
        self._directory = pathlib.Path(tempfile.mkdtemp())
        self.variables = {**Disk(0).variables(), "SLOW_DELAY_DIR": str(self._directory)}

    def set_sync_ms(self, sync_ms: int, *nodes: int) -> None:
        for node in nodes:
            with open(self._directory / str(node), "ab") as file:
                file.truncate(sync_ms)

    @contextlib.contextmanager
    def stall(self, stall_ms: int, *nodes: int) -> Iterator[None]:
        """Makes syncs hang for this long from now on. Leaving the block waits for the end of the stall."""
        self.set_sync_ms(stall_ms, *nodes)
        recovery = threading.Timer(stall_ms / 1000, self.set_sync_ms, [0, *nodes])
        recovery.start()
        yield
        recovery.join()


@contextlib.contextmanager
def frozen_disk(node: Node) -> Iterator[None]:
    """Makes the syncs of a node of `Disk.cluster` hang."""
    marker = pathlib.Path(node.settings["SLOW_FREEZE_FILE"])
    marker.touch()
    try:
        yield
    finally:
        marker.unlink()
