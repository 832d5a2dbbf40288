"""Installs the packages of clients/ into a project outside the checkout, as their users do."""

import pathlib
import shutil
import subprocess
import sys
import tempfile

from cluster import ROOT, debian, download, python_with, run

CLIENTS = pathlib.Path(ROOT, "clients")
LEFT_BY_TOOLS = shutil.ignore_patterns("build", "*.egg-info", "node_modules", "package-lock.json", "__pycache__", ".*")


def build(*arguments: str) -> list[pathlib.Path]:
    """Runs `packaging/build`, and returns its packages."""
    printed = subprocess.check_output([pathlib.Path(ROOT, "packaging", "build"), *arguments], text=True)
    return [pathlib.Path(line) for line in printed.splitlines()]


def python_app(folder: pathlib.Path, *packages: str, clients: pathlib.Path = CLIENTS) -> str:
    """Creates a virtual environment with the client and the given PyPI packages, and returns its interpreter."""
    builder = python_with("build", "build==1.6.1", "setuptools==84.2.1")
    python = str(folder.resolve() / "venv" / "bin" / "python")
    run(sys.executable, "-m", "venv", "--without-pip", str(folder / "venv"))
    with tempfile.TemporaryDirectory() as work:
        sources = shutil.copytree(clients / "python", pathlib.Path(work, "sources"), ignore=LEFT_BY_TOOLS)
        run(builder, "-m", "build", "--no-isolation", "--outdir", work, str(sources))
        wheel, = pathlib.Path(work).glob("*.whl")
        download(builder, "-m", "pip", "--python", python, "install", "--no-compile", str(wheel), *packages)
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
