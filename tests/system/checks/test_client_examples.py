"""Builds and installs the packages in clients/, and runs them against a secured cluster while nodes fail."""

import argparse
import collections
import contextlib
import itertools
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator

import pytest
from cluster import (
    ROOT,
    Cluster,
    Failed,
    Node,
    check,
    create_token,
    free_ports,
    note,
    program,
    run,
    say,
    spawn,
    wait_until,
)
from packages import node_app, python_app

PAGE = pathlib.Path(ROOT, "docs", "clients.md")
PREFIXES = ("test/", "users/", "calls/", "flags/", "report")
ADDERS = 16
LIMIT = 150

# Each worker appends its results to the log file for its role. When a counter reaches its limit, it moves on to the next one.
PYTHON = """
import os, sys
from a3_store import OutOfRange, Store

role, limit, nodes = sys.argv[1:]
store = Store(nodes, token=os.environ["A3_TOKEN"], ca_file="ca.pem")
log = open(role + ".txt", "a", buffering=1)
if role.startswith("watch"):
    for change in store.watch("test/watched/"):
        log.write(f"{change.kind} {change.key} {change.value.decode()}".strip() + "\\n")
limited = 0
while not os.path.exists("stop"):
    if role == "add":
        log.write(f"sum {store.add('test/sum')}\\n")
        try:
            log.write(f"{limited} {store.add(f'test/limited/{limited}', max=int(limit))}\\n")
        except OutOfRange:
            limited += 1
    elif role == "swap":
        log.write(store.update("test/watched/swaps", lambda value: str(int(value or 0) + 1)).decode() + "\\n")
    else:
        with store.lock("test/lock") as lock:
            log.write(lock.fence + "\\n")
            store.get("test/lock")
            log.write(lock.fence + "\\n")
"""

JAVASCRIPT = """
import { appendFileSync, existsSync } from "node:fs";
import { OutOfRange, Store } from "a3-store";

const [role, limit, nodes] = process.argv.slice(2);
const store = new Store(nodes, { token: process.env.A3_TOKEN, caFile: "ca.pem" });
const note = (...words) => appendFileSync(role + ".txt", words.join(" ").trim() + "\\n");
if (role.startsWith("watch")) {
  for await (const change of store.watch("test/watched/")) note(change.kind, change.key, change.value);
}
for (let limited = 0; !existsSync("stop");) {
  if (role === "add") {
    note("sum", await store.add("test/sum"));
    try {
      note(limited, await store.add(`test/limited/${limited}`, 1, { max: Number(limit) }));
    } catch (error) {
      if (!(error instanceof OutOfRange)) throw error;
      limited++;
    }
  } else if (role === "swap") {
    note(await store.update("test/watched/swaps", value => String(Number(value ?? 0) + 1)));
  } else {
    await store.lock("test/lock", async lock => {
      note(lock.fence);
      await store.get("test/lock");
      note(lock.fence);
    });
  }
}
"""

# Each program increments 20 keys 20 times.
ROUTED = {
    "python": """
import sys
from a3_store import Store

store = Store(sys.argv[1], attempt_timeout=2)
for n in range(400):
    assert store.add(f"routed/python/{n % 20}") == n // 20 + 1
""",
    "js": """
import assert from "node:assert/strict";
import { Store } from "a3-store";

const store = new Store(process.argv[2], { attemptTimeout: 2 });
for (let n = 0; n < 400; n++) assert.equal(await store.add(`routed/js/${n % 20}`), Math.floor(n / 20) + 1);
""",
}

# The interpreter and file extension for each code block language.
LANGUAGES = {"python": ("venv/bin/python", "py"), "js": ("node", "mjs")}


@pytest.fixture(autouse=True)
def install(tmp_path: pathlib.Path) -> None:
    """Installs both packages in a temporary directory and changes into it."""
    os.chdir(tmp_path)
    python_app(tmp_path)
    node_app(tmp_path)
    for tests in ("python/tests/test_store.py", "js/tests/store.test.mjs"):
        shutil.copy(pathlib.Path(ROOT, "clients", tests), ".")
    has_types = any(pathlib.Path("venv").rglob("a3_store/py.typed")) and os.path.exists("node_modules/a3-store/types/index.d.ts")
    check(has_types, "both packages are built and installed, with their types")


def run_examples(cluster: Cluster, is_secured: bool) -> None:
    hosts = ",".join(f"127.0.0.1:{node.http}" for node in cluster.nodes)
    examples = re.findall(r"```(python|js)\n(.*?)```", PAGE.read_text(), re.DOTALL)
    if [language for language, _ in examples] != list(LANGUAGES):
        raise Failed(f"the examples in {PAGE} are not the ones this script expects")
    for language, code in examples:
        command, extension = LANGUAGES[language]
        pathlib.Path(f"example.{extension}").write_text(code)
        output = run(command, f"example.{extension}", timeout=60, env={**os.environ, "A3_HOST": hosts})
        if missing := [text for text in ("free", "call ", "dark", "locked with") if text not in output]:
            raise Failed(f"the example in {language} does not print {missing}:\n{output}")
        note(f"the example in {language} runs on {'a secured' if is_secured else 'an open'} cluster")


