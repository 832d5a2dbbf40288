"""A common interface to all three clients, each of which runs in its own process."""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from packages import CLIENTS, node_app, python_app

KINDS = ("blocking", "async", "js")


@dataclass
class Raised(Exception):
    error: str
    kind: str
    status: int
    may_be_applied: bool

    def __str__(self) -> str:
        return self.error


@dataclass
class Remote:
    process: "subprocess.Popen[str]"

    def __call__(self, name: str, key: str, value: object = 0) -> Any:
        assert self.process.stdout
        print(json.dumps([name, key, value]), file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline())
        if "error" in reply:
            raise Raised(**reply)
        return reply["result"]


class Project:
    """A directory outside the checkout, with both packages installed."""

    def __init__(self, folder: pathlib.Path, clients: pathlib.Path = CLIENTS, python_packages: tuple[str, ...] = ()) -> None:
        node_app(folder, clients=clients)
        self.python = python_app(folder, *python_packages, clients=clients)
        self.folder = folder
        for name in ("python/tests/remote.py", "python/tests/both.py", "js/tests/remote.mjs"):
            shutil.copy(CLIENTS / name, folder)

    @contextlib.contextmanager
    def client(self, kind: str, addresses: list[str], **variables: str) -> Iterator[Remote]:
        command = ["node", "remote.mjs"] if kind == "js" else [self.python, "remote.py", kind]
        environment = {**os.environ, "A3_HOST": ",".join(addresses), **variables}
        with subprocess.Popen(command, cwd=self.folder, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
            try:
                yield Remote(child)
            finally:
                child.kill()
