"""Runs the linters and type checkers for everything except Rust, and enforces the dependency policy.

Files that are older than these checks are listed in `.ci/unchecked`. Remove a file from the list when you rework it;
never add one.

With `--write-types`, the check first regenerates `clients/js/types` from the package's JSDoc.
"""

import argparse
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib

import pytest
from cluster import ROOT, WORK, Failed, conda, debian, npm_with, run
from pages import unfit_to_paste

pytestmark = pytest.mark.no_program

UNCHECKED = pathlib.Path(ROOT, ".ci", "unchecked")
CLIENTS = pathlib.Path(ROOT, "clients")
# The modules in the npm package's lib/ whose declarations users need.
PUBLIC_TYPES = ("errors.d.ts", "shapes.d.ts", "store.d.ts")
ESLINT = """
import js from "@eslint/js";
import globals from "globals";
export default [js.configs.recommended, {languageOptions: {globals: {...globals.node, ...globals.browser}}}];
"""


def sources() -> list[str]:
    """Returns every file that is neither ignored by git nor listed in `.ci/unchecked`."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    older = UNCHECKED.read_text().split()
    gone = [name for name in older if not pathlib.Path(ROOT, name).is_file()]
    if gone:
        raise Failed(f".ci/unchecked lists files that do not exist: {', '.join(gone)}")
    return [name for name in listed.stdout.splitlines() if name not in older and pathlib.Path(ROOT, name).is_file()]


def scripts(suffix: str, interpreter: bytes) -> list[str]:
    def has_interpreter(name: str) -> bool:
        with open(os.path.join(ROOT, name), "rb") as file:
            return file.readline().strip() == b"#!/usr/bin/env " + interpreter

    return [name for name in sources() if name.endswith(suffix) or has_interpreter(name)]


def test_python() -> None:
    """Runs ruff and mypy. The examples are type-checked by the `shops` check."""
    files = scripts(".py", b"python3")
    run(sys.executable, "-m", "ruff", "check", "--extend-select", "E501", "--cache-dir", os.path.join(WORK, "ruff"), *files, cwd=ROOT)
    mypy = (sys.executable, "-m", "mypy", "--cache-dir", os.path.join(WORK, "mypy"))
    # Older modules have no annotations. Everything imported from them has the type Any.
    run(
        *mypy,
        "--disallow-untyped-defs",
        "--follow-imports=silent",
        "--scripts-are-modules",
        *(file for file in files if not file.startswith(("clients/", "examples/"))),
        cwd=ROOT,
        env={**os.environ, "MYPYPATH": "tests/system/shared:clients/python"},
    )
    run(*mypy, "--strict", "--python-version", "3.10", "a3_store", "tests", "bench.py", cwd=CLIENTS / "python")


def test_format() -> None:
    """ruff format and Prettier, for the clients, drivers and examples. The clients' tests and generated types stay as they are."""
    files = [name for name in sources() if re.match(r"examples/|tests/system/generated/|clients/\w+/(?!tests/|types/)", name)]
    python = [name for name in files if name.endswith(".py")]
    run(sys.executable, "-m", "ruff", "format", "--diff", "--no-cache", *python, cwd=ROOT)
    prettier = os.path.join(npm_with("format", "prettier@3.10.3"), "node_modules", ".bin", "prettier")
    run(prettier, "--check", *(name for name in files if name.endswith((".js", ".mjs", ".cjs", ".ts"))), cwd=ROOT)


def test_pages() -> None:
    """Every command in the documentation can be pasted into zsh."""
    unfit = ["a3 dev  # three nodes", "curl host/kv?limit=1", "pip install a[b]", 'echo "<!DOCTYPE html>"']
    fit = ["curl 'host/kv?limit=1' -d '# !a'", "echo $? host/#cluster"]
    assert unfit_to_paste("```console\n" + "".join(f"$ {line}\n" for line in unfit + fit) + "```") == unfit
    pages = (name for name in sources() if name.endswith(".md"))
    found = [f"{name}: {command}" for name in pages for command in unfit_to_paste(pathlib.Path(ROOT, name).read_text())]
    assert not found, "move the comment into the text, or use single quotes:\n" + "\n".join(found)


def test_javascript() -> None:
    """ESLint."""
    files = [name for name in sources() if name.endswith((".js", ".mjs", ".cjs"))]
    home = npm_with("lint", "eslint@9.39.1", "@eslint/js@9.39.1", "globals@17.15.1")
    config = pathlib.Path(home, "eslint.config.mjs")
    config.write_text(ESLINT)
    run(os.path.join(home, "node_modules", ".bin", "eslint"), "--config", str(config), *files, cwd=ROOT)


def test_types(options: argparse.Namespace) -> None:
    """Type-checks the npm package's JSDoc and tests, and verifies that its declarations are up to date."""
    home = npm_with("types", "typescript@5.9.3", "@types/node@20.19.25", "@types/express-session@1.19.0", "keyv@5.6.0", "undici@6.29.2")
    tsc, stored = os.path.join(home, "node_modules", ".bin", "tsc"), CLIENTS / "js" / "types"

    def read(folder: pathlib.Path) -> dict[pathlib.Path, str]:
        return {file.relative_to(folder): file.read_text() for file in folder.rglob("*ts")}

    with tempfile.TemporaryDirectory(dir=home) as folder:  # In this directory, the copy can resolve its imports.
        shutil.copytree(CLIENTS / "js", folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("types", "node_modules"))
        run(tsc, cwd=folder)
        fresh = pathlib.Path(folder, "types")
        for file in list(fresh.glob("lib/*")):
            if file.name not in PUBLIC_TYPES:
                file.unlink()
        if options.write_types:
            shutil.rmtree(stored, ignore_errors=True)
            shutil.copytree(fresh, stored)
        if read(fresh) != read(stored):
            raise Failed("clients/js/types differs from the JSDoc: run `tests/system/run lints --write-types`")
        programs = ("tests/store.test.mjs", "tests/types.mts")
        run(tsc, "--noEmit", "--checkJs", "--strict", "--module", "nodenext", *programs, cwd=folder)
        # `tsc --init` turns on this option.
        run(tsc, "--noEmit", "--strict", "--exactOptionalPropertyTypes", "--skipLibCheck", "--module", "nodenext", "tests/types.mts",
            cwd=folder)


def test_shell() -> None:
    """ShellCheck."""
    debian("shellcheck", "shellcheck")
    run("shellcheck", "--severity=warning", *scripts(".sh", b"bash"), cwd=ROOT)


def test_version() -> None:
    """The version number in every file matches Cargo.toml."""
    version = tomllib.loads(pathlib.Path(ROOT, "Cargo.toml").read_text())["workspace"]["package"]["version"]
    run(os.path.join(ROOT, "packaging", "set-version"), "--check", version)


def tool(name: str, version: str) -> str:
    """Finds a program in PATH, or else installs it from conda-forge."""
    return shutil.which(name) or os.path.join(conda(f"{name}={version}"), name)


def test_workflows() -> None:
    """Runs actionlint on the GitHub workflows."""
    run(tool("actionlint", "1.7.12"), cwd=ROOT)


def test_dependencies() -> None:
    """cargo-deny verifies that deny.toml allows the license and source of every crate."""
    run(tool("cargo-deny", "0.19.0"), "--locked", "check", "licenses", "sources", cwd=ROOT)
