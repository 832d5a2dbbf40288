"""The exercises of examples/exercises, with the installed package."""

import argparse
import os
import pathlib
import re
import shutil
import subprocess

import pytest
from cluster import ROOT, note, program, run
from packages import LEFT_BY_TOOLS, python_app

# The message with which each exercise fails, and the picture that shows why.
FAILURES = {
    "counter": ("two visits must count as two", "visits.svg"),
    "lock": ("a worker that lost its lock must not overwrite the report", "report.svg"),
    "cart": ("the cart must keep every item", "carts-ada.svg"),
}


@pytest.mark.parametrize("name", FAILURES)
def test_solution(name: str, tmp_path: pathlib.Path, options: argparse.Namespace) -> None:
    """An exercise fails as given and passes with its solution, ten times in a row."""
    os.environ["A3_BINARY"] = os.path.abspath(program())
    command = (python_app(tmp_path, "pytest==9.2.0"), "-m", "pytest", f"test_{name}.py")
    given = shutil.copytree(pathlib.Path(ROOT, "examples", "exercises"), tmp_path / "given", ignore=LEFT_BY_TOOLS)
    solved = shutil.copytree(given, tmp_path / "solved")
    shutil.copy(given / "solutions" / f"{name}.py", solved)
    message, picture = FAILURES[name]
    rounds = 1 if options.ci else 10
    for _ in range(rounds):
        report = subprocess.run(command, cwd=given, stdout=subprocess.PIPE, text=True, timeout=300, check=False).stdout
        assert f"AssertionError: {message}" in report and "1 failed, 1 passed" in report, report
        saved = re.search(rf"(/\S+/a3-timelines-\w+)/\d-{picture}", report)
        assert saved, report
        shutil.rmtree(saved[1])
        assert "2 passed" in run(*command, cwd=solved)
    note(f"it failed as given and passed with its solution in {rounds} of {rounds} rounds")