def run_routed(cluster: Cluster) -> None:
    """Checks routing with one unresponsive address and one wrong path. Without it, nodes forward two thirds of the increments."""
    def forwarded() -> float:
        return float(sum(node.metric("a3_conditional_forwarded_total") for node in cluster.nodes))

    for language, (command, extension) in LANGUAGES.items():
        pathlib.Path(f"routed.{extension}").write_text(ROUTED[language])
        with socket.create_server(("127.0.0.1", 0)) as silent:
            first, *others = (node.http for node in cluster.nodes)
            before, calls = forwarded(), 0
            addresses = ",".join(f"127.0.0.1:{port}" for port in (first, silent.getsockname()[1], f"{first}/wrong", *others))
            run(command, f"routed.{extension}", addresses, timeout=120)
            silent.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                while True:
                    silent.accept()[0].close()
                    calls += 1
        count = forwarded() - before
        check(count < 100, f"the {language} client routes requests: nodes forwarded {count:.0f} of 400 increments")
        check(calls == 1, f"the client tries an unresponsive address only once (attempts: {calls})")


def lines(name: str) -> list[str]:
    path = pathlib.Path(f"{name}.txt")
    return path.read_text().splitlines() if path.exists() else []


def finish(processes: dict[str, subprocess.Popen[bytes]], seconds: float) -> None:
    wait_until("the clients exit", lambda: all(process.poll() is not None for process in processes.values()), seconds)
    raise_failures(processes)


def raise_failures(processes: dict[str, subprocess.Popen[bytes]]) -> None:
    for name, process in processes.items():
        if process.poll():
            raise Failed(f"{name} exited with code {process.returncode}:\n{pathlib.Path(f'{name}.log').read_text()[-6000:]}")


def start_tests() -> dict[str, subprocess.Popen[bytes]]:
    commands = {"python": ["venv/bin/python", "-m", "unittest", "test_store"], "js": ["node", "store.test.mjs"]}
    return {language: spawn(command, f"{language}.log") for language, command in commands.items()}


