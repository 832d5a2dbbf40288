"""Builds the Debian package and tests it in a container with systemd: install, start, crash, back up, upgrade, remove, purge.

Needs root, and installs its dependencies from Debian. Set A3_BINARY to package an existing build.
"""

import os
import pathlib
import re
import subprocess

from cluster import Failed, check, debian, program, say, wait_until
from container import Container
from packages import build

# systemd's exposure level, from 0 (everything is forbidden) to 10 (everything is allowed).
EXPOSURE_MAX = 2.0
UNIT = "/lib/systemd/system/a3.service"
DATA = "/var/lib/a3"
BACKUPS = "/var/lib/a3-backups"
ENABLED_TIMER = "/etc/systemd/system/timers.target.wants/a3-backup.timer"
TIMER_STAMPS = "/var/lib/systemd/timers"
ENV = "/etc/a3/a3.env"
PACKAGE = "/package.deb"


class Machine(Container):
    """The machine that the package is installed on."""

    def has(self, path: str) -> bool:
        return os.path.lexists(self.path(path))

    def state(self, name: str, unit: str = "a3") -> str:
        """Returns a property of a systemd unit."""
        return self.run("systemctl", "show", "--value", "--property", name, unit).strip()

    def wait_for(self, name: str, value: str, seconds: float = 20) -> None:
        try:
            wait_until(name, lambda: self.state(name) == value, seconds)
        except Failed:
            log = self.run("journalctl", "--unit", "a3", "--no-pager", "--lines", "20")
            raise Failed(f"the service's {name} is {self.state(name)} instead of {value}:\n{log}") from None

    def check_value(self, after: str) -> None:
        value = self.run("a3", "get", "name")
        check(value == "anas", f"{after}: the value is still readable")


def check_installed(machine: Machine) -> None:
    check(machine.run("id", "-un", "a3").strip() == "a3", "the package is installed and has created the service user")
    check(machine.state("UnitFileState") == "disabled" and machine.state("ActiveState") == "inactive" and not machine.has(DATA),
          "the service is neither enabled nor started, so it does not bootstrap a cluster")
    verified = machine.run("systemd-analyze", "verify", "--man=no", UNIT)
    problems = [line for line in verified.splitlines() if "a3" in line]
    check(not problems, f"systemd-analyze verify reports no problems with the unit {problems}")
    security_report = machine.run("systemd-analyze", "security", "--no-pager", "a3")
    exposure = float(re.findall(r"exposure level for a3\.service: ([0-9.]+)", security_report)[0])
    check(exposure <= EXPOSURE_MAX, f"systemd rates the unit's exposure at {exposure} out of 10 (limit: {EXPOSURE_MAX})")
    machine.run("bash", "-c", ". /usr/share/bash-completion/completions/a3 && complete -p a3")
    check(machine.has("/usr/share/man/man1/a3.1.gz"), "the package includes shell completions and a man page")


def check_service(machine: Machine) -> None:
    """The service works with all the sandboxing options in its unit file."""
    with machine.path(ENV).open("a") as settings:
        settings.write("ZONE=here\n")
    machine.run("systemctl", "enable", "--now", "a3")
    check(machine.state("StatusText") == "serves", "systemctl start returns once the node is ready")
    machine.run("a3", "put", "name", "anas")
    status = machine.run("a3", "status", "-o", "wide")
    row = next(line for line in status.splitlines() if line.startswith("n1"))
    check("here" in row and "?" not in row, "a3 status shows all of the node's details, including the zone from a3.env")
    machine.run("a3", "backup", "--node", "/tmp/n1.db")
    owner = machine.run("stat", "--format", "%U %a", DATA, f"{DATA}/a3.db").split()
    check(owner[:2] == ["a3", "750"] and owner[2] == "a3", "only the service's user can open the data")

    machine.run("systemctl", "kill", "--kill-who", "main", "--signal", "KILL", "a3")
    machine.wait_for("NRestarts", "1")
    machine.wait_for("StatusText", "serves")
    machine.check_value("killed and restarted by systemd")
    machine.run("bash", "-c", f"echo WEIGHT=none >> {ENV}; systemctl restart a3; true")
    machine.wait_for("ActiveState", "failed")
    check(
        machine.state("ExecMainStatus") == "78" and machine.state("NRestarts") == "0",
        "systemd does not restart a node that has an invalid setting",
    )
    machine.run("bash", "-c", f"sed -i /WEIGHT=none/d {ENV}; systemctl start a3")


