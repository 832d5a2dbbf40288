"""Records each case's outcome and times, so that a run can be resumed and its slowest cases can be found.

Each selection of cases and inputs has its own journal under target/scripts/runs/, so repeating one case does not affect a
full run, and a run with a new seed never resumes an earlier one.
"""

import csv
import pathlib
import re
from dataclasses import dataclass

from cluster import WORK


@dataclass
class Entry:
    case: str
    outcome: str
    seconds: float
    cpu_seconds: float


class Journal:
    def __init__(self, selection: str) -> None:
        name = re.sub(r"[^\w.]+", "-", selection).strip("-")[:100]
        self.path = pathlib.Path(WORK, "runs", f"{name}.csv")
        self.path.parent.mkdir(parents=True, exist_ok=True)

    def clear(self) -> None:
        self.path.unlink(missing_ok=True)

    def append(self, entry: Entry) -> None:
        with self.path.open("a", newline="") as file:
            csv.writer(file).writerow([entry.case, entry.outcome, f"{entry.seconds:.1f}", f"{entry.cpu_seconds:.1f}"])

    def entries(self) -> list[Entry]:
        """Returns the latest entry of each case."""
        rows = csv.reader(self.path.read_text().splitlines() if self.path.exists() else [])
        latest = {case: Entry(case, outcome, float(seconds), float(cpu_seconds)) for case, outcome, seconds, cpu_seconds in rows}
        return list(latest.values())

    def passed_cases(self) -> set[str]:
        return {entry.case for entry in self.entries() if entry.outcome == "passed"}
