"""Tests web projects that use a module-level client, and the client packages' compatibility with the previous release."""

import os
import pathlib
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from browser import browsing
from cluster import ROOT, Cluster, check, program, run
from packages import CLIENTS, node_app, python_app
from release import PREVIOUS, Release

EXPRESS = ("express@5.3.0", "express-session@1.19.0")
FLASK_TEST = """
import a3_store, flask, pytest
store, app = a3_store.connect(), flask.Flask("shop")
flags = store.mirror("django/")
app.post("/")(lambda: {"deleted": store.delete_prefix("django/"), "flags": len(flags)})

@pytest.fixture(autouse=True)
def clean_up():
    yield
    store.delete_prefix("django/")

@pytest.mark.a3_cluster(secure=True)
def test_alive(a3_cluster):
    assert app.test_client().post("/").json == {"deleted": 0, "flags": 0}

@pytest.mark.a3_cluster(nodes=1)
def test_dead(a3_cluster):
    with a3_cluster.kill(1):
        assert app.test_client().post("/").status_code == 200
"""
DJANGO_TEST = """
import pytest
from django.conf import settings
from django.core.cache import cache
settings.configure(CACHES={"default": {"BACKEND": "a3_store.django.Cache"}})
cache.get("used-at-import")

def test_alive(a3_cluster):
    cache.clear()
    cache.set("a", 1)
    assert list(a3_cluster.connect().keys()) == ["django/:1:a"]

@pytest.mark.a3_cluster(nodes=1)
def test_dead(a3_cluster):
    a3_cluster.kill(1)
    cache.clear()
"""
EXPRESS_TEST = """
import assert from "node:assert/strict";
import { once } from "node:events";
import test from "node:test";
import { connect } from "a3-store";
import { testCluster } from "a3-store/testing";
import express from "express";
const store = connect({ timeout: 2 }), flags = await store.mirror("django/");
const server = express().get("/", async (_, res) => res.json([await store.deletePrefix("django/"), flags.size])).listen(0, "127.0.0.1");
await once(server, "listening");
const visit = () => fetch(`http://127.0.0.1:${server.address().port}`);

test("alive", async t => {
  await testCluster(t, { secure: true });
  t.after(() => store.deletePrefix("django/"));
  assert.deepEqual(await (await visit()).json(), [0, 0]);
});
test("without a cluster", async () => assert.ok(await store.exists("django/mine")));
test("dead", async t => {
  await (await testCluster(t, { nodes: 1 })).kill(1);
  assert.ok((await visit()).ok);
});
test("shutdown", () => server.close() && store.close());
"""
VITEST_PROJECT = {
    "vitest.config.mjs": 'export default { test: { globalSetup: "setup.mjs", testTimeout: 60_000 } };',
    "setup.mjs": """
import { Cluster } from "a3-store/testing";
export default async function () {
  const cluster = await Cluster.start({ nodes: 1, secure: true });
  await cluster.connect({ timeout: 30 }).putMany({ "shop/a": "", "shop/b": "" });
  return () => cluster.close();
}
""",
    "app.test.mjs": """
import { connect } from "a3-store";
import { testCluster } from "a3-store/testing";
import { expect, test } from "vitest";
const store = connect({ timeout: 30 });

test("own cluster", async t => {
  await testCluster(t, { nodes: 1 });
  expect(await store.deletePrefix("shop/")).toBe(0);
});
test("shared cluster", async () => expect(await store.deletePrefix("shop/")).toBe(2));
""",
}
JEST_PROJECT = {
    "app.js": 'module.exports = require("a3-store").connect({ timeout: 30 });',
    "app.test.js": """
test("clients of earlier and later module instances", async () => {
  const earlier = require("./app.js");
  jest.resetModules();
  const cluster = await require("a3-store/testing").Cluster.start({ nodes: 1 });
  jest.resetModules();
  try {
    for (const store of [earlier, require("./app.js")]) expect(await store.deletePrefix("shop/")).toBe(0);
  } finally {
    await cluster.close();
  }
}, 60_000);
""",
}
SESSION_TEST = """
import socket, a3_store, pytest
store = a3_store.connect(timeout=30)

@pytest.fixture(scope="session", autouse=True)
def clean_up():
    store.delete_prefix("shop/")
    yield
    store.delete_prefix("shop/")

@pytest.mark.a3_cluster(nodes=1)
def test_switch_is_logged_once(a3_cluster, caplog):
    store.put("shop/a", "")
    assert store.delete_prefix("shop/") == 1
    assert caplog.text.count(f"switching to the test cluster at {a3_cluster.addresses[0]}") == 1

def test_advice_names_a_temporary_cluster():
    with socket.socket() as closed, pytest.raises(a3_store.StoreError, match="-- pytest"):
        closed.bind(("127.0.0.1", 0))
        a3_store.connect(f"127.0.0.1:{closed.getsockname()[1]}").get("a")
"""
LOGIN = """
const { SessionStore } = require("a3-store/express-session");
const server = require("express")()
  .use(require("express-session")({ store: new SessionStore(), secret: "secret", resave: false, saveUninitialized: false }))
  .get("/login/:user", (request, response) => { request.session.user = request.params.user; response.redirect("/"); })
  .get("/", (request, response) => response.type("text").send(request.session.user ?? "nobody"))
  .listen(0, "127.0.0.1", () => console.log(server.address().port));
"""


