"""The npm package in clients/js, installed outside the checkout: its calls, faults, adapters and platforms."""

import functools
import http.server
import os
import pathlib
import re
import shutil
import threading

import pytest
from browser import browsing
from cluster import ROOT, Cluster, check, download, program, run, say
from packages import node_app, use_oldest_runtimes
from release import KEYV_VERSIONS, Release, since

PACKAGE = pathlib.Path(ROOT, "clients", "js")
SESSIONS, KEYV = "express-session@1.19.0", "keyv@5.6.0"


@pytest.fixture(autouse=True)
def project(tmp_path: pathlib.Path) -> None:
    os.environ["A3_BINARY"] = program()
    shutil.copytree(PACKAGE / "tests", tmp_path, dirs_exist_ok=True)
    os.chdir(tmp_path)


def install(*packages: str) -> None:
    node_app(pathlib.Path.cwd(), *packages)


def beside_cluster(*command: str) -> str:
    return str(run(program(), "dev", "--rf", "2", "--", *command, timeout=300))


@pytest.mark.gate
def test_calls() -> None:
    """Arguments, errors, conditions, batches, mirrors, elections, `close` and sessions."""
    install(SESSIONS, KEYV)
    for name in ("calls", "applications", "redirects", "listings", "large-values", "outcomes",
                 "last-attempt", "late-answers", "secured", "watch-cursors", "loaded-twice", "binary-keys", "lock-waits",
                 "listing-levels", "proxies", "leftovers", "adapter-races", "retried-writes", "watch-failover"):
        beside_cluster("node", "--test-reporter=spec", f"{name}.test.mjs")


def test_held_writes() -> None:
    """Writes issued after a lost response, and slow uploads."""
    install(SESSIONS)
    for name in ("held-writes", "busy-key"):
        say(run("node", "--test-reporter=spec", f"{name}.test.mjs", timeout=300))


def test_lock_turns() -> None:
    """Workers that retake a lock are served in turn, and a waiter may be closed or outwait its TTL."""
    install()
    say(run("node", "--test-reporter=spec", "lock-turns.test.mjs", timeout=300))


def test_slow_links() -> None:
    """Listings shrink their pages, and connections wait for a distant host."""
    install(SESSIONS)
    say(run("node", "--test-reporter=spec", "slow-links.test.mjs", timeout=300))


def test_environments() -> None:
    """Edge runtimes, Sinon's fake timers, and a host name with two addresses."""
    install(SESSIONS, "esbuild@0.25.12", "@sinonjs/fake-timers@15.5.0")
    say(run("node", "--test-reporter=spec", "environments.test.mjs", timeout=300))


def test_fake_timers() -> None:
    """Writes finish under the fake timers of Vitest and Jest, even if those are installed before the client is loaded."""
    install("vitest@4.1.12", "jest@29.7.0")
    beside_cluster("node_modules/.bin/vitest", "run", "--globals", "fake-timers.test.js")
    beside_cluster("node_modules/.bin/jest", "fake-timers.test.js")


def test_oldest_node() -> None:
    """The slow tests pass on Node.js 18, where the gate runs the others."""
    use_oldest_runtimes()
    install(SESSIONS)
    for name in ("held-writes", "busy-key", "slow-links", "faults"):
        say(run("node", "--test-reporter=spec", f"{name}.test.mjs", timeout=900))


def test_faults() -> None:
    """Calls, mirrors, locks and sessions under every fault that `a3 dev` can inject."""
    install(SESSIONS)
    say(run("node", "--test-reporter=spec", "faults.test.mjs", timeout=900))


def test_readme() -> None:
    """The README's code runs as one program and exits without `close`. A later `npm install` leaves the package intact."""
    install(SESSIONS)
    download("npm", "install", KEYV)
    pathlib.Path("first.mjs").write_text("".join(re.findall(r"```js\n(.*?)```", (PACKAGE / "README.md").read_text(), re.DOTALL)))
    check("visit 1" in beside_cluster("node", "first.mjs"), "the program counts its visit")


