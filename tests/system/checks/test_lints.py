#!/usr/bin/env python3
"""Lints the Python and JavaScript of this repository: ruff and mypy (PyPI), ESLint and tsc (npm).

Files that are older than these checks are listed in `.ci/unchecked`. Take a file from the list when you rework it;
never add one.

With `--write-types`, it first writes `clients/js/types` from the JSDoc of the package.
"""

import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from cluster import ROOT, WORK, Failed, main, npm_with, python_with, run, say

UNCHECKED = pathlib.Path(ROOT, ".ci", "unchecked")
CLIENTS = pathlib.Path(ROOT, "clients")
ESLINT = """
import js from "@eslint/js";
import globals from "globals";
export default [js.configs.recommended, {languageOptions: {globals: {...globals.node, ...globals.browser}}}];
"""


def sources() -> list[str]:
    """Every script that git knows or would take, and that is not on the list."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    listed = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    older = UNCHECKED.read_text().split()
    gone = [name for name in older if not pathlib.Path(ROOT, name).is_file()]
    if gone:
        raise Failed(f".ci/unchecked lists files that do not exist: {', '.join(gone)}")
    return [name for name in listed.stdout.splitlines() if name not in older and pathlib.Path(ROOT, name).is_file()]


def is_python(name: str) -> bool:
    if name.endswith(".py"):
        return True
    with open(os.path.join(ROOT, name), "rb") as file:
        return "." not in os.path.basename(name) and b"python3" in file.readline()


def check_python(files: list[str]) -> None:
    tools = os.path.dirname(python_with("lint", "ruff==0.17.*", "mypy==2.*"))
    run(os.path.join(tools, "ruff"), "check", "--line-length", "140", "--cache-dir", os.path.join(WORK, "ruff"), *files, cwd=ROOT)
    # Older modules have no annotations. Everything imported from them has the type Any.
    for file in (file for file in files if not file.startswith("clients/")):
        run(os.path.join(tools, "mypy"), "--disallow-untyped-defs", "--follow-imports=silent", "--cache-dir",
            os.path.join(WORK, "mypy"), file, cwd=ROOT, env={**os.environ, "MYPYPATH": os.environ["PYTHONPATH"]})
    run(os.path.join(tools, "mypy"), "--strict", "--python-version", "3.10", "--cache-dir", os.path.join(WORK, "mypy"),
        "a3_store", "tests", cwd=CLIENTS / "python")


def check_javascript(files: list[str]) -> None:
    home = npm_with("lint", "eslint@9", "@eslint/js@9", "globals")
    config = pathlib.Path(home, "eslint.config.mjs")
    config.write_text(ESLINT)
    run(os.path.join(home, "node_modules", ".bin", "eslint"), "--config", str(config), *files, cwd=ROOT)


def check_types(should_write: bool) -> None:
    """Checks the JSDoc of the npm package, that its declarations are current, and its tests against the declarations."""
    modules = pathlib.Path(npm_with("types", "typescript@5", "@types/node@20"), "node_modules")
    package, roots = CLIENTS / "js", ("--typeRoots", str(modules / "@types"))
    tsc = str(modules / ".bin" / "tsc")
    with tempfile.TemporaryDirectory() as folder:
        run(tsc, *roots, "--outDir", folder, cwd=package)
        if should_write:
            shutil.copytree(folder, package / "types", dirs_exist_ok=True)
        fresh, stored = ({file.name: file.read_text() for file in types.glob("*")} for types in (pathlib.Path(folder), package / "types"))
    if fresh != stored:
        raise Failed("clients/js/types differs from the JSDoc: run `tests/system/run lints --write-types`")
    run(tsc, *roots, "--types", "node", "--noEmit", "--checkJs", "--strict", "--module", "nodenext", "tests/store.test.mjs", cwd=package)


def body() -> None:
    if sys.argv[1:] not in ([], ["--write-types"]):
        raise Failed("the only option is --write-types")
    check_types(should_write=bool(sys.argv[1:]))
    files = sources()
    python = [name for name in files if is_python(name)]
    javascript = [name for name in files if name.endswith((".js", ".mjs"))]
    if python:
        check_python(python)
    if javascript:
        check_javascript(javascript)
    say(f"  ok  {len(python)} Python and {len(javascript)} JavaScript files")


main(body)
