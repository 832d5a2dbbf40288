"""Runs the test cluster examples from docs/testing.md in empty projects that contain only the installed packages."""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess

import pytest
from cluster import ROOT, check, program, run, wait_until
from packages import node_app, python_app

PAGE = pathlib.Path(ROOT, "docs", "testing.md")
PYTEST = ("pytest==9.2.0", "pytest-xdist==3.9.0")
WAITS_IN_PYTHON = """
import pathlib, signal
def test_waits(a3_cluster):
    a3_cluster.pause(1), a3_cluster.freeze(2)
    pathlib.Path("ready").symlink_to(a3_cluster.env["A3_DEV_DIR"])
    signal.pause()
"""
RUNS_A_CELL = """
import sys, nbclient, nbformat
cell = nbformat.v4.new_code_cell(sys.argv[1])
notebook = nbclient.execute(nbformat.v4.new_notebook(cells=[cell]), kernel_name="python3")
print(notebook.cells[0].outputs[-1].data["image/svg+xml"])
"""
WITHOUT_TIMELINES = """#!/bin/sh
if [ "$2" = timeline ]; then echo "error: unrecognized subcommand" >&2; exit 2; fi
exec "$REAL_BINARY" "$@"
"""
WAITS_IN_JAVASCRIPT = """
const { Cluster } = require("a3-store/testing");
Cluster.start().then(async cluster => {
  await cluster.pause(1);
  require("node:fs").symlinkSync(cluster.env.A3_DEV_DIR, "ready");
});
"""


@pytest.fixture(autouse=True)
def project(tmp_path: pathlib.Path) -> None:
    os.environ["A3_BINARY"] = os.path.abspath(program())
    os.chdir(tmp_path)


def first_test(language: str) -> str:
    return str(re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(), re.DOTALL)[0])


def failure_of(*command: str) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300, check=False)
    assert done.returncode == 1, done.stdout
    return done.stdout


def picture_in(report: str, key: str) -> str:
    """Returns the picture whose path a failed test has printed, and deletes it."""
    found = re.search(rf"/\S+/a3-timelines-\w+/1-{key}\.svg", report)
    assert found, report
    path = pathlib.Path(found[0])
    picture = path.read_text()
    shutil.rmtree(path.parent)
    return picture


def processes_with(mark: str) -> list[str]:
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*/environ"):
        with contextlib.suppress(OSError):
            found += [path.parent.name] * (mark.encode() in path.read_bytes())
    return found


def kill_runner(*command: str) -> None:
    ready, mark = pathlib.Path("ready"), f"runner in {os.getcwd()}"
    with subprocess.Popen(command, env={**os.environ, "MARK": mark}, start_new_session=True) as runner:
        try:
            wait_until("the test's cluster has started", ready.exists, 120)
            assert len(processes_with(mark)) >= 5
        finally:
            os.killpg(runner.pid, signal.SIGKILL)
    wait_until("a killed runner leaves no processes behind", lambda: not processes_with(mark), 60)
    check(not ready.exists(), "a killed runner leaves no processes or data behind")


@pytest.mark.gate
def test_pytest(tmp_path: pathlib.Path) -> None:
    """The documented test passes on four workers, a naive test fails with a useful report, and a killed runner leaks nothing."""
    runner = (python_app(tmp_path, *PYTEST), "-m", "pytest")
    for number in range(4):
        pathlib.Path(f"test_{number}.py").write_text(first_test("python"))
    check("4 passed" in run(*runner, "-n", "4"), "the documented test passes on four workers")

    pathlib.Path("naive.py").write_text(pathlib.Path(ROOT, "examples", "fastapi", "test_naive.py").read_text())
    report = failure_of(*runner, "--runxfail", "naive.py", "-k", "read_then_write")
    assert "AssertionError: customers have bought the same mug" in report and "a3 dev slow 1 100ms" in report, report
    assert all(report.count(f"{method} /kv/stock 200") >= 3 for method in ("GET", "PUT")), report
    assert "n1 is a member of" not in report, "the report includes the startup logs"
    assert "stores 2" in picture_in(report, "stock")

    pathlib.Path("waits.py").write_text(WAITS_IN_PYTHON)
    kill_runner(*runner, "waits.py")


