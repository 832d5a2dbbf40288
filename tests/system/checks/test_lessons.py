"""`a3 learn --check` on real nodes: the built-in lessons, and the lesson files of a release."""

import contextlib
import ctypes
import os
import pathlib
import pty
import random
import select
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import ROOT, SETTINGS, Skipped, adjacent_ports, debian, npm_with, program, run, say
from release import PREVIOUS, Release

# Lessons mostly wait, so a few clusters run side by side. More would starve each other on two cores.
LESSONS_PER_CLUSTER = 7
# Some lessons add nodes.
NODES_MAX = 8
CLONE_NEWNET = 0x4000_0000
LESSON_WITH_DEFAULT_PORTS = """# Default ports

    $ a3 put color blue
    > stored version
    $ a3 get color --host 8002
    > blue
    $ for N in 1 2 3; do sh -c "curl -sS -m 20 localhost:800$N/kv/color"; done
    > blueblueblue
    $ python3 -c "import urllib.request as r; print(r.urlopen('http://127.0.0.1:8001/kv/color', timeout=20).read())"
    > blue
"""
LESSON_WITH_CLIENTS = f"""# Clients

    $ PYTHONPATH='{ROOT}/clients/python' python3 -c 'import a3_store; a3_store.connect().put("color", "blue")'
    $ node -e 'require("{ROOT}/clients/js").connect().put("seats", "seven")'
    $ a3 get color
    > blue
    $ a3 get seats
    > seven
    $ a3 dev kill 1
    $ sh -c 'a3 get color' || true
    > n1 is not running
"""
# The number of seconds to wait for output at a prompt.
OUTPUT_DEADLINE = 120


def learn(*arguments: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name not in SETTINGS}
    # A test machine may be much busier than a learner's.
    environment["REQUEST_TIMEOUT"] = "10s"
    return run(program(), "learn", *arguments, env=environment)


def check_in_one_cluster(lessons: list[str]) -> None:
    with contextlib.ExitStack() as held:
        port = adjacent_ports(2 * NODES_MAX, held)
        ports = [f"--base-port={port}", f"--mesh-base-port={port + NODES_MAX}"]
        output = learn("--check", *lessons, *ports)
    say(output)

    passed = [line for line in output.splitlines() if line.startswith("ok  ")]
    assert len(passed) == len(lessons)
    assert "repeating the lesson" not in output


def check_in_random_order(lessons: list[str]) -> None:
    """No lesson may depend on what an earlier one left in the cluster."""
    assert lessons
    random.shuffle(lessons)

    starts = range(0, len(lessons), LESSONS_PER_CLUSTER)
    groups = [lessons[start : start + LESSONS_PER_CLUSTER] for start in starts]
    with ThreadPoolExecutor(len(groups)) as pool:
        list(pool.map(check_in_one_cluster, groups))


@pytest.mark.gate
def test_built_in() -> None:
    """Every built-in lesson and challenge passes on the first try."""
    listing = run(program(), "learn", "--list")
    check_in_random_order([line.split()[0] for line in listing.splitlines() if line.strip()])


def test_ports(tmp_path: pathlib.Path) -> None:
    """Lessons run while the default ports are taken, and never connect to the process that holds them."""
    debian("iproute2", "ip")
    debian("curl", "curl")
    if ctypes.CDLL(None).unshare(CLONE_NEWNET):
        raise Skipped("this needs root and namespace support")
    run("ip", "link", "set", "lo", "up")
    lesson = tmp_path / "lesson.md"
    lesson.write_text(LESSON_WITH_DEFAULT_PORTS)

    # Two learners start at the same moment, so both find the ports unused.
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda _: learn("--check", str(lesson)), range(2)))

    with contextlib.ExitStack() as held:
        listeners = [held.enter_context(socket.create_server(("127.0.0.1", port))) for port in (8001, 8002, 8003)]
        learn("--check", str(lesson))
        contacted, _, _ = select.select(listeners, [], [], 0)
        assert not contacted


def test_clients(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both client libraries find the lesson's cluster, and `a3` still refers to n1 by name."""
    monkeypatch.setenv("NODE_PATH", os.path.join(npm_with("undici", "undici@6.29.2"), "node_modules"))
    lesson = tmp_path / "lesson.md"
    lesson.write_text(LESSON_WITH_CLIENTS)

    check_in_one_cluster([str(lesson)])


def type_until(screen: int, keys: str, *expected: str) -> None:
    """Types into a terminal, and reads until it has shown the expected texts in order."""
    os.write(screen, keys.encode())

    shown = ""
    for text in expected:
        while text not in shown:
            assert "To continue, run" not in shown, "the lessons have ended"
            assert select.select([screen], [], [], OUTPUT_DEADLINE)[0], f"no {text!r} in {shown!r}"
            shown += os.read(screen, 4096).decode(errors="replace")
        shown = shown.partition(text)[2]


def test_prompt() -> None:
    """In a terminal, Ctrl-C discards the line, and a backslash continues it."""
    with contextlib.ExitStack() as held:
        screen, terminal = pty.openpty()
        held.callback(os.close, screen)
        port = adjacent_ports(2 * NODES_MAX, held)
        command = [program(), "learn", f"--base-port={port}", f"--mesh-base-port={port + NODES_MAX}"]
        environment = {"PATH": os.environ["PATH"], "TERM": "xterm", "NO_COLOR": "1"}
        process = held.enter_context(subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment))
        held.callback(process.terminate)
        os.close(terminal)
        type_until(screen, "", " > ")

        for abandoned in ("a3 put col", "a3 put \\\rcol"):
            type_until(screen, abandoned, "col")
            type_until(screen, "\x03", "Ctrl-D", " > ")
        type_until(screen, "expr 4700 \\\r  + 11\r", "4711", " > ")

        type_until(screen, "\x04", "To continue, run")
        assert process.wait(OUTPUT_DEADLINE) == 0


@pytest.mark.parametrize("release", [PREVIOUS], indirect=True)
def test_released(release: Release) -> None:
    """The previous release's lessons pass unchanged. They stand in for the lessons that its users wrote."""
    files = release.sources("docs/learn").glob("[0-9]*.md")
    check_in_random_order(sorted(map(str, files)))
