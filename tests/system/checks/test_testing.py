"""The cluster for tests, in empty projects that have only the installed packages. The tests are those of docs/testing.md."""

import contextlib
import os
import pathlib
import re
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
            wait_until("the test has its cluster", ready.exists, 120)
            assert len(processes_with(mark)) >= 5
        finally:
            os.killpg(runner.pid, signal.SIGKILL)
    wait_until("a killed runner leaves no process", lambda: not processes_with(mark), 60)
    check(not ready.exists(), "a killed runner leaves no process and no data")


@pytest.mark.gate
def test_pytest(tmp_path: pathlib.Path) -> None:
    """The first test of the page on four workers, the report of the naive one, and a killed runner."""
    runner = (python_app(tmp_path, *PYTEST), "-m", "pytest")
    for number in range(4):
        pathlib.Path(f"test_{number}.py").write_text(first_test("python"))
    check("4 passed" in run(*runner, "-n", "4"), "the test of the page passes on four workers")

    pathlib.Path("naive.py").write_text(pathlib.Path(ROOT, "examples", "fastapi", "test_naive.py").read_text())
    report = failure_of(*runner, "--runxfail", "naive.py", "-k", "read_then_write")
    assert "AssertionError: customers have bought the same mug" in report and "a3 dev slow 1 100ms" in report, report
    assert all(report.count(f"{method} /kv/stock 200") >= 3 for method in ("GET", "PUT")), report

    pathlib.Path("waits.py").write_text(WAITS_IN_PYTHON)
    kill_runner(*runner, "waits.py")


@pytest.mark.parametrize("runner", [pytest.param("node", marks=pytest.mark.gate), "vitest"])
def test_javascript(tmp_path: pathlib.Path, runner: str) -> None:
    """The test of the page, the report of a wrong one, and a killed runner."""
    code, command = first_test("js"), ("node", "--test")
    if runner == "vitest":
        code, command = code.replace("node:test", "vitest"), ("node_modules/.bin/vitest", "run")
    node_app(tmp_path, *(["vitest@3.2.4"] if runner == "vitest" else []))
    pathlib.Path("orders.test.mjs").write_text(code)
    run(*command)
    pathlib.Path("orders.test.mjs").write_text(code.replace("cut(1)", "drop(1)").replace('"orders"', '"orders", 2'))
    report = failure_of(*command)
    assert "a3 dev drop 1" in report and "PATCH /kv/orders" in report.partition("Last lines of the nodes")[2], report
    kill_runner("node", "-e", WAITS_IN_JAVASCRIPT)


def test_faults(tmp_path: pathlib.Path) -> None:
    """Each fault of both packages takes effect, and heals alone."""
    node_app(tmp_path)
    for name in ("python/tests/test_testing.py", "js/tests/testing.test.mjs"):
        source = pathlib.Path(ROOT, "clients", name)
        pathlib.Path(source.name).write_text(source.read_text())
    run("node", "--test", "testing.test.mjs")
    run(python_app(tmp_path, *PYTEST), "-m", "pytest", "test_testing.py")
