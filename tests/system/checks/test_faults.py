#!/usr/bin/env python3
"""Real processes and real faults: nothing acknowledged may be lost, and the cluster must say what it does.

Each case starts a cluster of its own on loopback and ends it. `tests/system/run faults --list` names the cases. Exit codes: 0 all
of them hold, 1 one does not, 77 none failed but one could not be run here.
"""

import argparse
import time

from cluster import Failed, Skipped, main, say
from faults import CASES, LONG, NOT_IN_CI
from simulator import turn


def body():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("cases", nargs="*", metavar="case", help="which to run (default: all)")
    parser.add_argument("--list", action="store_true", help="name the cases and what they show")
    parser.add_argument("--ci", action="store_true", help=f"smaller numbers, every third of the long cases, and not {' or '.join(NOT_IN_CI)} unless named")
    parser.add_argument("--requests", type=int, help="requests in `memory` (1,000,000; with --ci 200,000)")
    parser.add_argument("--keys", type=int, help="keys in `million` and `listing-million` (1,000,000; with --ci 100,000)")
    parser.add_argument("--minutes", type=int, default=10, help="of faults in `soak` (10; at least 6)")
    parser.add_argument("--seed", type=int, default=1, help="of what is drawn by chance: whom a fault hits, and when")
    options = parser.parse_args()
    options.requests = options.requests or (200_000 if options.ci else 1_000_000)
    options.keys = options.keys or (100_000 if options.ci else 1_000_000)
    if options.list:
        for name, case in CASES.items():
            say(f"{name:<14} {case.__doc__.splitlines()[0]}")
        return
    unknown = [name for name in options.cases if name not in CASES]
    if unknown:
        raise Failed(f"no such case: {', '.join(unknown)} (there are {', '.join(CASES)})")
    failed, skipped = [], []
    left_out = {*NOT_IN_CI, *LONG} - {*LONG[turn(3)::3]} if options.ci else set()
    for name in options.cases or [name for name in CASES if name not in left_out]:
        say(f"\n{name}: {CASES[name].__doc__.splitlines()[0]}")
        begin = time.monotonic()
        try:
            CASES[name](options)
            say(f"  passed in {time.monotonic() - begin:.0f} s")
        except Failed as problem:
            say(f"  FAILED: {problem}")
            failed.append(name)
        except Skipped as why:
            say(f"  SKIPPED: {why}")
            skipped.append(name)
    if failed:
        raise Failed(", ".join(failed))
    if skipped:
        raise Skipped(f"{', '.join(skipped)}; the others hold")
    say("\nAll cases hold.")


main(body)
