"""Configures pytest for the system checks: their options and names, which run alone, and which may be skipped."""

import argparse
import fcntl
import multiprocessing
import os
import pathlib
import random
import shlex
import tempfile
import zlib
from collections.abc import Generator, Iterator

import pytest
from cluster import die_with_parent, program
from isolation import isolate_case, temporary_directory
from journal import Entry, Journal
from packages import use_newest_runtimes, use_oldest_runtimes
from release import COMMITS, Release

SLOWEST_CASES_SHOWN = 10


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("a3.store").addoption
    add("--only", default="", metavar="'CHECK [CASE...]'", help="run only this check, or only the named cases in it")
    add("--list", action="store_true", help="list the cases with their descriptions")
    add("--count", action="store_true", help=argparse.SUPPRESS)
    add("--resume", action="store_true", help="leave out the cases that have passed since this selection was last run from its start")
    add("--oldest", action="store_true", help="run the clients on the oldest Node.js and Python that they support")
    add("--newest", action="store_true", help="run the clients on the newest Node.js and Python that conda-forge has")
    add("--small", action="store_true", dest="ci", help="use fewer keys and rounds")
    add("--seed", type=int, default=1, help="random seed for fault targets, fault timing and generated requests (1)")
    add("--keys", type=int, help="store this many keys in the large cases of `faults` and `sizes` (1,000,000; with --small 100,000)")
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


@pytest.fixture(autouse=True)
def surroundings(request: pytest.FixtureRequest) -> Iterator[None]:
    """Prepares the case's own process."""
    # The lock is this run's own, because `platforms arm64` starts another run while it holds it.
    with open(os.path.join(tempfile.gettempdir(), "machine.lock"), "a") as machine, temporary_directory(""):
        fcntl.flock(machine, fcntl.LOCK_EX if is_alone(request.node) else fcntl.LOCK_SH)
        if request.config.option.oldest:
            use_oldest_runtimes()
        if request.config.option.newest:
            use_newest_runtimes()
        yield


@pytest.fixture(params=COMMITS)
def release(request: pytest.FixtureRequest, tmp_path: pathlib.Path) -> Release:
    return Release(request.param, tmp_path)


def name_of(item: pytest.Item | pytest.TestReport) -> tuple[str, str]:
    """Returns the check and case names: `test_released.py::test_node_backup[0.2.0]` is `released node-backup:0.2.0`.

    If a function is named after its file, the case is just its parameter: `faults pause`.
    """
    path, _, item_name = item.nodeid.partition("::")
    function, _, parameter = item_name.removesuffix("]").partition("[")
    check, case = (name.removeprefix("test_").replace("_", "-") for name in (pathlib.Path(path).stem, function))
    return check, ":".join(filter(None, ("" if case == check else case, parameter)))


def has_name(item: pytest.Item, name: str) -> bool:
    """Whether a name such as `upgrade`, `upgrade rolling` or `released 0.2.0` includes this case."""
    check, case = name_of(item)
    return name.strip() in (check, *(f"{check} {part}" for part in (case, *case.split(":"))))


def full_name(item: pytest.Item | pytest.TestReport) -> str:
    return " ".join(name_of(item)).strip()


def is_alone(item: pytest.Item) -> bool:
    return any(item.get_closest_marker(name) for name in ("alone", "builds"))


def input_options(option: argparse.Namespace) -> list[str]:
    """Returns the options that change what a case does."""
    flags = [flag for flag, is_set in (("--small", option.ci), ("--oldest", option.oldest), ("--newest", option.newest)) if is_set]
    return [f"--seed={option.seed}", *flags]


def journal_of(config: pytest.Config) -> Journal:
    option = config.option
    selection = [option.only or "all", option.markexpr, option.keyword, "last-failed" if option.lf else ""]
    return Journal(" ".join([*input_options(option), *selection]))