def test_keyv() -> None:
    """The adapter passes Keyv's official test suite."""
    install(KEYV, "@keyv/test-suite@2.1.2", "vitest@4.1.12")
    say(beside_cluster("node_modules/.bin/vitest", "run", "keyv.test.mjs"))


def test_keyv_races() -> None:
    """No token is redeemed twice, with two or three copies and with a node down."""
    install(SESSIONS, KEYV)
    say(run("node", "--test-reporter=spec", "keyv-races.test.mjs", timeout=300))


@pytest.mark.parametrize("version", KEYV_VERSIONS)
def test_keyv_versions(version: str) -> None:
    """The README's example, namespaces and batches with each supported version of Keyv."""
    install(SESSIONS, f"keyv@{version}")
    example = re.findall(r"## Keyv.*?```js\n(.*?)```", (PACKAGE / "README.md").read_text(), re.DOTALL)[0]
    pathlib.Path("readme.mjs").write_text(example)
    for name in ("keyv-versions", "adapter-batches"):
        beside_cluster("node", "--test-reporter=spec", f"{name}.test.mjs")


@pytest.mark.parametrize("version", KEYV_VERSIONS)
def test_keyv_upgrade(version: str) -> None:
    """Each supported version of Keyv reads what the released clients stored."""
    install(SESSIONS, f"keyv@{version}")
    os.mkdir("exports")
    for release in since("0.5.0"):
        os.mkdir(release)
        exports = Release(release, pathlib.Path(release)).unpack("keyv")
        shutil.copy(exports / f"{version}.ndjson", f"exports/{release}.ndjson")
    say(run("node", "--test-reporter=spec", "keyv-upgrade.test.mjs", timeout=300))


def test_jest() -> None:
    """The package works under Jest without configuration."""
    install("jest@29.7.0")
    pathlib.Path("tour.test.js").write_text('test("tour", () => require("./tour.js")(), 60_000);')
    beside_cluster("node_modules/.bin/jest", "tour.test.js")


def test_bun() -> None:
    """The package works in Bun, with and without TLS."""
    install("bun@1.5.0")
    bun = min(pathlib.Path("node_modules", "@oven").glob("*/bin/bun"), key=lambda path: len(str(path)))
    for options in ([], ["--secure"]):
        run(program(), "dev", *options, "--", str(bun), "-e", 'await require("./tour.js")()', timeout=300)


def test_chromium() -> None:
    """A bundle works on a page from an allowed origin. On any other origin, the error mentions CORS_ORIGINS."""
    install("esbuild@0.25.12")
    run("node_modules/.bin/esbuild", "tour.js", "--bundle", "--global-name=tour", "--outfile=site/tour.js")
    pathlib.Path("site", "index.html").write_text('<script src="tour.js"></script>')
    listed, other = serve("site"), serve("site")
    with Cluster(rf=3, CORS_ORIGINS=listed) as cluster, browsing() as browser:
        page, addresses = browser.page(), [f"127.0.0.1:{node.http}" for node in cluster.nodes]
        cluster.nodes[0].kill()
        page.goto(listed)
        page.evaluate("addresses => tour(addresses)", addresses)
        page.goto(other)
        check("CORS_ORIGINS" in page.evaluate("addresses => tour(addresses).catch(String)", addresses), "the error names the setting")


def test_connection_limit() -> None:
    """In a minified bundle, the seventh mirror of one node fails with a StoreError that names the browser's limit."""
    install("esbuild@0.25.12")
    run("node_modules/.bin/esbuild", "a3-store", "--bundle", "--minify", "--global-name=a3", "--outfile=site/a3.js")
    pathlib.Path("site", "index.html").write_text('<script src="a3.js"></script>')
    origin = serve("site")
    with Cluster(1, rf=1, CORS_ORIGINS=origin) as cluster, browsing() as browser:
        page = browser.page()
        page.goto(origin)
        error = page.evaluate("url => Promise.all([...'1234567'].map(n => a3.connect(url).mirror(n))).catch(String)", cluster.nodes[0].url)
        check(error.startswith("StoreError") and "six connections" in error, error)


def serve(folder: str) -> str:
    """Starts a web server that runs until the test process exits, and returns its origin."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"
