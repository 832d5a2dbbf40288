"""The workers and child processes of a test use the test's cluster, and leave the developer's cluster untouched."""

import os
import pathlib

import pytest
from cluster import Cluster, check, program, run
from packages import node_app, python_app

PYTHON_APP = """
import multiprocessing, os, subprocess, sys
from concurrent.futures import ProcessPoolExecutor
import a3_store

store = a3_store.connect(timeout=30)

def clear():
    return store.delete_prefix("shop/")

def name_of_cluster():
    return a3_store.connect(timeout=30).get("name").value.decode()

def in_worker(function, *arguments):
    with ProcessPoolExecutor(1, multiprocessing.get_context(os.environ["START_METHOD"])) as pool:
        return pool.submit(function, *arguments).result()

def in_subprocess(code):
    return subprocess.check_output([sys.executable, "-c", code], text=True).strip()
"""
DOTENV_APP = """
import a3_store, dotenv

dotenv.load_dotenv()
store = a3_store.connect(timeout=30)

def clear():
    return store.delete_prefix("shop/")
"""
PYTHON_TESTS = """
import multiprocessing, os, subprocess, pytest
from a3_store.testing import Cluster
from app import clear, in_subprocess, in_worker, name_of_cluster

prepared = multiprocessing.get_context(os.environ["START_METHOD"]).Process(target=clear)

@pytest.fixture
def cluster(request):
    if os.environ["CLUSTER_FROM"] == "fixture":
        yield request.getfixturevalue("a3_cluster")
    else:
        with Cluster(**request.node.get_closest_marker("a3_cluster").kwargs) as started:
            yield started

def test_earlier():
    assert in_worker(name_of_cluster) == "regular"

@pytest.mark.a3_cluster(nodes=1, secure=True)
@pytest.mark.parametrize("name", ["first", "second"])
def test_redirected(cluster, name):
    cluster.connect(timeout=30).put_many({"name": name, "shop/a": "", "shop/b": ""})
    assert in_worker(clear) == 2
    assert in_worker(name_of_cluster) == name
    assert in_worker(in_worker, name_of_cluster) == name

@pytest.mark.a3_cluster(nodes=1, secure=True)
def test_subprocess(cluster):
    cluster.connect(timeout=30).put_many({"name": "test", "shop/a": "", "shop/b": ""})
    assert in_subprocess("import app; print(app.clear())") == "2"

@pytest.mark.a3_cluster(nodes=1)
def test_command(cluster):
    cluster.connect(timeout=30).put("name", "test")
    assert subprocess.check_output([os.environ["A3_BINARY"], "get", "name"]) == b"test"

@pytest.mark.a3_cluster(nodes=1)
def test_prepared_process(cluster):
    prepared.start()
    prepared.join()
    assert prepared.exitcode == 0

@pytest.mark.a3_cluster(nodes=1)
def test_own_address(cluster, monkeypatch):
    monkeypatch.setenv("A3_HOST", os.environ["OTHER_HOST"])
    assert name_of_cluster() == "other"
    assert in_worker(name_of_cluster) == "other"
    assert in_subprocess("import app; print(app.name_of_cluster())") == "other"

def test_later():
    assert in_worker(name_of_cluster) == "regular"
    assert in_subprocess("import app; print(app.name_of_cluster())") == "regular"
"""
DOTENV_TESTS = """
import pytest
from app import in_subprocess
from test_app import cluster

@pytest.mark.a3_cluster(nodes=1, secure=True)
def test_dotenv(cluster):
    import dotenv_app

    store = cluster.connect(timeout=30)
    store.put_many({"shop/a": "", "shop/b": ""})
    assert dotenv_app.clear() == 2
    store.put_many({"shop/a": "", "shop/b": ""})
    assert in_subprocess("import dotenv_app; print(dotenv_app.clear())") == "2"
"""
JAVASCRIPT_CHILD = """
const store = require("a3-store").connect({ timeout: 30 });
const tasks = { clear: () => store.deletePrefix("shop/"), name: async () => (await store.get("name")).text() };
tasks[process.argv[2]]().then((result) => process.stdout.write(String(result)));
"""
JAVASCRIPT_TESTS = """
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { Cluster } = require("a3-store/testing");

const inChild = (task, options) => execFileSync(process.execPath, ["child.cjs", task], { encoding: "utf8", ...options });

module.exports = async () => {
  for (const name of ["first", "second"]) {
    const cluster = await Cluster.start({ nodes: 1, secure: name === "second" });
    try {
      await cluster.connect({ timeout: 30 }).putMany({ name, "shop/a": "", "shop/b": "" });
      assert.equal(inChild("clear"), "2");
      assert.equal(inChild("name"), name);

      if (name === "second") process.env = { ...process.env }; // A common way to save and restore variables.
      process.env.A3_HOST = process.env.OTHER_HOST;
      assert.equal(inChild("name", { env: process.env }), "other");
    } finally {
      await cluster.close();
    }
  }
  assert.equal(inChild("name"), "regular");
  assert.equal(inChild("name", { env: process.env }), "regular");
};
"""
JAVASCRIPT_RUNNERS = {
    "node": ((), 'require("node:test")("children", require("./children.cjs"));', ["node", "--test", "app.test.js"]),
    "jest": (("jest@29.7.0",), 'test("children", require("./children.cjs"), 200_000);', ["node_modules/.bin/jest"]),
    "vitest": (
        ("vitest@3.2.4",),
        'import children from "./children.cjs"; test("children", children, 200_000);',
        ["node_modules/.bin/vitest", "run", "--globals"],
    ),
}
PYTHON_RUNNERS = [f"{method}:{source}" for method in ("fork", "forkserver", "spawn") for source in ("fixture", "with")]
GATE_RUNNERS = ("forkserver:fixture", "fork:with", "jest")


