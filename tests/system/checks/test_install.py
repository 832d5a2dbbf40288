"""Runs `cargo install` from a git URL and from the packaged crate, and tests each binary with `a3 dev`.

The git command comes from docs/operations/install.md. Cargo starts with an empty home directory.
"""

import os
import pathlib
import shutil
import signal
import tempfile

import pytest
from cluster import ROOT, WORK, Failed, Node, check, free_ports, run, say, spawn
from pages import command

pytestmark = [pytest.mark.no_program, pytest.mark.builds]

CRATE = "a3-store"
# One of the flags in `.cargo/config.toml`, as SQLite lists it among its compile options.
SQLITE_FLAG = b"DEFAULT_MEMSTATUS=0"
PAGES = {"/": "<title>a3.store", "/console/app.js": "import", "/swagger-ui/": "swagger-ui", "/openapi.json": '"/kv/{key}"'}


class Cargo:
    """Runs Cargo as if a3 had never been built, reusing only the current user's configuration and downloads."""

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
        check(node.put("name", b"anas").ok and node.get("name").body == b"anas", "a3 dev stores a value and reads it back")
        for path, text in PAGES.items():
            page = node.ask("GET", path, headers={"Accept": "text/html, */*;q=0.5"}, timeout=30)
            if text not in page.body.decode():
                raise Failed(f"GET {path}: {page}")
        say("  ok  the console and Swagger UI are served")
        node.send(signal.SIGINT)
        if code := node.exit_code():
            raise Failed(f"a3 dev exited with code {code}:\n{node.tail()}")


def test_sources(tmp_path: pathlib.Path) -> None:
    """`cargo install` from a git URL, and from the packaged crate."""
    cargo = Cargo(tmp_path)
    clone = tmp_path / "clone"
    run("git", "clone", "--quiet", ROOT, str(clone))

    say("cargo install from a git URL")
    typed = command("docs/operations/install.md", "LIBSQLITE3_FLAGS=")
    run("bash", "-c", typed, cwd=tmp_path, env={**cargo.environment, "URL": clone.as_uri(), "CARGO_INSTALL_ROOT": str(tmp_path / "git")})
    try_dev(tmp_path / "git" / "bin" / "a3")

    say("cargo install from the packaged crate")
    cargo.run("package", "--locked", "--no-verify", "--workspace", "--exclude", "a3-sim", "--target-dir", str(tmp_path), folder=clone)
    patches = []
    for crate in tmp_path.glob("package/*.crate"):
        run("tar", "-xzf", str(crate), "-C", str(tmp_path))
        # The unpacked crates stand in for the registry.
        patches += ["--config", f"patch.crates-io.{crate.stem.rpartition('-')[0]}.path='{tmp_path / crate.stem}'"]
    packed = next(tmp_path.glob(f"package/{CRATE}-*.crate"))
    # This points the lock file at the unpacked crates and keeps all other versions.
    cargo.run("fetch", *patches, folder=tmp_path / packed.stem)
    # The dependencies are built already.
    cargo.run("install", "--locked", *patches, "--root", str(tmp_path / "crate"), "--path", str(tmp_path / packed.stem))
    program = tmp_path / "crate" / "bin" / "a3"
    check(SQLITE_FLAG in program.read_bytes(), f"{packed.name} includes the SQLite build flags")
    try_dev(program)