def check_nightly_backup(machine: Machine) -> None:
    """Follows "Nightly backups" in docs/operations/backups.md."""
    check(machine.state("UnitFileState", "a3-backup.timer") == "disabled", "the backup timer is not enabled by the package")
    machine.run("systemctl", "start", "a3-backup")
    machine.run("a3", "backup", "--verify", BACKUPS)
    check(machine.run("stat", "--format", "%U %a", BACKUPS).split() == ["a3", "700"], "only the service's user can open the backups")

    # The timer keeps the time of its last run in this file, and catches up on a night that it has missed.
    machine.path(TIMER_STAMPS).mkdir(exist_ok=True)
    machine.run("touch", "--date", "2 days ago", f"{TIMER_STAMPS}/stamp-a3-backup.timer")
    machine.run("systemctl", "enable", "--now", "a3-backup.timer")
    wait_until("the timer has made a second backup", lambda: len(list(machine.path(BACKUPS).glob("*/manifest.json"))) == 2, 60)
    check(machine.state("NextElapseUSecRealtime", "a3-backup.timer") != "", "the timer catches up, and waits for the next night")


def check_upgrade(machine: Machine) -> None:
    old_pid = machine.state("MainPID")
    machine.run("dpkg", "--install", PACKAGE)
    check(machine.state("MainPID") not in ("0", old_pid), "an upgrade restarts the node")
    machine.wait_for("StatusText", "serves")
    check("ZONE=here" in machine.path(ENV).read_text(), "the upgrade preserves the settings")
    check(machine.state("ActiveState", "a3-backup.timer") == "active", "the upgrade keeps the backup timer running")
    machine.check_value("upgraded")
    machine.run("systemctl", "stop", "a3")
    check(machine.state("Result") == "success", "the service stops with exit code 0")


def check_removal(machine: Machine) -> None:
    machine.run("dpkg", "--remove", "a3-store")
    check(
        not machine.has("/usr/bin/a3") and machine.has(f"{DATA}/a3.db") and machine.has(ENV),
        "removing the package keeps the data and settings",
    )
    machine.run("dpkg", "--install", PACKAGE)
    machine.run("systemctl", "start", "a3")
    machine.check_value("reinstalled")
    machine.run("dpkg", "--purge", "a3-store")
    check(not machine.has(DATA) and not machine.has("/etc/a3"), "purging the package deletes the data and settings")
    check(machine.has(BACKUPS) and not machine.has(ENABLED_TIMER), "it disables the timer, and keeps the backups")


def test_package(tmp_path: pathlib.Path) -> None:
    for name, provides in (("lintian", "lintian"), ("fakeroot", "fakeroot"), ("dpkg-dev", "dpkg-shlibdeps"), ("adduser", "adduser"),
                           ("init-system-helpers", "deb-systemd-helper")):
        debian(name, provides)
    package, = build(tmp_path, "deb", binary=program())
    say(f"  ok  {package.name}: {package.stat().st_size / 1e6:.1f} MB")
    found = subprocess.run(["lintian", "--allow-root", "--no-cfg", "--fail-on", "error,warning", package],
                           check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    check(found.returncode == 0, f"lintian finds no errors or warnings {found.stdout.strip()}{found.stderr.strip()[:500]}")
    machine = Machine()
    try:
        machine.path(PACKAGE).write_bytes(package.read_bytes())
        machine.run("apt-get", "install", "--yes", "--no-install-recommends", PACKAGE)
        for part in (check_installed, check_service, check_nightly_backup, check_upgrade, check_removal):
            part(machine)
    finally:
        machine.close()
