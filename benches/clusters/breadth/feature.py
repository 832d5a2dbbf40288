"""Describes what the benchmark compares."""

import reprlib
from collections.abc import Callable
from dataclasses import dataclass

from cluster import Failed

from .stores import Stores

# The results of one measurement in seconds, by metric.
Sample = dict[str, float]
# Takes one measurement on an input of the given size.
Measure = Callable[[Stores, int], Sample]

TIME = "time"
CPU_TIME = "nodes' CPU time"


@dataclass(frozen=True)
class Inputs:
    sizes: tuple[int, ...]
    template: str

    def describe(self, size: int) -> str:
        return self.template.format(size)


VALUES = Inputs((100, 10_000), "{:,} bytes")
KEYS = Inputs((10, 1000), "{:,} keys")


@dataclass(frozen=True)
class Feature:
    """The table has a row for each size and each metric."""

    name: str
    inputs: Inputs
    measure: Measure
    baseline_name: str
    baseline: Measure
    # Short measurements need an extra round first, which warms up connections and caches.
    has_warmup: bool = True


def verify(what: str, actual: object, expected: object) -> None:
    """Stops the benchmark, so that a failure cannot pass as speed."""
    if actual != expected:
        raise Failed(f"{what}: expected {reprlib.repr(expected)}, but got {reprlib.repr(actual)}")
