"""Installs the wheel and the npm packages as docs/operations/install.md describes, for a user who has neither Rust nor a3."""

import contextlib
import http.server
import json
import os
import pathlib
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator

import pytest
from cluster import ROOT, Client, adjacent_ports, aim, check, debian, download, free_ports, note, npm_with, program, run, wait_until
from packages import LEFT_BY_TOOLS, build, uv
from pages import command

PAGE = "docs/operations/install.md"
FIRST_PUT_SECONDS = 10


class User:
    """A user who has the packages in the current directory, and only a shell, Node.js and uv on the PATH."""

    def __init__(self, folder: pathlib.Path, *packages: str) -> None:
        debian("nodejs", "node")
        debian("npm", "npm")
        build(folder, *packages, binary=program())
        os.environ.pop("A3_BINARY", None)
        self.tools = folder / "tools"
        self.tools.mkdir()
        known = f"{os.path.dirname(uv())}:{os.environ['PATH']}"
        for name in ("sh", "bash", "dirname", "realpath", "node", "npm", "npx", "uv", "uvx"):
            (self.tools / name).symlink_to(str(shutil.which(name, path=known)))
        os.environ.update(PATH=str(self.tools), UV_PYTHON=sys.executable, UV_CACHE_DIR=str(folder / "uv"))
        os.environ.update(npm_config_audit="false", npm_config_yes="false")  # npx must not download missing packages.
        os.chdir(folder)

    def pip_install(self) -> None:
        """Installs into `venv`, which is not activated afterwards."""
        run(sys.executable, "-m", "venv", "venv")
        download("sh", "-c", "venv/bin/" + command(PAGE, "pip install"))

    def npm_install(self) -> None:
        download("sh", "-c", command(PAGE, "npm install") + " --prefix . --ignore-scripts")


def copy_example(name: str) -> None:
    shutil.copytree(pathlib.Path(ROOT, "examples", name), ".", ignore=LEFT_BY_TOOLS, dirs_exist_ok=True)


def processes_with(variable: str) -> Iterator[int]:
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if variable.encode() in (process / "environ").read_bytes().split(b"\0"):
                yield int(process.name)


def serve_and_stop(typed: str) -> None:
    """Stops a cluster in three ways. A terminal signals the whole process group, whereas `kill` signals only the parent."""
    for how, send, number in (
        ("Ctrl-C", os.killpg, signal.SIGINT),
        ("SIGTERM", os.kill, signal.SIGTERM),
        ("a hang-up", os.killpg, signal.SIGHUP),
    ):
        with serving(typed) as process:
            send(process, number)
        note(f"{how} leaves no processes or data behind")


@contextlib.contextmanager
def serving(typed: str) -> Iterator[int]:
    """Yields the process ID once the cluster has accepted a PUT, and then waits until its processes and data are gone."""
    with tempfile.TemporaryDirectory() as data, contextlib.ExitStack() as held:
        port, begin = adjacent_ports(6, held), time.monotonic()
        # All processes of the command inherit this variable.
        marker = f"TMPDIR={data}"
        line = f"exec /usr/bin/env --default-signal {shlex.quote(marker)} {typed} --base-port {port} --mesh-base-port {port + 3}"
        process = subprocess.Popen(["sh", "-c", line], stdin=subprocess.DEVNULL, start_new_session=True)
        try:
            wait_until(
                "the cluster accepts a PUT",
                lambda: process.poll() is not None or Client(port).ask("PUT", "/kv/name", "anas").ok,
                120,
            )
            assert process.poll() is None and list(pathlib.Path(data).glob("a3-*/node3"))
            seconds = time.monotonic() - begin
            aim(seconds < FIRST_PUT_SECONDS, f"`{typed}` accepts a PUT after {seconds:.1f} s")
            yield process.pid
            wait_until("all processes exit", lambda: not any(processes_with(marker)), 60)
            assert not list(pathlib.Path(data).glob("a3-*/node*"))
        finally:
            for pid in processes_with(marker):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            process.wait()


def check_exit_code_and_streams(*launcher: str) -> None:
    script = 'read -r line; echo "$line $0"; exit 7'
    done = subprocess.run([*launcher, "dev", "--", "sh", "-c", script, "two words"], input=b"in\n", capture_output=True, check=False)
    assert (done.returncode, done.stdout) == (7, b"in two words\n"), done


