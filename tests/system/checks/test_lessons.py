"""`a3 learn --check` on real nodes: the built-in lessons, and the lesson files of a release."""

import contextlib
import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import SETTINGS, adjacent_ports, program, run, say
from release import Release, since

# Lessons mostly wait, so a few clusters run side by side. More would starve each other on two cores.
LESSONS_PER_CLUSTER = 7
# Some lessons add nodes.
NODES_MAX = 8


def check_in_one_cluster(lessons: list[str]) -> None:
    environment = {name: value for name, value in os.environ.items() if name not in SETTINGS}
    # A test machine may be much busier than a learner's.
    environment["REQUEST_TIMEOUT"] = "10s"

    with contextlib.ExitStack() as held:
        port = adjacent_ports(2 * NODES_MAX, held)
        ports = [f"--base-port={port}", f"--mesh-base-port={port + NODES_MAX}"]
        output = run(program(), "learn", "--check", *lessons, *ports, env=environment)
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


@pytest.mark.parametrize("release", since("0.5.0"), indirect=True)
def test_released(release: Release) -> None:
    """A release's lessons pass unchanged. They stand in for the lessons that its users wrote."""
    files = release.sources("docs/learn").glob("[0-9]*.md")
    check_in_random_order(sorted(map(str, files)))
