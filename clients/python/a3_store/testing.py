"""A real cluster for tests, with fault injection. With pytest, use the `a3_cluster` fixture."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import a3_store
from a3_store._program import find_binary
from a3_store._redirects import VARIABLES, Redirect, confine_writes
from a3_store._requests import text_of
from a3_store._workers import redirect_new_workers, stop_reused_workers

__all__ = ["Cluster", "ClusterError", "Fault", "Timeline"]

# The cluster runs until this script exits. Its stdin closes if the tests are killed, so no node
# outlives them.
_KEEPALIVE_SCRIPT = (
    "printf '%s\\n' " + " ".join(f'"${name}"' for name in VARIABLES) + "; read -r line; true"
)
_COMMAND_TIMEOUT = 120
_REPORTED_KEYS_MAX = 5

# A test may create a Process before its cluster, and start it afterward.
redirect_new_workers()


class ClusterError(Exception):
    """The cluster did not start, or a command failed."""


class _Output(str):
    """Text that a notebook displays without quotes and escapes."""

    def _repr_pretty_(self, printer: Any, _cycle: bool) -> None:
        printer.text(self)


@dataclass(frozen=True)
class Fault:
    """An active fault. Clear it with `heal()`, or by leaving its `with` block."""

    _cluster: "Cluster"
    _inject_args: tuple[object, ...]
    _heal_commands: tuple[tuple[object, ...], ...]

    def __repr__(self) -> str:
        return f"<Fault: {' '.join(map(str, self._inject_args))}>"

    def heal(self) -> None:
        for arguments in self._heal_commands:
            self._cluster.run("dev", "heal", *arguments)

    def __enter__(self) -> "Fault":
        return self

    def __exit__(self, *_: object) -> None:
        self.heal()


@dataclass(frozen=True)
class Timeline:
    """The history of a key. It prints as text, and renders as a diagram in a notebook."""

    events: list[dict[str, Any]]
    """In causal order, as in `a3 dev timeline KEY -o json`."""
    svg: str

    @property
    def sentences(self) -> list[str]:
        """One sentence per event."""
        return [event["text"] for event in self.events]

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes the diagram to an SVG file."""
        Path(path).write_text(self.svg, encoding="utf-8")

    def __str__(self) -> str:
        return "\n".join(self.sentences)

    def __repr__(self) -> str:
        return f"<Timeline of {len(self.events)} events>"

    def _repr_svg_(self) -> str:
        return self.svg


