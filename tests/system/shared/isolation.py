"""Keeps cases apart while they run in parallel, and leaves nothing behind when they end or are interrupted."""

import contextlib
import ctypes
import os
import pathlib
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator

from cluster import run, say

CLONE_NEWNS = 0x20000
PR_SET_CHILD_SUBREAPER = 36
# How long interrupted cases may take to clean up, before they are killed.
CLEANUP_SECONDS = 30


@contextlib.contextmanager
def temporary_directory(prefix: str) -> Iterator[str]:
    """Points TMPDIR at a new directory. `a3 dev` looks there for other clusters."""
    directory = tempfile.mkdtemp(prefix=prefix)
    os.chmod(directory, 0o1777)  # Like /tmp, because nginx and others drop their privileges.
    os.environ["TMPDIR"] = tempfile.tempdir = directory
    try:
        yield directory
    finally:
        if os.environ.get("A3_KEEP"):
            say(f"Temporary files are kept in {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)


def isolate_case() -> None:
    """Call it in the case's own process, before any thread starts."""
    # Linux shares the CPU equally among sessions, so a case with many threads cannot starve the others.
    os.setsid()

    # Its mounts then disappear with its last process, and no other case's container keeps them busy.
    if ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0:
        run("mount", "--make-rslave", "/")


def run_and_clean_up(command: list[str]) -> int:
    """Returns the command's exit code, once it and all its descendants have ended."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    signal.signal(signal.SIGHUP, signal.getsignal(signal.SIGTERM))

    # In its own process group, the command is interrupted exactly once, whichever signal we receive.
    process = subprocess.Popen(["env", "--default-signal=INT", *command], start_new_session=True)
    try:
        return wait_and_reap_orphans(process)
    except (KeyboardInterrupt, SystemExit):
        os.killpg(process.pid, signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(CLEANUP_SECONDS)
        raise
    finally:
        kill_descendants()


def wait_and_reap_orphans(process: subprocess.Popen[bytes]) -> int:
    while True:
        pid, status = os.wait()
        if pid == process.pid:
            return os.waitstatus_to_exitcode(status)


def kill_descendants() -> None:
    """A subreaper adopts the children of each process that it kills, until none are left."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)

    children = pathlib.Path(f"/proc/self/task/{os.getpid()}/children")
    while pids := children.read_text().split():
        for pid in pids:
            os.kill(int(pid), signal.SIGKILL)
        os.wait()
