"""Runs `a3 dev` on free ports, in its own directory."""

import contextlib
import json
import os
import pathlib
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from cluster import Answer, Client, adjacent_ports, program, run, spawn, wait_until

NODES_MAX = 8


@dataclass
class DevCluster:
    binary: str
    directory: pathlib.Path
    port: int
    process: subprocess.Popen[bytes]

    def dev(self, *words: str) -> str:
        return str(run(self.binary, "dev", *words, "--dir", str(self.directory)))

    def a3(self, node: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail."""
        command = [self.binary, *words, "--host", str(self.port_of(node))]
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300, check=False)

    def port_of(self, node: str) -> int:
        return self.port + int(node[1:]) - 1

    def ask(self, node: str, method: str, path: str, body: str | bytes | None = None, headers: dict[str, str] | None = None) -> Answer:
        with contextlib.closing(Client(self.port_of(node))) as client:
            answer: Answer = client.ask(method, path, body, headers)
            return answer

    def events(self, key: str) -> list[dict[str, Any]]:
        return list(json.loads(self.dev("timeline", key, "-o", "json"))["events"])

    def nodes(self) -> list[dict[str, Any]]:
        return list(json.loads(self.dev("ls", "-o", "json")))


@contextlib.contextmanager
def dev_cluster(*options: str, binary: str | None = None, **settings: str) -> Iterator[DevCluster]:
    with contextlib.ExitStack() as stack:
        directory = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dev-")))
        port = adjacent_ports(2 * NODES_MAX, stack)
        ports = (f"--base-port={port}", f"--mesh-base-port={port + NODES_MAX}")
        command = [binary or program(), "dev", "--dir", str(directory), *ports, *options]
        process = spawn(command, directory / "log", {**os.environ, **settings})
        stack.callback(process.wait)
        stack.callback(process.terminate)
        wait_until("a3 dev is ready", lambda: "ready in" in (directory / "log").read_text(), 60)
        yield DevCluster(command[0], directory, port, process)
