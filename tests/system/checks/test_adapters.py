"""Random concurrent calls of Keyv, express-session and Django match a model on the default cluster, while nodes fail and lose responses."""

import argparse
import collections
import contextlib
import functools
import itertools
import json
import math
import os
import pathlib
import random
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
from a3_store.testing import Cluster
from apps.adapter_model import Call, Faults, violation
from cluster import check, note, program
from packages import CLIENTS, node_app, python_app
from release import Release

pytestmark = pytest.mark.alone

PROCESSES_PER_LANGUAGE = 3
PHASES = ("healthy", "kill", "heal", "pause", "heal")
# A key's calls start within this many seconds of its phase's fault.
PHASE_SECONDS = 2
LIFETIME = 3600
SHORT_LIFETIME = 3
# In every phase, running nodes lose a write's response at this interval, in seconds.
DROP_INTERVAL = 0.3
POLLS_MAX = 40
CLIENT_TIMEOUT = 4
REPLY_TIMEOUT = 120

# Each process runs one of these for a key. `refill` sets the key as soon as it is gone.
CACHE_PROGRAMS = [["delete"], ["delete"], ["delete", "get"], ["refill"], ["refill"], ["set"], ["set", "delete"], ["get", "get"]]
SESSION_PROGRAMS = [["set"], ["set", "get"], ["get", "set"], ["get", "get"], ["logout", "get"]]
# Half of the keys get a combination that is known to be hard.
HARD_PROGRAMS = {
    "delete": [[["delete"]], [["delete"], ["refill"]], [["delete"], ["delete"], ["delete"]]],
    "logout": [[["logout"], ["set", "get"], ["set"]]],
    "touch": [[["set"], ["touch"], ["touch"]]],
}
PROGRAMS = {
    "keyv": CACHE_PROGRAMS,
    "django": CACHE_PROGRAMS,
    "express-session": [*SESSION_PROGRAMS, ["touch"], ["touch"], ["touch", "touch"], ["get", "touch"]],
    "django-session": SESSION_PROGRAMS,
}


def random_programs(adapter: str, rng: random.Random) -> list[list[str]]:
    programs = PROGRAMS[adapter]
    if rng.random() < 0.5:
        return rng.choices(programs, k=rng.randint(1, PROCESSES_PER_LANGUAGE))

    names = dict.fromkeys(itertools.chain.from_iterable(programs))
    return rng.choice([combination for name in names for combination in HARD_PROGRAMS.get(name, [])])


class Process:
    """A process of the application, which runs any number of calls at once."""

    def __init__(self, child: "subprocess.Popen[str]") -> None:
        self._child = child
        self._replies: list[Future[dict[str, Any]]] = []
        self._input = threading.Lock()
        threading.Thread(target=self._read_replies, daemon=True).start()

    def ask(self, *call: object) -> dict[str, Any]:
        reply: Future[dict[str, Any]] = Future()
        with self._input:
            self._replies.append(reply)
            print(json.dumps([len(self._replies) - 1, *call]), file=self._child.stdin, flush=True)
        return reply.result(REPLY_TIMEOUT)

    def _read_replies(self) -> None:
        for reply in map(json.loads, self._child.stdout or ()):
            self._replies[reply["number"]].set_result(reply)


class Key:
    """A cache entry or a session, with its random programs and the history of their calls."""

    def __init__(self, adapter: str, name: str, processes: list[Process], rng: random.Random) -> None:
        self.adapter = adapter
        self.name = name
        self.calls: list[Call] = []
        self._processes = rng.sample(processes, len(processes))
        self._programs = random_programs(adapter, rng)
        self._delay = rng.uniform(0, PHASE_SECONDS)
        self._offsets = [rng.choice([0, 0, 0.003, 0.02]) for _ in self._programs]
        self._is_extended = adapter == "express-session" and rng.random() < 0.4
        self._numbers = itertools.count(1)

    def create(self) -> None:
        """Some sessions outlive their first lifetime, only because they were touched."""
        first = self._processes[0]
        if self._is_extended:
            created = self.call(first, "create", SHORT_LIFETIME)
            if self.call(first, "touch").end < created.start + SHORT_LIFETIME - 1:
                time.sleep(SHORT_LIFETIME)
                return
        self.call(first, "create", LIFETIME)

    def run(self) -> None:
        time.sleep(self._delay)
        with ThreadPoolExecutor(len(self._programs)) as pool:
            list(pool.map(self._run_program, self._processes, self._programs, self._offsets))
        self.read()

    def read(self) -> Call:
        return self.call(self._processes[-1], "get")

    def call(self, process: Process, name: str, lifetime: float | None = None) -> Call:
        # Each touch asks for more time than the calls before it, so that it has to write.
        number = next(self._numbers)
        lifetime = lifetime or LIFETIME * (2 * number if name == "touch" else 1)

        start = time.monotonic()
        reply = process.ask(self.adapter, name, self.name, f"v{number}", lifetime)
        end = math.inf if "error" in reply else time.monotonic()
        call = Call(name, f"v{number}", start, end, reply.get("error", reply.get("result")))
        self.calls.append(call)
        return call

    def _run_program(self, process: Process, names: list[str], offset: float) -> None:
        time.sleep(offset)
        for name in names:
            if name == "refill":
                self._refill(process)
            else:
                self.call(process, name)

    def _refill(self, process: Process) -> None:
        for poll in range(POLLS_MAX):
            if self.call(process, "get").result is None:
                break
            time.sleep(poll**2 / 20_000)
        self.call(process, "set")

    def __str__(self) -> str:
        zero = self.calls[0].start
        lines = [f"  {call.start - zero:7.3f} {call.end - zero:7.3f} {call.name} {call.value}: {call.result}" for call in self.calls]
        return "\n".join([f"{self.adapter} {self.name}", *lines])