@pytest.mark.parametrize("runner", [pytest.param("node", marks=pytest.mark.gate), "vitest"])
def test_javascript(tmp_path: pathlib.Path, runner: str) -> None:
    """The documented test passes, a broken test fails with a useful report, and a killed runner leaks nothing."""
    code, command = first_test("js"), ("node", "--test")
    if runner == "vitest":
        code, command = code.replace("node:test", "vitest"), ("node_modules/.bin/vitest", "run")
    node_app(tmp_path, *(["vitest@3.2.4"] if runner == "vitest" else []))
    pathlib.Path("orders.test.mjs").write_text(code)
    run(*command)
    pathlib.Path("orders.test.mjs").write_text(code.replace("cut(1)", "drop(1)").replace('"orders"', '"orders", 2'))
    report = failure_of(*command)
    assert "a3 dev drop 1" in report and "PATCH /kv/orders" in report.partition("Last lines of the nodes")[2], report
    assert "n1 is a member of" not in report, "the report includes the startup logs"
    assert "stores 2" in picture_in(report, "orders")
    kill_runner("node", "-e", WAITS_IN_JAVASCRIPT)


def run_tests_of_packages(directory: pathlib.Path, topic: str) -> None:
    node_app(directory)
    for name in (f"python/tests/test_{topic}.py", f"js/tests/{topic}.test.mjs"):
        shutil.copy(pathlib.Path(ROOT, "clients", name), directory)
    run("node", "--test", f"{topic}.test.mjs")
    run(python_app(directory, *PYTEST), "-m", "pytest", f"test_{topic}.py")


def test_faults(tmp_path: pathlib.Path) -> None:
    """In both packages, each fault takes effect and can be healed independently."""
    run_tests_of_packages(tmp_path, "testing")


def test_environment(tmp_path: pathlib.Path) -> None:
    """Python's clusters export their variables and restore them, in whatever order they close."""
    shutil.copy(pathlib.Path(ROOT, "clients", "python", "tests", "test_environment.py"), tmp_path)
    run(python_app(tmp_path, *PYTEST), "-m", "pytest", "test_environment.py")


def test_timelines(tmp_path: pathlib.Path) -> None:
    """Both packages return timelines, and save them under a safe file name whatever the key contains."""
    run_tests_of_packages(tmp_path, "timeline")


def test_long_timelines(tmp_path: pathlib.Path) -> None:
    """The reports of both packages show an early race, and add a picture with all events."""
    run_tests_of_packages(tmp_path, "long_timeline")


def test_notebook(tmp_path: pathlib.Path) -> None:
    """The documented notebook cell draws its timeline in a Jupyter kernel."""
    cell = re.findall(r"## Timelines.*?```python\n(.*?)```", PAGE.read_text(), re.DOTALL)[0]
    picture = run(python_app(tmp_path, "ipykernel==6.29.5", "nbclient==0.10.2"), "-c", RUNS_A_CELL, cell)
    assert "<svg" in picture and "stale read" in picture.lower(), picture


def test_older_binary(tmp_path: pathlib.Path) -> None:
    """A failing test still reports its own error if the binary does not support timelines."""
    older = tmp_path / "a3"
    older.write_text(WITHOUT_TIMELINES)
    older.chmod(0o755)
    os.environ.update(REAL_BINARY=os.environ["A3_BINARY"], A3_BINARY=str(older))
    node_app(tmp_path)
    for language, name, runner in (
        ("python", "test_orders.py", (python_app(tmp_path, *PYTEST), "-m", "pytest")),
        ("js", "orders.test.mjs", ("node", "--test")),
    ):
        pathlib.Path(name).write_text(first_test(language).replace('"orders"', '"orders", 2'))
        report = failure_of(*runner, name)
        assert re.search("2 !?== 1", report) and "not available: error: unrecognized subcommand" in report, report