class Crowd:
    """A group of Python and JavaScript workers that prefer different nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        pathlib.Path("work.py").write_text(PYTHON)
        pathlib.Path("work.mjs").write_text(JAVASCRIPT)
        cluster.nodes[0].put("test/watched/old", b"1", consistency="all")
        self.watches = {f"watch-{language}": self.start(f"watch-{language}", language, 0) for language in LANGUAGES}
        wait_until("both watches are synced", lambda: all("synced" in lines(name) for name in self.watches), 30)
        roles = zip(["add"] * ADDERS + ["swap", "swap", "lock", "lock"], itertools.cycle(LANGUAGES))
        self.workers = {f"{role}-{n}": self.start(role, language, n) for n, (role, language) in enumerate(roles)}

    def start(self, role: str, language: str, number: int) -> subprocess.Popen[bytes]:
        command, extension = LANGUAGES[language]
        nodes = ",".join(f"127.0.0.1:{self.cluster.nodes[(number + n) % 3].http}" for n in range(3))
        return spawn([command, f"work.{extension}", role, str(LIMIT), nodes], f"{role}.log" if "watch" in role else f"{role}-{number}.log")

    def progress(self, seconds: float = 0) -> None:
        """Waits for at least `seconds`, and until every role has logged new results."""
        before, end = {role: len(lines(role)) for role in ("add", "swap", "lock")}, time.monotonic() + seconds

        def has_progress() -> bool:
            raise_failures(self.workers | self.watches)
            return time.monotonic() >= end and all(len(lines(role)) > count + 10 for role, count in before.items())

        wait_until("the add, swap and lock workers make progress", has_progress, 60, every=0.2)

    def fault(self, node: Node, is_killed: bool) -> None:
        self.progress()
        if is_killed:
            node.kill()
            self.progress()
            node.start()
        else:
            node.send(signal.SIGSTOP)
            self.progress(4)  # Clients retry elsewhere after 3 s, so the node resumes with their stale attempts still queued.
            node.send(signal.SIGCONT)
        node.wait_ready(30)

    def join(self) -> None:
        """Adds a node, which closes the watches with `gone`. The watchers are paused so that they miss a deletion."""
        first = self.cluster.nodes[0]
        for watch in self.watches.values():
            watch.send_signal(signal.SIGSTOP)
        http, grpc = free_ports(2)
        node = Node(4, http, grpc, self.cluster.folder, {name: first.settings[name] for name in ("SEEDS", "CLUSTER_CA")})
        self.cluster.nodes.append(node)
        node.start().wait_ready(60)
        begin = time.monotonic()
        wait_until("the join completes", lambda: all(map(has_joined, self.cluster.nodes)), 300, every=0.2)
        say(f"      {node.name} has joined after {time.monotonic() - begin:.0f} s")
        wait_until("a key is deleted", lambda: first.delete("test/watched/old").ok, 30)
        for watch in self.watches.values():
            watch.send_signal(signal.SIGCONT)
        self.progress()

    def value(self, key: str) -> int:
        return int(self.cluster.nodes[0].get(f"test/{key}", consistency="linearizable").body)

    def verify(self) -> None:
        pathlib.Path("stop").touch()
        finish(self.workers, 90)
        numbers = collections.defaultdict(list)
        for counter, number in map(str.split, lines("add")):
            numbers[counter].append(int(number))
        sums, total = sorted(numbers.pop("sum")), self.value("sum")
        check(sums == list(range(1, total + 1)), f"{len(sums):,} increments add up to {total:,}, and each returned a unique value")
        for counter, passed in numbers.items():
            value, is_last = self.value(f"limited/{counter}"), int(counter) == len(numbers) - 1
            if sorted(passed) != list(range(1, value + 1)) or value > LIMIT or (value < LIMIT and not is_last):
                raise Failed(f"the limited counter {counter} is {value}, and these increments succeeded: {sorted(passed)}")
        check(len(numbers) > 1, f"with max={LIMIT}, exactly {LIMIT} increments succeeded on each of {len(numbers) - 1} counters")
        swaps = self.value("watched/swaps")
        check(sorted(map(int, lines("swap"))) == list(range(1, swaps + 1)), f"each of {swaps:,} swaps was applied exactly once")
        acquired, released = lines("lock")[::2], lines("lock")[1::2]
        check(
            acquired == released == sorted(set(acquired)),
            f"the lock had {len(acquired):,} holders, one at a time, with increasing fencing tokens",
        )
        for name, watch in self.watches.items():
            wanted = {f"put test/watched/swaps {swaps}", "put test/watched/old 1", "delete test/watched/old"}
            wait_until(f"{name} reports {wanted}", lambda name=name, wanted=wanted: wanted <= set(lines(name)), 45)
            watch.kill()
            values = [int(line.split()[2]) for line in lines(name) if line.startswith("put test/watched/swaps")]
            is_sound = values == sorted(set(values)) and lines(name).count("synced") > 1
            check(is_sound, f"{name} recovered from `gone` and reported the values in order, including the final value and the deletion")


def has_joined(node: Node) -> bool:
    response = node.ask("GET", "/cluster/ring")
    return bool(response.ok and len(response.json()["members"]) == 4 and not response.json().get("moving"))


def crowd(cluster: Cluster, seconds: float) -> None:
    say(f"{ADDERS} clients increment one key for {seconds:.0f} s while nodes are killed, paused and added")
    clients, faults = Crowd(cluster), 0
    end = time.monotonic() + seconds
    while faults < 3 or time.monotonic() < end:
        clients.fault(cluster.nodes[faults % 3], is_killed=faults % 2 == 0)
        faults += 1
        if faults == 2:
            clients.join()
    say(f"      {faults} faults and a join")
    clients.verify()


@contextlib.contextmanager
def secured(**settings: str) -> Iterator[Cluster]:
    """Starts a secured cluster and sets the environment variables that clients need to reach it."""
    with contextlib.closing(Cluster(rf=3, **settings)) as cluster:
        ca = cluster.start_for_load(is_secured=True)
        pathlib.Path("ca.pem").write_text(run(program(), "ca", "cert", ca))
        os.environ.update(A3_TOKEN=create_token(cluster.nodes[0], ca, "clients", *(f"--write={prefix}" for prefix in PREFIXES)),
                          A3_HOST=",".join(f"127.0.0.1:{node.http}" for node in cluster.nodes), A3_CA_FILE="ca.pem")
        yield cluster


@pytest.mark.gate
def test_packages() -> None:
    """The examples in docs/clients.md run, and the tests of both packages pass."""
    with Cluster(rf=3, REQUEST_TIMEOUT="10s") as cluster:
        run_examples(cluster, is_secured=False)
    with secured(REQUEST_TIMEOUT="10s") as cluster:
        run_examples(cluster, is_secured=True)
        finish(start_tests(), 300)


def test_killed_node() -> None:
    """Both packages pass their tests even if their preferred node is killed while they hold a lock."""
    with secured() as cluster:
        first, tests = cluster.nodes[0], start_tests()
        wait_until("a test holds a lock", lambda: b'"value":"locked"' in first.ask("GET", "/kv?prefix=test%2F&values=true").body
                   or any(test.poll() is not None for test in tests.values()), 60)
        first.kill()
        finish(tests, 300)


def test_routes() -> None:
    """Both clients send most requests to a home replica."""
    with Cluster(rf=3) as cluster:
        run_routed(cluster)


def test_crowd(options: argparse.Namespace) -> None:
    """Clients in both languages increment, swap, lock and watch keys while nodes are killed, paused and added."""
    with secured() as cluster:
        crowd(cluster, 20 if options.ci else 600)