@contextlib.contextmanager
def application(folder: pathlib.Path, clients: pathlib.Path) -> Iterator[tuple[Cluster, dict[str, list[Process]]]]:
    """Yields a default cluster, and the processes that use each adapter."""
    node_app(folder, "express-session@1.19.0", clients=clients)
    python = python_app(folder, "django==5.2.20", clients=clients)
    for name in ("js/tests/remote-adapters.mjs", "python/tests/remote_adapters.py"):
        shutil.copy(CLIENTS / name, folder)

    os.environ["A3_BINARY"] = program()
    with contextlib.closing(Cluster(copies=2)) as cluster, contextlib.ExitStack() as stack:
        def start(number: int, *command: str) -> Process:
            addresses = cluster.addresses[number:] + cluster.addresses[:number]
            environment = {**os.environ, **cluster.env, "A3_HOST": ",".join(addresses)}
            child = subprocess.Popen(command, cwd=folder, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.enter_context(child)
            stack.callback(child.kill)
            return Process(child)

        js = [start(number, "node", "remote-adapters.mjs") for number in range(PROCESSES_PER_LANGUAGE)]
        django = [start(number, python, "remote_adapters.py") for number in range(PROCESSES_PER_LANGUAGE)]
        yield cluster, {adapter: django if adapter.startswith("django") else js for adapter in PROGRAMS}


def with_each(keys: list[Key], work: Callable[[Key], object], meanwhile: Callable[[], None] = lambda: None) -> None:
    with ThreadPoolExecutor(len(keys)) as pool:
        results = pool.map(work, keys)
        meanwhile()
        list(results)


def run_phases(cluster: Cluster, processes: dict[str, list[Process]], seed: int, key_count: int) -> tuple[list[Key], Faults]:
    """Creates each phase's keys before its fault, and injects the fault among their calls."""
    rng = random.Random(seed)
    faults = Faults([], [])
    all_keys: list[Key] = []

    def inject(phase: str) -> None:
        start = time.monotonic()
        nodes = rng.sample([1, 2, 3], 3)
        if phase == "heal":
            cluster.heal()
        elif phase != "healthy":
            getattr(cluster, phase)(nodes.pop())
            faults.onsets.append((start, time.monotonic()))
            faults.outages.append((start, math.inf))

        for node in itertools.islice(itertools.cycle(nodes), round(PHASE_SECONDS / DROP_INTERVAL)):
            cluster.drop(node)
            time.sleep(DROP_INTERVAL)

    for number, phase in enumerate(PHASES):
        names = [f"{phase}-{number}-{index}" for index in range(key_count)]
        keys = [Key(adapter, name, processes[adapter], rng) for adapter in PROGRAMS for name in names]
        with_each(keys, Key.create)
        with_each(keys, Key.run, functools.partial(inject, phase))
        all_keys += keys

    # On an overloaded machine, any node may stall. A call that has timed out shows when.
    timeouts = [call for key in all_keys for call in key.calls if call.has_failed and "overtaken" not in str(call.result)]
    stalls = [(call.start, call.start + CLIENT_TIMEOUT) for call in timeouts]
    note(f"{len(stalls)} calls have timed out")
    faults.onsets += stalls
    faults.outages += stalls
    return all_keys, faults


def violations(folder: pathlib.Path, clients: pathlib.Path, options: argparse.Namespace) -> list[tuple[str, Key]]:
    with application(folder, clients) as (cluster, processes):
        keys, faults = run_phases(cluster, processes, options.seed, 15 if options.ci else 40)
        last_reads = {key: key.read() for key in keys}
        found = [(rule, key) for key in keys if (rule := violation(key.calls, faults))]

        calls = [call for key in keys for call in key.calls]
        errors = collections.Counter(re.sub(r"\d{3,}", "N", str(call.result))[:90] for call in calls if call.has_failed)
        check(errors.total() < len(calls) / 20, f"{errors.total()} of {len(calls)} calls failed: {errors.most_common(5)}")

        for adapter in ("keyv", "express-session"):
            values = {key.name: read.result for key, read in last_reads.items() if key.adapter == adapter and read.result}
            check(processes[adapter][0].ask(adapter, "all")["result"] == values, f"{adapter} lists its values, and nothing else")

        permanent = {entry.key for entry in cluster.connect().list() if not entry.expires_at}
        check(permanent <= {f"keyv//{key.name}" for key in keys}, "every key that the adapters have added expires")

    for summary, count in collections.Counter(f"{key.adapter}: {rule}" for rule, key in found).items():
        note(f"{summary} ({count} keys)")
    return found


def test_model(tmp_path: pathlib.Path, options: argparse.Namespace) -> None:
    """No confirmed write is lost, no logout is undone, a lone delete returns true, and at most one of several does."""
    found = violations(tmp_path, CLIENTS, options)

    assert not found, "\n".join(f"{rule}: {key}" for rule, key in found[:5])


def test_known_faults(tmp_path: pathlib.Path, options: argparse.Namespace) -> None:
    """The model finds the faults of the packages of 0.13.0."""
    found = violations(tmp_path, Release("0.13.0", tmp_path).clients(), options)

    adapters = {key.adapter for _, key in found}
    check(adapters >= {"keyv", "express-session", "django"}, f"these adapters break a rule: {sorted(adapters)}")