@pytest.fixture(autouse=True)
def project(tmp_path: pathlib.Path) -> None:
    os.environ["A3_BINARY"] = os.path.abspath(program())
    os.chdir(tmp_path)


@pytest.mark.parametrize("framework", ["flask", "django", "express"])
def test_isolation(tmp_path: pathlib.Path, framework: str) -> None:
    """The tests leave the developer's cluster untouched, and fail when their own nodes are dead."""
    if framework == "express":
        node_app(tmp_path, *EXPRESS)
        pathlib.Path("app.mjs").write_text(EXPRESS_TEST)
        command, expected = ["node", "--test-reporter=tap", "app.mjs"], ["not ok 3 - dead", "# pass 3"]
    else:
        python = python_app(tmp_path, "pytest==9.2.0", "flask==3.1.2" if framework == "flask" else "django==5.2.20")
        pathlib.Path("test_app.py").write_text(FLASK_TEST if framework == "flask" else DJANGO_TEST)
        command, expected = [python, "-m", "pytest", "test_app.py"], ["FAILED test_app.py::test_dead", "1 failed, 1 passed in"]
    with Cluster() as developer_cluster:
        node = developer_cluster.nodes[0]
        assert node.put("django/mine", b"precious").ok
        before = node.ask("GET", "/kv").json()["items"]
        done = subprocess.run(command, env={**os.environ, "A3_HOST": node.url}, capture_output=True, text=True, timeout=120, check=False)
        assert node.ask("GET", "/kv").json()["items"] == before
        assert all(text in done.stdout for text in expected), done.stdout


def run_beside_real_data(files: dict[str, str], *command: str) -> None:
    for name, text in files.items():
        pathlib.Path(name).write_text(text)

    with Cluster(1, rf=1) as developer_cluster:
        node = developer_cluster.nodes[0]
        assert node.put("shop/mine", b"precious").ok
        run(*command, env={**os.environ, "A3_HOST": node.url}, timeout=300)
        check(node.ask("GET", "/kv/shop/mine").ok, "the developer's key is untouched")


def test_global_setup(tmp_path: pathlib.Path) -> None:
    """Vitest's workers use a cluster that was started in `globalSetup`."""
    node_app(tmp_path, "vitest@3.2.4")
    for pool in ("forks", "threads"):
        run_beside_real_data(VITEST_PROJECT, "node_modules/.bin/vitest", "run", "--pool", pool)


def test_reset_modules(tmp_path: pathlib.Path) -> None:
    """Clients use the test's cluster even if Jest has loaded the package again."""
    node_app(tmp_path, "jest@29.7.0")
    run_beside_real_data(JEST_PROJECT, "node_modules/.bin/jest")


