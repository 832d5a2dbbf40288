#!/usr/bin/env python3
"""Installs a3 in the ways that need no checkout, and tries `a3 dev` after each.

The ways are the static archive of `packaging/build`, and `cargo install` from a git URL and from the packaged crate. The command for the
URL is that of docs/operations/install.md. cargo starts with an empty home. A3_BINARY names a static build for the archive.
"""

import os
import pathlib
import shutil
import signal
import subprocess
import tempfile

from cluster import ROOT, WORK, Failed, Node, check, debian, free_ports, main, run, say, spawn
from pages import command

CRATE = "a3-store"
# One of the flags in `.cargo/config.toml`, as SQLite lists it among its compile options.
SQLITE_FLAG = b"DEFAULT_MEMSTATUS=0"
PAGES = {"/": "<title>a3.store", "/console/app.js": "import", "/swagger-ui/": "swagger-ui", "/openapi.json": '"/kv/{key}"'}


class Cargo:
    """cargo of a user who has never built a3. Only the settings and the downloads are those of this user."""

    def __init__(self, folder: pathlib.Path) -> None:
        user = pathlib.Path(os.environ.get("CARGO_HOME", pathlib.Path.home() / ".cargo"))
        home = folder / "cargo-home"
        for kept in ("registry/cache", "registry/index"):
            if (user / kept).is_dir():
                shutil.copytree(user / kept, home / kept)
        home.mkdir(exist_ok=True)
        if (user / "config.toml").exists():
            shutil.copy(user / "config.toml", home)
        self.folder = folder
        self.environment = {**os.environ, "CARGO_HOME": str(home), "CARGO_TARGET_DIR": os.path.join(WORK, "install")}

    def run(self, *arguments: str, folder: pathlib.Path | None = None) -> None:
        run("cargo", *arguments, cwd=folder or self.folder, env=self.environment)



def try_dev(program: pathlib.Path) -> None:
    with tempfile.TemporaryDirectory(prefix="a3-") as folder:
        port, mesh_port = free_ports(2)
        node = Node(1, port, mesh_port, folder, {})
        ports = ["--base-port", str(port), "--mesh-base-port", str(mesh_port)]
        node.process = spawn([program, "dev", "--nodes", "1", *ports], node.log, {**node.environment(), "TMPDIR": folder})
        node.wait_ready(30)
        check(node.put("name", b"anas").ok and node.get("name").body == b"anas", "a3 dev serves: a value is stored and read")
        for path, text in PAGES.items():
            page = node.ask("GET", path, headers={"Accept": "text/html, */*;q=0.5"}, timeout=30)
            if text not in page.body.decode():
                raise Failed(f"GET {path}: {page}")
        say("  ok  the console and Swagger UI are there")
        node.send(signal.SIGINT)
        if code := node.exit_code():
            raise Failed(f"a3 dev ended with {code}:\n{node.tail()}")


def archive(folder: pathlib.Path) -> None:
    say("The static archive")
    debian("musl-tools", "musl-gcc")
    built = subprocess.run([os.path.join(ROOT, "packaging", "build"), "archive"], check=False, capture_output=True, text=True)
    if built.returncode == 77:
        say(f"  --  is left out. {built.stderr.splitlines()[0]}")
        return
    if built.returncode:
        raise Failed(f"packaging/build archive ended with {built.returncode}:\n{built.stderr[-4000:]}")
    path = built.stdout.splitlines()[-1]
    prefix = folder / "local"
    prefix.mkdir()
    run("tar", "-xzf", path, "-C", str(prefix), "--strip-components=1")
    program = prefix / "bin" / "a3"
    check("INTERP" not in run("readelf", "--program-headers", program), f"{os.path.basename(path)}: the program needs no libraries")
    try_dev(program)


def sources(folder: pathlib.Path) -> None:
    cargo = Cargo(folder)
    clone = folder / "clone"
    run("git", "clone", "--quiet", ROOT, str(clone))

    say("cargo install from a git URL")
    typed = command("docs/operations/install.md", "LIBSQLITE3_FLAGS=")
    run("bash", "-c", typed, cwd=folder, env={**cargo.environment, "URL": clone.as_uri(), "CARGO_INSTALL_ROOT": str(folder / "git")})
    try_dev(folder / "git" / "bin" / "a3")

    say("cargo install from the packaged crate")
    cargo.run("package", "--locked", "--no-verify", "--workspace", "--exclude", "a3-sim", "--target-dir", str(folder), folder=clone)
    patches = []
    for crate in folder.glob("package/*.crate"):
        run("tar", "-xzf", str(crate), "-C", str(folder))
        # In place of the registry.
        patches += ["--config", f"patch.crates-io.{crate.stem.rpartition('-')[0]}.path='{folder / crate.stem}'"]
    packed = next(folder.glob(f"package/{CRATE}-*.crate"))
    # This points the lock file at them, and keeps all other versions.
    cargo.run("fetch", *patches, folder=folder / packed.stem)
    # The dependencies are built already.
    cargo.run("install", "--locked", *patches, "--root", str(folder / "crate"), "--path", str(folder / packed.stem))
    program = folder / "crate" / "bin" / "a3"
    check(SQLITE_FLAG in program.read_bytes(), f"{packed.name} has the settings for the build of SQLite")
    try_dev(program)


def body() -> None:
    with tempfile.TemporaryDirectory(prefix="a3-install-") as name:
        folder = pathlib.Path(name)
        archive(folder)
        sources(folder)


main(body)