def test_pip(tmp_path: pathlib.Path) -> None:
    """pip installs a working binary, and the FastAPI shop's tests find it."""
    User(tmp_path, "wheel").pip_install()
    serve_and_stop("venv/bin/a3 dev")
    check_exit_code_and_streams("venv/bin/a3-store")
    copy_example("fastapi")
    download("venv/bin/pip", "install", "--no-compile", "-r", "requirements.txt")
    note(run("venv/bin/pytest")[-200:])


def test_uvx(tmp_path: pathlib.Path) -> None:
    """uvx runs a cluster from the wheel. The first start includes the installation."""
    User(tmp_path, "wheel")
    serve_and_stop(command(PAGE, "uvx"))
    # With `uv run`, the binary is not in the same directory as Python.
    test = "import os, a3_store.testing as t; os.environ['PATH'] = ''; t.Cluster().close()"
    download("uv", "run", "--no-project", "--with", str(next(tmp_path.glob("*.whl"))), "python", "-c", test)


def test_npm(tmp_path: pathlib.Path) -> None:
    """npm installs a working binary without running install scripts, and the Express shop's tests find it."""
    user = User(tmp_path, "npm")
    copy_example("express")
    user.npm_install()
    serve_and_stop(command(PAGE, "npx"))
    serve_and_stop("node_modules/.bin/a3-store dev")
    check_exit_code_and_streams("npx", "a3-store")
    note(run("node", "--test")[-200:])  # `npm test` would put the binary on the PATH.


def test_pnpm(tmp_path: pathlib.Path) -> None:
    """pnpm installs the two package files without asking a registry for the binary, and the client finds it."""
    pnpm = os.path.join(npm_with("pnpm", "pnpm@10.20.0"), "node_modules", ".bin", "pnpm")
    User(tmp_path, "npm")
    pathlib.Path("package.json").write_text("{}")
    asked: list[str] = []

    class EmptyRegistry(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path)
            self.send_error(404)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), EmptyRegistry) as registry:
        threading.Thread(target=registry.serve_forever, daemon=True).start()
        pathlib.Path(".npmrc").write_text(f"@a3-store:registry=http://127.0.0.1:{registry.server_port}\n")
        download(pnpm, "add", "--store-dir", "store", *map(str, tmp_path.glob("a3-store-*.tgz")))

    assert asked == []
    binary = run("node", "-p", "require('./node_modules/a3-store/lib/program.js').findBinary()").strip()
    assert run(binary, "--version") == run(program(), "--version")


@pytest.mark.parametrize("kind", ["wheel", "npm"])
def test_client_alone(kind: str, tmp_path: pathlib.Path) -> None:
    """Without a bundled binary, `a3-store` uses the one on the PATH or explains what is missing."""
    user = User(tmp_path, kind, "--target", "any")
    if kind == "wheel":
        user.pip_install()
        launcher = "venv/bin/a3-store"
    else:
        # Point the registry for the binary packages at a closed port.
        pathlib.Path(".npmrc").write_text(f"@a3-store:registry=http://127.0.0.1:{free_ports(1)[0]}\nfetch-retries=0\n")
        user.npm_install()
        assert (
            "@a3-store/darwin-arm64" in json.loads(pathlib.Path("node_modules/a3-store/package.json").read_text())["optionalDependencies"]
        )
        launcher = "node_modules/.bin/a3-store"
    done = subprocess.run([launcher, "--version"], capture_output=True, text=True, check=False)
    check(done.returncode == 127 and "has only the client" in done.stderr, done.stderr)
    (user.tools / "a3").symlink_to(program())
    assert run(launcher, "--version") == run(program(), "--version")


@pytest.mark.gate
def test_wrong_program() -> None:
    """The build refuses to package a binary for the wrong platform."""
    done = subprocess.run([os.path.join(ROOT, "packaging", "build"), "wheel", "--target", "aarch64-apple-darwin"],
                          env={**os.environ, "A3_BINARY": program()}, capture_output=True, text=True, check=False)
    check(done.returncode == 1 and "is not a program for aarch64-apple-darwin" in done.stderr, done.stderr)
