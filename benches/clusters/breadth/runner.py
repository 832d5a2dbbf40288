"""Selects the features from the command line, and measures them."""

import argparse
import contextlib
import fnmatch
import os
import sys
import time

import etcd_member
from cluster import Failed, Skipped, program, say
from cluster import run as run_command
from faults.network import Network
from turns import take_turns

from .clients import command_line, javascript
from .feature import Feature
from .report import Row, table
from .rows import GROUPS
from .stores import Stores

# An even number, so that each side goes first equally often.
ROUNDS = 4
SIZES = {"small": slice(1), "large": slice(-1, None), "all": slice(None)}


def arguments(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("names", nargs="*", default=["*"], metavar="NAME", help="features to measure, or patterns such as 'js-*' (all)")
    parser.add_argument("--list", action="store_true", help="list the features instead of measuring them")
    parser.add_argument("--size", choices=SIZES, default="all", help="which inputs to use (all)")
    parser.add_argument("--copies", type=int, choices=(2, 3), default=3, help="number of replicas in a3.store; etcd always has three (3)")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help=f"number of times to measure each side ({ROUNDS})")
    options = parser.parse_args()

    known = [feature.name for group in GROUPS for feature in group]
    for pattern in options.names:
        if not fnmatch.filter(known, pattern):
            parser.error(f"no feature matches {pattern}; --list shows their names")
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    return options


def selected(group: list[Feature], patterns: list[str]) -> list[Feature]:
    return [feature for feature in group if any(fnmatch.fnmatch(feature.name, pattern) for pattern in patterns)]


def measure(stores: Stores, feature: Feature, size: int, rounds: int) -> list[Row]:
    warmups = 1 if feature.has_warmup else 0
    try:
        samples = take_turns(warmups + rounds, (feature.measure, feature.baseline), lambda side: side(stores, size))
    except Failed as problem:
        raise Failed(f"{feature.name}, {feature.inputs.describe(size)}: {problem}") from None
    return [Row(feature, size, metric, samples[warmups:]) for metric in samples[0][0]]


def measure_group(group: list[Feature], options: argparse.Namespace) -> list[Row]:
    """Prints each row to stderr as soon as it is known."""
    rows = []
    with Stores(options.copies) as stores:
        for feature in selected(group, options.names):
            for size in feature.inputs.sizes[SIZES[options.size]]:
                measured = measure(stores, feature, size, options.rounds)
                print(*measured, sep="\n", file=sys.stderr)
                rows += measured
    return rows


def install() -> None:
    # Test clusters find the binary through this variable.
    os.environ["A3_BINARY"] = program("release")
    etcd_member.executable()
    command_line.etcdctl_executable()
    javascript.node_modules()


def run(description: str) -> None:
    options = arguments(description)
    if options.list:
        for feature in (feature for group in GROUPS for feature in selected(group, options.names)):
            say(f"{feature.name:<28}{' and '.join(map(feature.inputs.describe, feature.inputs.sizes))}, beside {feature.baseline_name}")
        return

    install()
    began = time.monotonic()
    with contextlib.ExitStack() as stack:
        # A private network keeps the clusters apart from others on this machine, but only root can have one.
        with contextlib.suppress(Skipped):
            stack.enter_context(Network())
        rows = [row for group in GROUPS for row in measure_group(group, options)]

    say(f"\n{table(rows)}\n")
    version = run_command(program(), "--version").strip()
    say(f"Measured {version} with {options.copies} copies beside {etcd_member.label()} in {time.monotonic() - began:.0f} s.")
    say("Results are medians. A ratio is a3.store's result divided by the baseline's in the same round, so lower is better.")
