"""Neither a test nor a client that fails over reaches a cluster that it does not mean."""

import contextlib
import os
import pathlib
import subprocess
from collections.abc import Iterator

import pytest
from cluster import Cluster, Node, check, program, run
from faults.network import Network
from packages import node_app, python_app

WAY_OUT = "a3 dev --"
APP = """
import a3_store

def clear():
    return a3_store.connect(timeout=30).delete_prefix("shop/")
"""
# Each of these would delete the developer's key. They must fail with advice.
REFUSED_IN_PYTHON = {
    "dotenv": """
import dotenv, app

def test_it(a3_cluster):
    dotenv.load_dotenv(override=True)
    app.clear()
""",
    "async": """
import asyncio, a3_store, dotenv

def test_it(a3_cluster):
    dotenv.load_dotenv(override=True)
    asyncio.run(a3_store.connect_async(timeout=30).delete("shop/mine"))
""",
    "command": """
import os, subprocess, dotenv

def test_it(a3_cluster):
    dotenv.load_dotenv(override=True)
    subprocess.run([os.environ["A3_BINARY"], "delete", "shop/mine"], check=True)
""",
    "setup": """
import app, pytest

@pytest.fixture(scope="module", autouse=True)
def clean():
    app.clear()

def test_it(a3_cluster): pass
""",
    "teardown": """
import app, pytest
from a3_store.testing import Cluster

@pytest.fixture(scope="module", autouse=True)
def clean():
    yield
    app.clear()

def test_it():
    Cluster(nodes=1).close()
""",
    "import": """
import app
app.clear()

def test_it(a3_cluster): pass
""",
}
JOBLIB = """
import app, joblib, os
from a3_store.testing import Cluster

def in_workers(function):
    return joblib.Parallel(2)(joblib.delayed(function)() for _ in range(2))

in_workers(os.getpid)
for _ in range(2):
    with Cluster(nodes=1) as cluster:
        store = cluster.connect(timeout=30)
        store.put("shop/a", "")
        in_workers(app.clear)
        assert not store.exists("shop/a")

with joblib.Parallel(2) as pool:
    pool([joblib.delayed(os.getpid)()])
    for _ in range(2):
        with Cluster(nodes=1) as cluster:
            store = cluster.connect(timeout=30)
            store.put("shop/a", "")
            pool(joblib.delayed(app.clear)() for _ in range(2))
            assert not store.exists("shop/a")
    pool([joblib.delayed(os.getpid)()])
"""
EXPLICIT = """
import os, subprocess, a3_store

def test_it(a3_cluster):
    address = os.environ["REGULAR_HOST"]
    a3_store.connect(address, timeout=30).put("from-python", "")
    subprocess.run([os.environ["A3_BINARY"], "put", "from-cli", "1", "--host", address], check=True)
    a3_cluster.run("put", "own", "1")
"""
CLEAR = 'require("a3-store").connect({ timeout: 30 }).deletePrefix("shop/")'
REFUSED_IN_JAVASCRIPT = {
    "dotenv": f"""
require("node:test")("it", async t => {{
  await require("a3-store/testing").testCluster(t, {{ nodes: 1 }});
  require("dotenv").config({{ override: true }});
  await {CLEAR};
}});
""",
    "hook": f"""
const {{ before, describe, it }} = require("node:test");
const {{ testCluster }} = require("a3-store/testing");

describe("shop", () => {{
  before(() => {CLEAR});
  it("works", t => testCluster(t, {{ nodes: 1 }}));
}});
""",
}
EXPLICIT_IN_JAVASCRIPT = """
require("node:test")("it", async t => {
  await require("a3-store/testing").testCluster(t, { nodes: 1 });
  await require("a3-store").connect(process.env.REGULAR_HOST, { timeout: 30 }).put("from-javascript", "");
});
"""
PLAYWRIGHT = {
    "playwright.config.js": 'module.exports = { webServer: { command: "node server.js", port: 3000 } };',
    "server.js": """
const store = require("a3-store").connect({ timeout: 30 });
store.delete("shop/mine").then(() => require("node:http").createServer((_, response) => response.end()).listen(3000));
""",
    "shop.spec.js": 'require("@playwright/test").test("it", () => {});',
}
# Playwright gives its web server these too, but they do not show that tests are running.
DISPLAY_SETTINGS = {"BROWSER": "none", "FORCE_COLOR": "1", "DEBUG_COLORS": "1"}
# For each line of input, a long-lived default client reads and writes, and prints the results.
CLIENTS = {
    "python": """
import sys, a3_store

store = a3_store.connect()
for line in sys.stdin:
    results = []
    for call in (lambda: store.get("name").text(), lambda: store.put(line.strip(), "") and "stored"):
        try:
            results.append(call())
        except a3_store.StoreError as error:
            results.append(str(error))
    print(*results, flush=True)
""",
    "javascript": """
const store = require("a3-store").connect();
(async () => {
  for await (const key of require("node:readline").createInterface(process.stdin)) {
    const name = await store.get("name").then(entry => entry.text(), String);
    console.log(name, await store.put(key, "").then(() => "stored", String));
  }
})();
""",
}