def named_items(config: pytest.Config, items: list[pytest.Item]) -> list[pytest.Item]:
    check, *cases = config.option.only.split()
    names = [f"{check} {case}" for case in cases] or [check]
    for name in names:
        # With --last-failed, pytest collects only the cases that failed.
        if not config.option.lf and not any(has_name(item, name) for item in items):
            raise pytest.UsageError(f"there is no `{name}`. Run tests/system/run without arguments for the list.")

    return [item for item in items if any(has_name(item, name) for name in names)]


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.option.only:
        items[:] = named_items(config, items)

    if config.option.resume:
        passed = journal_of(config).passed_cases()
        items[:] = [item for item in items if full_name(item) not in passed]

    # Workers take the cases in this order. Mixing the checks evens out the load, and those that need the machine come last.
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: (is_alone(item), bool(item.get_closest_marker("builds")), zlib.crc32(item.nodeid.encode())))


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    if session.config.option.list:
        for item in session.items:
            assert isinstance(item, pytest.Function)
            case = item.callspec.params.get("case", item.function) if hasattr(item, "callspec") else item.function
            print(f"{' '.join(name_of(item)):<32} {(case.__doc__ or item.module.__doc__).splitlines()[0]}")
        return True

    if session.testsfailed or session.config.option.collectonly:
        return None  # pytest reports the files that it could not load.

    if session.config.option.count:
        print(f"\ncases: {len(session.items)}" if session.items else "\nNo case is left to run.")
        return True

    if not hasattr(session.config, "workerinput"):
        session.config.pluginmanager.register(Recorder(session.config))
    if not all(item.get_closest_marker("no_program") for item in session.items):
        program()  # Build once for all cases, before any of them gives up network access.
    return None


def pytest_runtest_setup(item: pytest.Item) -> None:
    die_with_parent()
    isolate_case()
    random.seed(item.config.option.seed)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fails a skipped case unless A3_MAY_SKIP lists it, so that a green run means that every case ran."""
    report = yield
    if report.skipped and not any(has_name(item, name) for name in os.environ.get("A3_MAY_SKIP", "").split(",")):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{reason}\nTo allow this skip, add `{full_name(item)}` to A3_MAY_SKIP (a comma-separated list)."

    # This is the case's own process, so the times cover the case and the children that it has waited for.
    report.user_properties.append(("cpu_seconds", sum(os.times()[:4])))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if report.skipped:
        report.outcome, report.longrepr = "failed", "A file must not skip itself as a whole. Skip its cases."
    return report


class Recorder:
    """A plugin that keeps the journal. It runs in the main process, which receives the reports of all workers."""

    def __init__(self, config: pytest.Config) -> None:
        self.option = config.option
        self.journal = journal_of(config)
        self.failed_cases: dict[str, None] = {}
        if not self.option.resume:
            self.journal.clear()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        case = full_name(report)
        if report.when == "call" or not report.passed:
            cpu_seconds = float(str(dict(report.user_properties).get("cpu_seconds", 0)))
            self.journal.append(Entry(case, report.outcome, report.duration, cpu_seconds))
        if report.failed:
            self.failed_cases[case] = None

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        entries = sorted(self.journal.entries(), key=lambda entry: -entry.seconds)
        if len(entries) > SLOWEST_CASES_SHOWN:
            terminalreporter.section(f"slowest cases (all are in {os.path.relpath(self.journal.path)})")
            for entry in entries[:SLOWEST_CASES_SHOWN]:
                terminalreporter.line(f"{entry.seconds:6.0f} s {entry.cpu_seconds:6.0f} s of CPU time  {entry.case}")

        if self.failed_cases:
            binary = os.environ.get("A3_BINARY")
            command = [f"A3_BINARY={shlex.quote(binary)}", "tests/system/run"] if binary else ["tests/system/run"]
            terminalreporter.section("to repeat a case that failed")
            for case in self.failed_cases:
                terminalreporter.line(" ".join([*command, case, *input_options(self.option)]))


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
