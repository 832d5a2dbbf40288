"""Runs your program under many schedules, and explains the first one that breaks a guarantee.

A schedule is one order in which things can happen. Only one worker runs at a time, and the test
decides where it pauses, so a race that is rare in production happens in every run.
"""

import importlib.util
import json
import re
import tempfile
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from a3_store.testing import Cluster

# A worker is considered stuck if it needs more steps than this, or more seconds for one turn.
STEPS_MAX = 30
TURN_TIMEOUT = 30

TIMELINES_MAX = 5


def load(name: str) -> ModuleType:
    """Imports a copy of your program with its own variables, as if on another machine."""
    spec = importlib.util.find_spec(name)
    assert spec and spec.loader, f"{name}.py is missing"
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


class Schedule:
    """One run of your program. It has its own key, so that its timeline shows no other run."""

    def __init__(self, cluster: Cluster, key: str, pauses: tuple[int, ...] = ()) -> None:
        self.cluster = cluster
        self.key = key
        self.pauses = pauses
        self.log: list[str] = []
        self.first_turn_steps: list[int] = []

    def call(self, name: str, function: Callable[..., Any], *arguments: object) -> Any:
        """Runs a function of your program without pausing it, and returns its result."""
        worker = Worker(self, name, function, *arguments)
        worker.take_turn()
        return worker.result()

    def interleave(self, *workers: "Worker") -> None:
        """Runs each worker until its pause, if it has one, and then lets each one finish."""
        pauses = iter(self.pauses)
        for worker in workers:
            worker.take_turn(pause_at=next(pauses, None))
            self.first_turn_steps.append(worker.steps)

        for worker in workers:
            worker.take_turn()

    def require(self, holds: bool, guarantee: str, outcome: str) -> None:
        """Fails the test unless the guarantee holds."""
        if holds:
            return

        lines = [f"Broken guarantee: {guarantee}.", outcome, "", "Schedule:"]
        lines += [f"  {event}" for event in self.log]
        lines += ["", "Timelines:"]
        lines += [f"  {path}" for path in self.save_timelines()] or ["  none"]
        pytest.fail("\n".join(lines), pytrace=False)

    def save_timelines(self) -> Iterator[Path]:
        # Deleted keys, such as a released lock, appear only among the recently used ones.
        recent = json.loads(self.cluster.run("dev", "timeline", "-o", "json"))
        all_keys = {item["key"] for item in recent}.union(self.cluster.connect(3).keys(""))
        keys = sorted(key for key in all_keys if self.key in key)

        directory = tempfile.mkdtemp(prefix="a3-timelines-")
        for number, key in enumerate(keys[:TIMELINES_MAX], 1):
            path = Path(directory, f"{number}-{re.sub('[^A-Za-z0-9]+', '-', key)[:60]}.svg")
            self.cluster.timeline(key).save(path)
            yield path


def interleavings(cluster: Cluster, name: str) -> Iterator[Schedule]:
    """Yields the schedules without a pause, then with one paused worker, and then with two.

    This is a breadth-first search: each run reveals the steps at which the next worker can pause.
    """
    queue: deque[tuple[int, ...]] = deque([()])
    number = 0
    while queue:
        number += 1
        pauses = queue.popleft()
        schedule = Schedule(cluster, f"{name}-{number:03}", pauses)
        yield schedule

        if len(pauses) < len(schedule.first_turn_steps):
            steps = schedule.first_turn_steps[len(pauses)]
            queue.extend((*pauses, step) for step in range(1, steps + 1))


def step(action: str) -> None:
    """Announces the current worker's next action, before which the schedule may pause it."""
    thread = threading.current_thread()
    if isinstance(thread, Worker):
        thread.step(action)


class Worker(threading.Thread):
    """A call of your program that runs only when the test gives it a turn."""

    def __init__(
        self, schedule: Schedule, name: str, function: Callable[..., Any], *arguments: object
    ) -> None:
        super().__init__(name=name, daemon=True)
        self.schedule = schedule
        self.function = function
        self.arguments = arguments

        self.steps = 0
        self.pause_at = STEPS_MAX
        self.was_paused = False
        self.is_done = False
        self.value: Any = None
        self.error = ""

        self.turn_started = threading.Semaphore(0)
        self.turn_ended = threading.Semaphore(0)
        self.start()

    def take_turn(self, pause_at: int | None = None) -> None:
        """Lets the worker run until it finishes, or until just before the given step."""
        if self.is_done:
            return

        self.pause_at = pause_at or STEPS_MAX
        self.turn_started.release()
        has_stopped = self.turn_ended.acquire(timeout=TURN_TIMEOUT)

        guarantee = "every call finishes, even if another worker is paused or cut off"
        outcome = f"{self.name} is still running after"
        self.schedule.require(has_stopped, guarantee, f"{outcome} {TURN_TIMEOUT} s.")
        self.schedule.require(self.steps < STEPS_MAX, guarantee, f"{outcome} {STEPS_MAX} steps.")

    def result(self) -> Any:
        """Returns the result of a call that must not have raised an exception."""
        self.schedule.require(not self.error, "the program stays available", self.error)
        return self.value

    def run(self) -> None:
        self.turn_started.acquire()
        try:
            self.value = self.function(*self.arguments)
        except Exception as error:  # noqa: BLE001 (The test decides whether it may give up.)
            self.error = traceback.format_exc(limit=2, chain=False).rstrip()
            self.schedule.log.append(f"{self.name} raises {type(error).__name__}")

        self.is_done = True
        self.turn_ended.release()

    def step(self, action: str) -> None:
        self.steps += 1
        if self.steps == self.pause_at:
            self.schedule.log.append(f"{self.name} pauses")
            self.was_paused = True
            self.turn_ended.release()
            self.turn_started.acquire()
            self.schedule.log.append(f"{self.name} wakes up")

        self.schedule.log.append(f"{self.name} {action}")
