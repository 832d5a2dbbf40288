"""Runs programs under a memory limit that the kernel enforces, as in a container."""

import contextlib
import pathlib
import shlex
import tempfile
from collections.abc import Iterator

from cluster import Skipped, wait_until

CGROUP_V1 = pathlib.Path("/sys/fs/cgroup/memory")
CGROUP_V2 = pathlib.Path("/sys/fs/cgroup")


@contextlib.contextmanager
def limited(program: str, mib: int) -> Iterator[str]:
    """Yields a script that runs the program in a new cgroup, where it is killed if it exceeds the limit. Needs root."""
    is_v1 = CGROUP_V1.is_dir()
    try:
        group = pathlib.Path(tempfile.mkdtemp(prefix="a3-memory-", dir=own_v1_group() if is_v1 else CGROUP_V2))
    except OSError as problem:
        raise Skipped(f"cannot create a memory cgroup: {problem}") from None

    try:
        (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(mib << 20))
        swap = group / ("memory.swappiness" if is_v1 else "memory.swap.max")
        if swap.exists():
            swap.write_text("0")

        script = pathlib.Path(tempfile.gettempdir(), group.name)
        script.write_text(f'#!/bin/sh\necho $$ > {group}/cgroup.procs && exec {shlex.quote(program)} "$@"\n')
        script.chmod(0o755)
        yield str(script)
    finally:
        wait_until("the cgroup is empty", lambda: not (group / "cgroup.procs").read_text(), 30)
        group.rmdir()


def own_v1_group() -> pathlib.Path:
    """Inside a container, the mounted hierarchy begins at the container's own group."""
    ours = pathlib.Path("/proc/self/cgroup").read_text().partition(":memory:/")[2].partition("\n")[0]
    return CGROUP_V1 / ours if (CGROUP_V1 / ours).is_dir() else CGROUP_V1
