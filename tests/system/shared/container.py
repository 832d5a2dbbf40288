"""A disposable container that runs systemd. It starts as a copy of the host, without the host's services."""

import contextlib
import os
import pathlib
import tempfile

from cluster import Failed, Skipped, debian, run, spawn, system_packages, wait_until

# systemd-nspawn cannot boot from `/` itself, so it uses an overlay, in which other file systems appear as empty directories.
# Docker mounts /etc/hosts, so the overlay needs its own.
# Many images have a `policy-rc.d` that stops packages from starting services, so it is removed.
START = """set -e
echo 0 > "$1/cgroup.procs"
shift
mount -t tmpfs tmpfs "$0"
mkdir "$0/upper" "$0/work" "$0/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$0/upper,workdir=$0/work" "$0/root"
rm -rf "$0/root/var/lib/a3" "$0/root/etc/a3" "$0"/root/etc/systemd/system/*.wants "$0/root/usr/sbin/policy-rc.d"
printf '127.0.0.1 localhost\\n::1 localhost\\n' > "$0/root/etc/hosts"
exec systemd-nspawn --quiet --directory "$0/root" --boot --private-network --register=no --keep-unit --link-journal=no --console=pipe "$@"
"""
# Every process in the container dies when `unshare` exits.
NAMESPACES = ("unshare", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Container:
    """A container with the host's programs, but without a network or any a3 files.

    Raises `Skipped` if this machine cannot start it.
    """

    def __init__(self, *options: str) -> None:
        if os.geteuid() != 0:
            raise Skipped("a container needs root")
        debian("systemd-container", "systemd-nspawn")
        self.group = _new_control_group()
        # The container reads this system's packages as long as it runs.
        self.packages = contextlib.ExitStack()
        self.packages.enter_context(system_packages())
        self.folder = pathlib.Path(tempfile.mkdtemp(prefix="a3-container-"))
        log = self.folder.with_suffix(".log")
        command = [*NAMESPACES, "sh", "-c", START, str(self.folder), str(self.group), *options]
        # The container manages its own cgroups, in the only hierarchy that recent versions of systemd support.
        self.process = spawn(command, log, {**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"})
        try:
            wait_until("systemd has started", self._has_started, 120)
        except Failed as problem:
            self.close()
            raise Skipped(f"cannot start a systemd container: {problem} {log.read_text(errors='replace')[-1000:]}") from None
        finally:
            log.unlink()

    def _has_started(self) -> bool:
        if self.process.poll() is not None:
            raise Failed(f"the container exited with code {self.process.returncode}.")
        try:
            return run(*self.command("systemctl", "is-active", "basic.target")).strip() == "active"
        except (Failed, IndexError):
            return False

    def command(self, *command: str) -> list[str]:
        """A command line that runs the command as root in the container."""
        init = _child(_child(self.process.pid))
        clean = ["env", "--ignore-environment", f"PATH={PATH}", "HOME=/root", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive"]
        return ["nsenter", "--target", str(init), "--all", "--root", "--wd", *clean, *command]

    def run(self, *command: str) -> str:
        return run(*self.command(*command))

    def path(self, path: str) -> pathlib.Path:
        """Translates a path in the container to a path on the host."""
        return pathlib.Path(f"/proc/{_child(self.process.pid)}/root{self.folder}/root{path}")

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.folder.rmdir()
        self.packages.close()
        wait_until("all container processes have exited", lambda: "populated 0" in (self.group / "cgroup.events").read_text(), 60)
        # On a host with both cgroup versions, systemd mirrors its groups in the v1 hierarchy.
        for group in (self.group, str(self.group).replace("/unified/", "/systemd/", 1)):
            for folder, _, _ in os.walk(group, topdown=False):
                os.rmdir(folder)


def _new_control_group() -> pathlib.Path:
    """Creates a cgroup for one container. With `--keep-unit`, containers in the same group would share their services' groups."""
    try:
        mount = run("findmnt", "--types", "cgroup2", "--first-only", "--noheadings", "--output", "TARGET").strip()
        ours = pathlib.Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
        return pathlib.Path(tempfile.mkdtemp(prefix="a3-container-", dir=mount + ours))
    except (Failed, OSError) as problem:
        raise Skipped(f"cannot create a cgroup for the container: {problem}") from None


def _child(pid: int) -> int:
    return int(pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