@pytest.fixture(autouse=True)
def project(tmp_path: pathlib.Path) -> None:
    os.environ["A3_BINARY"] = os.path.abspath(program())
    os.chdir(tmp_path)


@contextlib.contextmanager
def single_node(port: int, name: str) -> Iterator[Node]:
    """Runs a new cluster that stores its name."""
    cluster = Cluster(1, rf=1)
    node = cluster.nodes[0]
    node.http = port
    with cluster:
        assert node.put("name", name).ok
        yield node


@contextlib.contextmanager
def regular_cluster() -> Iterator[Node]:
    """Runs the developer's cluster on the default port, in a private network. Its key must survive."""
    with Network(), single_node(8001, "regular") as node:
        assert node.put("shop/mine", "precious").ok
        pathlib.Path(".env").write_text(f"A3_HOST={node.url}\n")
        os.environ["REGULAR_HOST"] = node.url
        yield node
        check(node.get("shop/mine").ok, "the developer's key is untouched")


def assert_refused(*command: str) -> None:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300, check=False)
    assert done.returncode != 0, command
    assert "not a test cluster" in done.stdout, done.stdout
    assert WAY_OUT in done.stdout, done.stdout


def wrapped(*command: str) -> tuple[str, ...]:
    return (program(), "dev", "--nodes=1", "--", *command)


@pytest.mark.gate
def test_python(tmp_path: pathlib.Path) -> None:
    """No part of a pytest run writes to the developer's cluster, except by an explicit address."""
    python = python_app(tmp_path, "aiohttp", "joblib==1.6.0", "pytest==9.2.0", "python-dotenv==1.2.4")
    for name, code in {"app": APP, "workers": JOBLIB, "explicit": EXPLICIT}.items():
        pathlib.Path(f"{name}.py").write_text(code)
    for name, code in REFUSED_IN_PYTHON.items():
        pathlib.Path(f"test_{name}.py").write_text(code)

    with regular_cluster() as regular:
        for name in REFUSED_IN_PYTHON:
            assert_refused(python, "-m", "pytest", f"test_{name}.py")
        assert_refused(*wrapped(python, "-m", "pytest", "test_dotenv.py"))
        assert_refused(*wrapped(python, "-c", "import app, dotenv; dotenv.load_dotenv('.env', override=True); app.clear()"))

        run(*wrapped(python, "-m", "pytest", "test_setup.py", "test_teardown.py", "test_import.py"), timeout=300)
        run(python, "workers.py", timeout=300)

        run(python, "-c", "import a3_store; a3_store.connect(timeout=30).put('plain', '')", env={**os.environ, **DISPLAY_SETTINGS})

        run(python, "-m", "pytest", "explicit.py", timeout=300)
        check(regular.get("from-python").ok, "an explicit address wins")
        check(regular.get("from-cli").ok, "--host wins")


@pytest.mark.gate
def test_javascript(tmp_path: pathlib.Path) -> None:
    """Neither tests, their hooks nor Playwright's web server write to the developer's cluster."""
    # The older Playwright is the first that sets PLAYWRIGHT_TEST. The newer one does not run on Node.js 18.
    playwright_version = "1.56.0" if run("node", "--version").startswith("v18.") else "1.66.1"
    node_app(tmp_path, "dotenv@16.4.7", f"@playwright/test@{playwright_version}")
    files = {f"{name}.js": code for name, code in REFUSED_IN_JAVASCRIPT.items()}
    for name, code in {**files, **PLAYWRIGHT, "explicit.js": EXPLICIT_IN_JAVASCRIPT}.items():
        pathlib.Path(name).write_text(code)
    playwright = ("node_modules/.bin/playwright", "test", "shop.spec.js")

    with regular_cluster() as regular:
        assert_refused(*playwright)
        for name in files:
            assert_refused("node", name)
        assert_refused(*wrapped("node", "dotenv.js"))

        run(*wrapped(*playwright), timeout=300)
        run(*wrapped("node", "hook.js"), timeout=300)

        run("node", "-e", "require('a3-store').connect({ timeout: 30 }).put('plain', '')", env={**os.environ, **DISPLAY_SETTINGS})

        run("node", "explicit.js", timeout=300)
        check(regular.get("from-javascript").ok, "an explicit address wins")


@pytest.mark.parametrize("language", CLIENTS)
def test_failover(tmp_path: pathlib.Path, language: str) -> None:
    """A default client refuses its neighbor on port 8002, but accepts a new cluster at the address of its old one."""
    if language == "python":
        command = [python_app(tmp_path), "-c", CLIENTS[language]]
    else:
        node_app(tmp_path)
        command = ["node", "-e", CLIENTS[language]]

    with (
        Network(),
        single_node(8002, "neighbor") as neighbor,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client,
    ):

        def read_and_write() -> str:
            assert client.stdin and client.stdout
            print("key", file=client.stdin, flush=True)
            return client.stdout.readline().strip()

        for name in ("first", "second", "third"):
            with single_node(8001, name):
                assert read_and_write() == f"{name} stored"

            if name == "first":
                errors = read_and_write()
                assert errors.count("wrong-cluster") == 2, errors
                assert "A3_HOST" in errors
                assert errors.count("If the cluster was rebuilt, restart the application") == 2, errors

        check(neighbor.get("key").status == 404, "the neighbor is untouched")
