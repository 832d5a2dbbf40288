"""Configures pytest for the system checks: their options, their names, and which of them may be skipped."""

import argparse
import multiprocessing
import os
import pathlib
import random
from collections.abc import Generator

import pytest
from cluster import die_with_parent, program
from release import COMMITS, Release


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("a3.store").addoption
    add("--only", default="", metavar="'CHECK [CASE...]'", help="run only this check, or only the named cases in it")
    add("--list", action="store_true", help="list the cases with their descriptions")
    add("--small", action="store_true", dest="ci", help="use fewer keys and rounds")
    add("--seed", type=int, default=1, help="random seed for fault targets, fault timing and generated requests (1)")
    add("--keys", type=int, help="store this many keys in the large cases of `faults` (1,000,000; with --small 100,000)")
    add("--requests", type=int, help="send this many requests in `faults memory` (1,000,000; with --small 200,000)")
    add("--minutes", type=int, default=10, help="run `faults soak` for this long (10; at least 6)")
    add("--picture", metavar="FOLDER", help="make `dashboards` and `learn` save the images for the docs in this directory")
    add("--write-types", action="store_true", help="let `lints` write clients/js/types from the JSDoc")


@pytest.fixture
def options(pytestconfig: pytest.Config) -> argparse.Namespace:
    chosen = pytestconfig.option
    chosen.keys = chosen.keys or (100_000 if chosen.ci else 1_000_000)
    chosen.requests = chosen.requests or (200_000 if chosen.ci else 1_000_000)
    return chosen


@pytest.fixture(params=COMMITS)
def release(request: pytest.FixtureRequest, tmp_path: pathlib.Path) -> Release:
    return Release(request.param, tmp_path)


def name_of(item: pytest.Item) -> tuple[str, str]:
    """Returns the check and case names: `test_upgrade.py::test_too_late[0.2.0]` is `upgrade too-late:0.2.0`.

    If a function is named after its file, the case is just its parameter: `faults pause`.
    """
    function, _, parameter = item.name.removesuffix("]").partition("[")
    check, case = (name.removeprefix("test_").replace("_", "-") for name in (item.path.stem, function))
    return check, ":".join(filter(None, ("" if case == check else case, parameter)))


def has_name(item: pytest.Item, name: str) -> bool:
    """Whether a name such as `upgrade`, `upgrade too-late` or `upgrade 0.2.0` includes this case."""
    check, case = name_of(item)
    return name.strip() in (check, *(f"{check} {part}" for part in (case, *case.split(":"))))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.option.only:
        return

    check, *cases = config.option.only.split()
    names = [f"{check} {case}" for case in cases] or [check]
    for name in names:
        # With --last-failed, pytest collects only the cases that failed.
        if not config.option.lf and not any(has_name(item, name) for item in items):
            raise pytest.UsageError(f"there is no `{name}`. Run tests/system/run without arguments for the list.")

    items[:] = [item for item in items if any(has_name(item, name) for name in names)]


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    if session.config.option.list:
        for item in session.items:
            assert isinstance(item, pytest.Function)
            case = item.callspec.params.get("case", item.function) if hasattr(item, "callspec") else item.function
            print(f"{' '.join(name_of(item)):<32} {(case.__doc__ or item.module.__doc__).splitlines()[0]}")
        return True

    if not session.config.option.collectonly and not all(item.get_closest_marker("no_program") for item in session.items):
        program()  # Build once for all cases, before any of them gives up network access.
    return None


def pytest_runtest_setup(item: pytest.Item) -> None:
    die_with_parent()
    random.seed(item.config.option.seed)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fails a skipped case unless A3_MAY_SKIP lists it, so that a green run means that every case ran."""
    report = yield
    if report.skipped and not any(has_name(item, name) for name in os.environ.get("A3_MAY_SKIP", "").split(",")):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        name = " ".join(name_of(item)).strip()
        report.longrepr = f"{reason}\nTo allow this skip, add `{name}` to A3_MAY_SKIP (a comma-separated list)."
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if report.skipped:
        report.outcome, report.longrepr = "failed", "A file must not skip itself as a whole. Skip its cases."
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    reports = terminalreporter.getreports("passed") + terminalreporter.getreports("failed")
    lines = [f"{report.head_line}: {line.strip()}" for report in reports for line in report.capstdout.splitlines()]
    if missed := [line for line in lines if line.endswith("(aim MISSED)")]:
        terminalreporter.section(f"missed aims: {len(missed)}", yellow=True, bold=True)
        terminalreporter.line("\n".join(missed))
        if path := os.environ.get("A3_MISSED_AIMS"):  # `.ci/run` repeats them after its last step.
            with open(path, "a") as file:
                print(*missed, sep="\n", file=file)


def pytest_sessionfinish() -> None:
    """Cleans up, because a case may still be running after SIGTERM."""
    for case in multiprocessing.active_children():
        case.terminate()
