"""`a3 dev` as students run it: next to another user's cluster, in the background, and restarted the next day."""

import contextlib
import os
import pathlib
import re
import shutil
import subprocess
from collections.abc import Iterator

from cluster import Failed, check, program, run, spawn, wait_until
from faults.network import Network

# The number of seconds to wait for a cluster. It allows for a node that has to replace its previous instance.
DEADLINE = 600


@contextlib.contextmanager
def running(home: pathlib.Path, *options: str) -> Iterator[str]:
    """Runs `a3 dev` so that only commands with the same home can find it. Yields its banner."""
    home.mkdir(exist_ok=True)
    log = home / "dev.log"
    log.write_text("")
    process = spawn([program(), "dev", *options], log, {"TMPDIR": str(home)})
    try:
        wait_until("a3 dev is ready", lambda: "Ctrl-C" in log.read_text() or process.poll() is not None, DEADLINE)
        assert process.poll() is None, log.read_text()
        yield log.read_text()
    finally:
        process.terminate()
        process.wait()


def a3(home: pathlib.Path, line: str, **variables: str) -> str:
    return str(run(program(), *line.split(), env={"TMPDIR": str(home), **variables}))


def succeeds(home: pathlib.Path, line: str) -> bool:
    with contextlib.suppress(Failed):
        a3(home, line)
        return True
    return False


@contextlib.contextmanager
def private_ports() -> Iterator[None]:
    """Frees port 8001 by leaving the machine's network. Building the binary may still need that network."""
    program()
    with Network():
        yield


def test_neighbor(tmp_path: pathlib.Path) -> None:
    """A user on other ports is told how to select their own cluster, and is warned if they forget."""
    first = tmp_path / "first"
    second = tmp_path / "second"
    with private_ports(), running(first, "--nodes=1"), running(second, "--nodes=1", "--base-port=9001") as banner:
        check("export A3_HOST=127.0.0.1:9001" in banner, "the banner shows how to select the cluster")
        check("not part of your a3 dev cluster" in a3(second, "ls"), "a command without a host prints a warning")

        check("warning" not in a3(second, "ls -o json"), "the warning does not corrupt JSON output")
        check("warning" not in a3(second, "ls", A3_HOST="127.0.0.1:9001"), "A3_HOST silences the warning")
        check("warning" not in a3(first, "ls"), "the owner of port 8001 is not warned")


def test_own_directory(tmp_path: pathlib.Path) -> None:
    """The warning and the banner's exports also work with --dir and --secure."""
    first = tmp_path / "first"
    second = tmp_path / "second"
    with private_ports(), running(first, "--nodes=1", f"--dir={first}/data"):
        with running(second, "--nodes=1", f"--dir={second}/data", "--base-port=9001", "--secure") as banner:
            check("not part of your a3 dev cluster" in a3(second, "ls"), "a command without a host prints a warning")
            check("warning" not in a3(first, "ls"), "the owner of port 8001 is not warned")

            instructions = banner.partition("See it")[0]
            exports = dict(re.findall(r"export (\w+)=(\S+)", instructions))
            a3(second, "put color blue", **exports)
            check(a3(second, "get color", **exports) == "blue", "the exports include the credentials")

        check("warning" not in a3(second, "ls"), "a stopped cluster causes no warning")


def test_logout(tmp_path: pathlib.Path) -> None:
    """A cluster in the background keeps working after its terminal has closed."""
    screen, terminal = os.openpty()
    with private_ports(), subprocess.Popen([program(), "dev", "--nodes=1"], stdout=terminal, env={"TMPDIR": str(tmp_path)}) as process:
        try:
            os.close(terminal)
            with open(screen) as lines:
                check(any("Ctrl-C" in line for line in lines), "a3 dev is ready")

            for line in ("dev kill 1", "dev start 1", "dev fill 1", "dev heal", "dev add"):
                a3(tmp_path, line)
        finally:
            process.terminate()
    check(process.returncode == 0, "a3 dev stops cleanly")


def test_lost_nodes(tmp_path: pathlib.Path) -> None:
    """A cluster restarts although one node was removed while it was down, and another has lost its data."""
    directory = tmp_path / "cluster"
    with private_ports():
        with running(tmp_path, f"--dir={directory}", "--nodes=4"):
            wait_until("a key is stored", lambda: succeeds(tmp_path, "put color blue --consistency all"), DEADLINE)
            a3(tmp_path, "dev kill 4", A3_DEV_DIR=str(directory))
            wait_until("n4 leaves", lambda: succeeds(tmp_path, "leave n4 --yes --wait"), DEADLINE)
        with running(tmp_path, f"--dir={directory}") as banner:
            check("3 nodes, 2 copies" in banner, "the removed node does not rejoin")

        shutil.rmtree(directory / "node3")
        with running(tmp_path, f"--dir={directory}") as banner:
            check("n3 has lost its data" in banner, "the banner explains why startup takes longer")
            check(a3(tmp_path, "get color --host 8003") == "blue", "the new n3 serves the key")