def test_session_fixture(tmp_path: pathlib.Path) -> None:
    """The fixture in docs/testing.md also isolates other session fixtures. The client logs the switch and gives test-safe advice."""
    page = pathlib.Path(ROOT, "docs", "testing.md").read_text()
    fixture = re.findall(r"`conftest.py`.*?```python\n(.*?)```", page, re.DOTALL)[0]
    python = python_app(tmp_path, "pytest==9.2.0")
    run_beside_real_data({"conftest.py": fixture, "test_app.py": SESSION_TEST}, python, "-m", "pytest", "test_app.py")


def test_logins(tmp_path: pathlib.Path) -> None:
    """In Chromium, the user is already logged in on the page that the login redirects to."""
    node_app(tmp_path, *EXPRESS)
    command = [program(), "dev", "--rf", "2", "--", "node", "-e", LOGIN]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server, browsing() as browser:
        try:
            assert server.stdout
            port, page, logged_in = int(server.stdout.readline()), browser.page(), 0
            for user in map(str, range(300)):
                page.context.clear_cookies()
                logged_in += page.goto(f"http://127.0.0.1:{port}/login/{user}").text() == user
            check(logged_in == 300, f"{logged_in} of 300 logins succeed")
        finally:
            server.terminate()


@pytest.mark.parametrize("older", ["clients", "server"])
def test_previous_release(tmp_path: pathlib.Path, older: str) -> None:
    """Released clients pass their tests against the current server, and current clients pass against the released server."""
    release = Release(PREVIOUS, tmp_path)
    clients, server = (release.clients(), program()) if older == "clients" else (CLIENTS, release.program)
    os.environ["A3_BINARY"] = server
    for language in ("js", "python"):
        shutil.copytree(clients / language / "tests", tmp_path, dirs_exist_ok=True)
    # The current packages' locks, watches and reads of many keys need the current server.
    js_excluded = "lock|leader|one warning|dots in|many keys|mirror|session"
    python_excluded = "exceed_the_limits or json_and_expiry or odd_keys or marker_follows or new_project or keep_their_types"
    js_filter = [] if older == "clients" else [f"--test-name-pattern=^(?!<root>|.*({js_excluded}))"]
    python_selection = ["test_lifetimes.py"] if older == "clients" else ["-k", f"not ({python_excluded})"]

    node_app(tmp_path, *EXPRESS, clients=clients)
    run(server, "dev", "--rf", "2", "--", "node", *js_filter, "calls.test.mjs")
    python = python_app(tmp_path, "pytest==9.2.0", "django==5.2.20", clients=clients)
    run(python, "-m", "pytest", "test_calls.py", "test_django.py", *python_selection)


LOCKED_COUNTER = """
import a3_store
with a3_store.connect() as store:
    for _ in range(20):
        with store.lock("lock", wait=60):
            entry = store.get("count")
            store.put("count", str(int(entry.value if entry else 0) + 1))
"""


def test_lock_shared_with_0_13(tmp_path: pathlib.Path) -> None:
    """Workers that stand in line and workers that do not all get the lock, and never at the same time."""
    released = Release("0.13.0", tmp_path).clients()
    pythons = [python_app(tmp_path / "current"), python_app(tmp_path / "released", clients=released)]

    with Cluster() as cluster, ThreadPoolExecutor(4) as pool:
        environment = {**os.environ, "A3_HOST": ",".join(node.url for node in cluster.nodes)}
        list(pool.map(lambda python: run(python, "-c", LOCKED_COUNTER, env=environment), 2 * pythons))

        check(cluster.nodes[0].ask("GET", "/kv/count").body == b"80", "no increment is lost")


def test_lock_at_nodes_of_0_13(tmp_path: pathlib.Path) -> None:
    """The error says what to do."""
    command = [Release("0.13.0", tmp_path).program, "dev", "--", python_app(tmp_path), "-c", LOCKED_COUNTER]

    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)

    check("upgrade the nodes first" in result.stderr, "a lock asks for newer nodes")
