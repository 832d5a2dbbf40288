"""Installs the packages of clients/ into a project outside the checkout, as their users do."""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from cluster import ROOT, Skipped, conda, debian, download, locked, python_with, run

CLIENTS = pathlib.Path(ROOT, "clients")
OLDEST_PYTHON = "3.10"
OLDEST_NODE = "18.20.5"
LEFT_BY_TOOLS = shutil.ignore_patterns("build", "*.egg-info", "node_modules", "package-lock.json", "__pycache__", ".*")


def build(folder: pathlib.Path, *arguments: str, binary: str | None = None) -> list[pathlib.Path]:
    """Runs `packaging/build`, and returns copies of its packages in `folder`, because the next build replaces them."""
    command = [os.path.join(ROOT, "packaging", "build"), *arguments]
    environment = {**os.environ, "A3_BINARY": binary or ""}
    with locked("package"):
        printed = subprocess.check_output(command, text=True, env=environment)
        return [pathlib.Path(shutil.copy(line, folder)) for line in printed.splitlines()]


def use_runtimes(python: str, node: str) -> None:
    """Makes `python_app` and `node` use these versions, for the rest of this case."""
    os.environ["A3_CLIENT_PYTHON"] = os.path.join(conda(f"python={python}"), "python")
    os.environ["PATH"] = conda(f"nodejs={node}") + os.pathsep + os.environ["PATH"]


def use_oldest_runtimes() -> None:
    use_runtimes(OLDEST_PYTHON, OLDEST_NODE)


def use_newest_runtimes() -> None:
    use_runtimes(newest_version("python"), newest_version("nodejs"))


def newest_version(package: str) -> str:
    """Asks conda-forge each time, so that an installation under target/ does not hide a new release."""
    if not shutil.which("micromamba"):
        raise Skipped(f"micromamba is missing, which installs {package} from conda-forge")

    with locked("conda-newest"):
        command = ["micromamba", "create", "--dry-run", "--json", "--name", "newest", "--channel", "conda-forge", package]
        plan = json.loads(subprocess.check_output(command))
    return next(str(link["version"]) for link in plan["actions"]["LINK"] if link["name"] == package)


def uv() -> str:
    return os.path.join(os.path.dirname(python_with("uv", "uv==0.13.8")), "uv")


def python_app(folder: pathlib.Path, *packages: str, clients: pathlib.Path = CLIENTS) -> str:
    """Creates a virtual environment with the client and the given PyPI packages, and returns its interpreter."""
    builder = python_with("build", "build==1.6.1", "setuptools==84.2.1")
    python = str(folder.resolve() / "venv" / "bin" / "python")
    run(os.environ.get("A3_CLIENT_PYTHON", sys.executable), "-m", "venv", "--without-pip", str(folder / "venv"))
    with tempfile.TemporaryDirectory() as work:
        sources = shutil.copytree(clients / "python", pathlib.Path(work, "sources"), ignore=LEFT_BY_TOOLS)
        run(builder, "-m", "build", "--no-isolation", "--outdir", work, str(sources))
        wheel, = pathlib.Path(work).glob("*.whl")
        # uv takes a tenth of pip's CPU time. The checks `examples` and `without-rust` install with pip.
        download(uv(), "pip", "install", "--quiet", "--system-certs", "--python", python, str(wheel), *packages)
    return python


def node_app(folder: pathlib.Path, *packages: str, clients: pathlib.Path = CLIENTS) -> None:
    """Installs the client and the given npm packages, without running their install scripts."""
    debian("nodejs", "node")
    debian("npm", "npm")
    folder.mkdir(parents=True, exist_ok=True)
    run("npm", "pack", str(clients / "js"), cwd=folder)
    archive, = folder.resolve().glob("a3-store-*.tgz")
    download("npm", "install", "--prefix", str(folder), "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-fund",
             str(archive), *packages)
