"""The tests in examples/exercises accept correct solutions and reject wrong ones, using the installed package."""

import argparse
import os
import pathlib
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import ROOT, note, program
from packages import LEFT_BY_TOOLS, python_app

EXERCISES = pathlib.Path(ROOT, "examples", "exercises")
ANSWERS = pathlib.Path(ROOT, "tests", "system", "exercises")
# A run spends much of its time waiting for faults to take effect.
CONCURRENT_RUNS = 3

# The guarantee that each exercise's starter code breaks, and the timeline pictures that show the violation.
FAILURES = {
    "counter": ("each visit counts exactly once", {"visits"}),
    "lock": ("the report of the last lock holder survives", {"report-004", "locks-report-004"}),
    "cart": ("the cart keeps every item", {"carts-ada-04"}),
}
# The wrong answers that break a different guarantee than their exercise does.
OTHER_GUARANTEES = {
    "wrong_compares_counts": "each visit gets its own number",
    "wrong_never_retries": "each visit gets its own number",
    "wrong_no_lock": "the workers share one lock",
    "wrong_retries_forever": "every call finishes",
    "wrong_needs_majority": "the program stays available",
    "wrong_open_prefix": "the cart holds only what its user added",
}


def check_answer(python: str, name: str, answer: pathlib.Path, directory: pathlib.Path) -> None:
    shutil.copytree(EXERCISES, directory, ignore=LEFT_BY_TOOLS)
    shutil.copy(answer, directory / f"{name}.py")

    command = (python, "-m", "pytest", f"test_{name}.py")
    result = subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True, timeout=300, check=False)
    report = f"{answer}:\n{result.stdout}"
    for saved in set(re.findall(r"(/\S+/a3-timelines-\w+)/", report)):
        shutil.rmtree(saved)

    guarantee, pictures = FAILURES[name]
    is_as_given = answer.parent == EXERCISES
    if is_as_given or answer.stem.startswith("wrong_"):
        assert f"Broken guarantee: {OTHER_GUARANTEES.get(answer.stem, guarantee)}" in report, report
    else:
        assert result.returncode == 0, report
    if is_as_given:
        assert set(re.findall(r"/\d-(\S+)\.svg", report)) == pictures, report


@pytest.mark.alone  # The concurrent runs saturate two cores, so clients of other cases would time out.
@pytest.mark.parametrize("name", FAILURES)
def test_answers(name: str, tmp_path: pathlib.Path, options: argparse.Namespace) -> None:
    """The starter code and every wrong answer fail, and every correct answer passes, ten times in a row."""
    os.environ["A3_BINARY"] = os.path.abspath(program())
    python = python_app(tmp_path, "pytest==9.2.0")
    answers = [EXERCISES / f"{name}.py", EXERCISES / "solutions" / f"{name}.py", *sorted((ANSWERS / name).glob("*.py"))]
    rounds = 1 if options.ci else 10

    def check_run(number: int) -> None:
        check_answer(python, name, answers[number % len(answers)], tmp_path / str(number))

    with ThreadPoolExecutor(CONCURRENT_RUNS) as pool:
        list(pool.map(check_run, range(rounds * len(answers))))
    note(f"{len(answers)} answers got the expected verdict in {rounds} of {rounds} rounds")