class Cluster:
    """Starts an empty cluster on free ports.

    Nodes are numbered from 1. The `settings`, such as `DEFAULT_TTL`, apply to every node. Until
    the cluster closes, child processes and all clients without explicit addresses use it.
    """

    def __init__(
        self,
        nodes: int = 3,
        copies: int = 3,
        *,
        secure: bool = False,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        # A test run needs protection between its clusters too. A notebook may return to real data.
        if "a3_store._pytest_plugin" in sys.modules:
            confine_writes()

        stop_reused_workers()  # They exit while the nodes start.

        self._binary = _require_binary()
        self._base_env = {
            name: value for name, value in os.environ.items() if name not in VARIABLES
        }
        options = [
            f"--nodes={nodes}",
            f"--rf={min(copies, nodes)}",
            *(["--secure"] if secure else []),
        ]

        with tempfile.TemporaryFile() as errors:
            # A separate session shields the cluster from Ctrl-C, so cleanup code can still use it.
            self._process = subprocess.Popen(
                [self._binary, "dev", *options, "--", "/bin/sh", "-c", _KEEPALIVE_SCRIPT],
                text=True,
                env={**self._base_env, **(settings or {})},
                start_new_session=True,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
            )

            lines = (line.rstrip("\n") for line in self._process.stdout or ())
            self.env = {name: value for name, value in zip(VARIABLES, lines, strict=False) if value}
            """The environment variables that point another process at this cluster."""
            if "A3_HOST" not in self.env:
                self._process.communicate()
                errors.seek(0)
                output = errors.read().decode(errors="replace")
                raise ClusterError(f"{self._binary} failed to start a cluster:\n{output}")

        self.addresses = self.env["A3_HOST"].split(",")
        self._startup_logs = set(_report_section(self._logs).splitlines())
        self._started_at = time.monotonic()
        self._commands: list[str] = []
        self._stores: list[a3_store.Store] = []
        self._redirect = Redirect(self.env)
        redirect_new_workers()  # Again, because a worker replaces its Process after its imports.

    def __repr__(self) -> str:
        state = "running" if self._process.poll() is None else "closed"
        return f"<Cluster at {', '.join(self.addresses)}, {state}>"

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        try:
            if isinstance(error, Exception):
                print(self.report(), file=sys.stderr)
        finally:
            self.close()

    def close(self) -> None:
        """Closes the clients created by `connect`, stops the nodes and deletes their data."""
        with contextlib.ExitStack() as stack:
            if self._process.returncode is None:
                stack.callback(self._process.communicate, "\n", _COMMAND_TIMEOUT)
            stack.callback(self._redirect.end)
            stack.callback(stop_reused_workers)
            while self._stores:
                stack.callback(self._stores.pop().close)

    def connect(self, *nodes: int, **options: Any) -> "a3_store.Store":
        """Returns a client for the given nodes, or for all nodes by default.

        Accepts the same options as `a3_store.connect`.
        """
        store = a3_store.connect(self._addresses_of(nodes), **self._with_credentials(options))
        self._stores.append(store)
        return store

    def connect_async(self, *nodes: int, **options: Any) -> "a3_store.AsyncStore":
        """Like `connect`.

        Use the client in an `async with`, as only its event loop can close it.
        """
        return a3_store.connect_async(self._addresses_of(nodes), **self._with_credentials(options))

    def kill(self, node: int) -> Fault:
        """Kills the process, like `kill -9`."""
        return self._fault("kill", node)

    def stop(self, node: int) -> Fault:
        """Shuts the node down gracefully."""
        return self._fault("stop", node)

    def pause(self, node: int) -> Fault:
        """Pauses the process. Clients can connect but get no response."""
        return self._fault("pause", node)

    def cut(self, node: int | Iterable[int], *others: int | Iterable[int]) -> Fault:
        """Cuts a node or a group off from these other nodes, or from all the rest.

        For example, `cut([1, 2], [3, 4, 5])`. Clients still reach both sides.
        """
        group = _flatten(node)
        far_side = [",".join(_flatten(*others))] if others else []
        command = ("cut", ",".join(group), *far_side)
        self.run("dev", *command)

        # `heal` takes one node at a time.
        scope = far_side or ["--only", "cut"]
        return Fault(self, command, tuple((member, *scope) for member in group))

    def slow(self, node: int, seconds: float | timedelta) -> Fault:
        """Delays each message between the node and the other nodes."""
        return self._fault("slow", node, f"{_milliseconds(seconds)}ms")

    def clock(self, node: int, seconds: float | timedelta) -> Fault:
        """Moves the node's clock forward, or backward if `seconds` is negative."""
        return self._fault("clock", node, f"{_milliseconds(seconds):+}ms")

    def fill(self, node: int) -> Fault:
        """Fills the disk. The node rejects new values but still accepts deletes."""
        return self._fault("fill", node)

    def freeze(self, node: int) -> Fault:
        """Freezes the disk. The node keeps responding, but its writes hang."""
        return self._fault("freeze", node)

    def drop(self, node: int | None = None) -> Fault:
        """Applies the next write at this node, or at each node, and loses its response."""
        return self._fault("drop") if node is None else self._fault("drop", node)

    def heal(self, node: int | None = None) -> None:
        """Clears the faults on this node, or on all nodes by default."""
        self.run("dev", "heal", *([] if node is None else [node]))

    def run(self, *arguments: object) -> str:
        """Runs an `a3` command on this cluster, as in `run("status")`, and returns its output."""
        self._commands.append(
            f"{time.monotonic() - self._started_at:5.1f} s  a3 {' '.join(map(text_of, arguments))}"
        )
        result = self._a3(*arguments)
        if result.returncode:
            raise ClusterError((result.stdout + result.stderr).strip())

        # The CLI draws a trace on stderr, so that it stays out of a pipe.
        if "--trace" in arguments:
            return _Output(result.stderr + result.stdout)
        sys.stderr.write(result.stderr)
        return _Output(result.stdout)

    def timeline(self, key: str) -> Timeline:
        """Returns the requests, messages and disk writes of this key so far, from any client."""
        svg = self._timeline("svg", key)  # First, because its errors are plain text.
        return Timeline(json.loads(self._timeline("json", key))["events"], svg)

    def report(self) -> str:
        """Returns the faults so far, and the last lines of the nodes' logs.

        It also saves the timelines of the most recently used keys in a new temporary directory,
        and lists their paths.
        """
        return "\n".join(
            [
                "Faults and commands:",
                *(self._commands or ["  none"]),
                "Last lines of the nodes:",
                _report_section(self._logs_since_startup),
                "Timelines of the most recently used keys:",
                _report_section(self._save_timelines),
            ]
        )

    def _logs(self) -> str:
        return self._output("dev", "logs", "--no-follow")

    def _logs_since_startup(self) -> str:
        lines = [line for line in self._logs().splitlines() if line not in self._startup_logs]
        return "\n".join(lines) or "  none"

    def _save_timelines(self) -> str:
        recent = json.loads(self._timeline("json"))[:_REPORTED_KEYS_MAX]
        if not recent:
            return "  none"
        directory = tempfile.mkdtemp(prefix="a3-timelines-")

        def save(number: int, key: str) -> str:
            # The number keeps file names unique when two keys sanitize to the same text.
            path = Path(directory, f"{number}-{re.sub('[^A-Za-z0-9]+', '-', key)[:60]}.svg")
            svg = self._timeline("svg", key)
            path.write_text(svg, encoding="utf-8")
            if ">Not shown: " not in svg:
                return f"  {path}"

            # By the time somebody reads the report, the cluster and its recording are gone.
            full_path = path.with_suffix(".all.svg")
            full_svg = self._output("dev", "timeline", "--all", "-o", "svg", "--", key)
            full_path.write_text(full_svg, encoding="utf-8")
            return f"  {path}\n    with all events: {full_path}"

        return "\n".join(_report_section(save, n, item["key"]) for n, item in enumerate(recent, 1))

    def _timeline(self, output: str, *key: str) -> str:
        return self._output("dev", "timeline", "-o", output, "--", *key)

    def _output(self, *arguments: str) -> str:
        result = self._a3(*arguments)
        if result.returncode:
            raise ClusterError(result.stderr.strip())
        return result.stdout

    def _a3(self, *arguments: object) -> "subprocess.CompletedProcess[str]":
        return subprocess.run(
            [self._binary, *map(text_of, arguments)],
            env={**self._base_env, **self.env},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=_COMMAND_TIMEOUT,
            check=False,
        )

    def _fault(self, kind: str, *arguments: object) -> Fault:
        self.run("dev", kind, *arguments)
        return Fault(self, (kind, *arguments), ((*arguments[:1], "--only", kind),))

    def _addresses_of(self, nodes: tuple[int, ...]) -> list[str]:
        if any(node not in range(1, len(self.addresses) + 1) for node in nodes):
            raise ValueError(f"the nodes are numbered from 1 to {len(self.addresses)}, got {nodes}")
        return [self.addresses[node - 1] for node in nodes] or self.addresses

    def _with_credentials(self, options: dict[str, Any]) -> dict[str, Any]:
        return {"token": self.env.get("A3_TOKEN"), "ca_file": self.env.get("A3_CA_FILE"), **options}


def _report_section(build: Callable[..., str], *arguments: object) -> str:
    """Builds one section of a report, catching errors so they cannot mask the test failure."""
    try:
        return build(*arguments)
    except Exception as error:  # noqa: BLE001
        return "  not available: " + str(error).partition("\n")[0]


def _flatten(*groups: int | Iterable[int]) -> list[str]:
    """Lists the nodes of arguments that are each one node or several."""
    nodes: list[str] = []
    for group in groups:
        if isinstance(group, Iterable) and not isinstance(group, str):
            nodes.extend(map(text_of, group))
        else:
            nodes.append(text_of(group))
    return nodes


def _milliseconds(duration: float | timedelta) -> int:
    if not isinstance(duration, timedelta):
        duration = timedelta(seconds=duration)
    return round(duration.total_seconds() * 1000)


def _require_binary() -> str:
    name = os.environ.get("A3_BINARY")
    if found := shutil.which(name) if name else find_binary():
        return os.path.abspath(found)
    raise ClusterError(
        f"the binary {name or 'a3'} was not found. Install the wheel for this platform, "
        "put a3 on the PATH, or set A3_BINARY to its path"
    )