def python_commands(folder: pathlib.Path, runner: str) -> list[list[str]]:
    os.environ["START_METHOD"], os.environ["CLUSTER_FROM"] = runner.split(":")
    (folder / "app.py").write_text(PYTHON_APP)
    (folder / "test_app.py").write_text(PYTHON_TESTS)
    (folder / "dotenv_app.py").write_text(DOTENV_APP)
    (folder / "test_dotenv.py").write_text(DOTENV_TESTS)
    pytest_command = [python_app(folder, "pytest==9.2.0", "python-dotenv==1.2.4"), "-m", "pytest"]
    command = [*pytest_command, "test_app.py"]

    # dotenv sets only the variables that are missing.
    with_dotenv = ["env", "-u", "A3_HOST", *pytest_command, "test_dotenv.py"]

    # A fork server starts with the first worker: before any cluster, or during one that then stops.
    return [with_dotenv, command, [*command, "-k", "not earlier"]]


def javascript_commands(folder: pathlib.Path, runner: str) -> list[list[str]]:
    packages, test, command = JAVASCRIPT_RUNNERS[runner]
    node_app(folder, *packages)
    (folder / "child.cjs").write_text(JAVASCRIPT_CHILD)
    (folder / "children.cjs").write_text(JAVASCRIPT_TESTS)
    (folder / "app.test.js").write_text(test)

    if runner == "vitest":
        return [[*command, "--pool", pool] for pool in ("forks", "threads")]
    return [command]


@pytest.mark.parametrize(
    "runner",
    [pytest.param(name, marks=[pytest.mark.gate] if name in GATE_RUNNERS else []) for name in (*PYTHON_RUNNERS, *JAVASCRIPT_RUNNERS)],
)
def test_workers(tmp_path: pathlib.Path, runner: str) -> None:
    """Each test's workers and child processes use its own cluster, unless the test sets A3_HOST. A `.env` file does not count."""
    commands = python_commands(tmp_path, runner) if runner in PYTHON_RUNNERS else javascript_commands(tmp_path, runner)

    with Cluster(1, rf=1) as regular_cluster, Cluster(1, rf=1) as other_cluster:
        regular = regular_cluster.nodes[0]
        other = other_cluster.nodes[0]
        assert regular.put("name", b"regular").ok and other.put("name", b"other").ok
        assert regular.put("shop/mine", b"precious").ok
        (tmp_path / ".env").write_text(f"A3_HOST={regular.url}\nA3_TOKEN=regular\nA3_CA_FILE=regular.pem\n")
        environment = {**os.environ, "A3_BINARY": os.path.abspath(program()), "A3_HOST": regular.url, "OTHER_HOST": other.url}

        try:
            for command in commands:
                run(*command, cwd=tmp_path, env=environment, timeout=300)
        finally:
            check(regular.ask("GET", "/kv/shop/mine").ok, "the developer's key is untouched")
