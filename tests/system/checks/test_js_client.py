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
from cluster import ROOT, Cluster, check, conda, program, run, say
from packages import node_app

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
    install(SESSIONS)
    beside_cluster("node", "--test-reporter=spec", "calls.test.mjs")
    beside_cluster("node", "--test-reporter=spec", "released.test.mjs")


def test_oldest_node() -> None:
    """The same on Node.js 18."""
    install(SESSIONS)
    beside_cluster(os.path.join(conda("nodejs=18.20.5"), "node"), "--test-reporter=spec", "calls.test.mjs")


def test_faults() -> None:
    """Calls, mirrors, locks and sessions under each fault of `a3 dev`."""
    install(SESSIONS)
    say(run("node", "--test-reporter=spec", "faults.test.mjs", timeout=900))


def test_readme() -> None:
    """The code of the README runs as one program, which ends without `close`."""
    install(SESSIONS, KEYV)
    pathlib.Path("first.mjs").write_text("".join(re.findall(r"```js\n(.*?)```", (PACKAGE / "README.md").read_text(), re.DOTALL)))
    check("visit 1" in beside_cluster("node", "first.mjs"), "the program counts its visit")


def test_keyv() -> None:
    """Keyv's own tests of an adapter."""
    install(KEYV, "@keyv/test-suite@2.1.2", "vitest@4.1.12")
    say(beside_cluster("node_modules/.bin/vitest", "run", "keyv.test.mjs"))


def test_jest() -> None:
    """The package works under Jest without configuration."""
    install("jest@29.7.0")
    pathlib.Path("tour.test.js").write_text('test("tour", () => require("./tour.js")(), 60_000);')
    beside_cluster("node_modules/.bin/jest", "tour.test.js")


def test_chromium() -> None:
    """A bundle works in a page of a listed origin. A page of another one learns about CORS_ORIGINS."""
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


def serve(folder: str) -> str:
    """Returns the origin of a web server, which ends with the process of the case."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=folder))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}"
