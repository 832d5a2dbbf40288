"""Builds and runs the simulator for `run-seeds` and `run-plants`."""

import json
import os
import pathlib
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[2]


def build(tree: pathlib.Path = ROOT, *options: str | os.PathLike[str],
          profile: str = "quick") -> str | None:
    """Builds the simulator of a source tree and returns its path; `None` if it does not compile."""
    command = ["cargo", "test", "--profile", profile, "--locked", "--package", "a3-sim", "--no-run",
               "--message-format=json", *options]
    built = subprocess.run(command, check=False, cwd=tree, stdout=subprocess.PIPE, text=True)
    for line in built.stdout.splitlines():
        message = json.loads(line) if line.startswith("{") else {}
        if message.get("reason") == "compiler-message" and message["message"]["level"] == "error":
            print(message["message"]["rendered"], file=sys.stderr)
        if message.get("executable") and message["target"]["name"] == "sim":
            return str(message["executable"])
    return None


def run(simulator: str, tree: pathlib.Path, first: int, end: int,
        kind: str | None = None) -> subprocess.CompletedProcess[str]:
    """Runs the seeds in `range(first, end)`, optionally only those of one `kind`."""
    environment = {**os.environ, "SIM_SEEDS": f"{first}..{end}"}
    if kind:
        environment["SIM_ONLY"] = kind
    command = [simulator, "--exact", "every_seed_holds", "--nocapture"]
    return subprocess.run(command, check=False, cwd=tree, env=environment, text=True,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
