"""Cases of a script that run at the same time, because most of them wait for clocks and not for a processor."""

import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable
from multiprocessing.synchronize import Semaphore

from cluster import Failed, die_with_parent, main, say

Case = Callable[..., None]


def run_together(cases: dict[str, Case], *arguments: object, at_once: int = 100) -> None:
    """Runs each case in a process of its own. Prints the output of each in one piece, in the order of the cases."""
    forking = multiprocessing.get_context("fork")
    turn = forking.Semaphore(at_once)
    with tempfile.TemporaryDirectory(prefix="a3-cases-") as folder:
        begin, running = time.monotonic(), {}
        for name, case in cases.items():
            log = os.path.join(folder, name)
            running[name] = forking.Process(target=_run, args=(log, turn, case, *arguments), daemon=True), log
            running[name][0].start()
        failed = []
        for name, (process, log) in running.items():
            process.join()
            say(f"\n{name}: {(cases[name].__doc__ or '').splitlines()[0]}")
            with open(log, errors="replace") as output:
                say(output.read().rstrip("\n"))
            if process.exitcode:
                failed.append(name)
    if failed:
        raise Failed(", ".join(failed))
    say(f"\nAll cases hold, after {time.monotonic() - begin:.0f} s.")


def _run(log: str, turn: Semaphore, case: Case, *arguments: object) -> None:
    die_with_parent()
    output = os.open(log, os.O_CREAT | os.O_WRONLY, 0o600)
    os.dup2(output, 1)
    os.dup2(output, 2)
    with turn:
        begin = time.monotonic()
        main(lambda: case(*arguments))
    say(f"  passed in {time.monotonic() - begin:.0f} s")
