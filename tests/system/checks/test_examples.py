"""Runs the examples in the user documentation verbatim in a shell.

    tests/system/run examples                  all examples
    tests/system/run examples api/keys         the examples on one page
    tests/system/run examples api/keys:writes  the examples under one second-level heading
    tests/system/run examples README           the whole README, in bash and zsh

The examples under each heading run in order, in a separate systemd container. The container has the host's programs but
none of its data and no network access, so the examples can use the documented ports, addresses and directories.

- A command must succeed, unless `<!-- may end with exit code 3 -->` precedes its block.
- Output must match what the page shows. `...` matches any text, and a response may have extra headers. IDs, times,
  node names and multi-digit numbers may vary. Later commands use the IDs that were actually printed.
- A long-running command is stopped with Ctrl-C once it has printed the expected output.
- `<!-- $ COMMAND -->` also runs, but is hidden from readers. It sets up the state that the following examples need.

Needs root.
"""

import contextlib
import fcntl
import itertools
import json
import os
import pathlib
import pty
import re
import select
import shutil
import struct
import subprocess
import sys
import tempfile
import termios
import time
import tomllib
from collections.abc import Iterable, Iterator

import pytest
from cluster import ROOT, Failed, debian, download, program, say
from container import PATH, Container
from packages import LEFT_BY_TOOLS, build
from pages import Example, difference, save_files, sections, slug

FOR_OPERATORS = "docs/operations/"
FOLDERS = (FOR_OPERATORS, "docs/api/")
PAGES = (
    # The Kubernetes page is covered by the `kubernetes` check.
    *(folder + page.name for folder in FOLDERS for page in sorted(pathlib.Path(ROOT, folder).glob("*.md")) if page.stem != "kubernetes"),
    "docs/commands.md", "docs/import.md",
)
# The examples that other scripts run, because they take minutes or need other programs.
TYPED_ELSEWHERE = {
    "a3 ca new": "this script, before the first node starts",
    "cargo test": ".ci/run",
    "LIBSQLITE3_FLAGS=": "tests/system/run install",
    **dict.fromkeys(("packaging/build ", "pip install ", "uvx ", "npm install ", "npx "), "tests/system/run without-rust"),
    "docker ": "tests/system/run compose",
    **dict.fromkeys(("consul ", "etcdctl ", "redis-cli ", "gunzip "), "tests/system/run import, in its own form"),
}
# These commands start servers, which keep running while the reader continues in another terminal.
SERVER = re.compile(r"\ba3 (dev|serve|join|replace)\b(?! (add|heal|kill|ls|start|stop|-- ))")
# The settings for each of the three machines in docs/operations/.
SETTINGS = (
    "NODE_NUM={0} CLUSTER_SIZE=3 REPLICATION_FACTOR=3 SEEDS=10.0.0.1:50051,10.0.0.2:50052,10.0.0.3:50053 BIND_ADDR=0.0.0.0 "
    "ADVERTISE_ADDR=10.0.0.{0} CLUSTER_CA={1} HTTP_INSECURE=true"
)
CA = "cluster.pem"
MACHINE = SETTINGS + " DEBUG_LOG=true DATA_DIR=/data/n{0} a3 serve > node{0}.log 2>&1 & n{0}=$!; disown"
# The node that runs as the Debian package's service, if an example uses it. A reader would edit its settings by hand.
SERVICE = 2
EDITOR = f"#!/bin/sh\nprintf '%s\\n' {SETTINGS.format(SERVICE, '/etc/a3/' + CA)} >> \"$1\"\n"
READY = " && ".join(f"a3 health --ready --wait 60s --host localhost:800{number}" for number in (1, 2, 3))
PLACEMENT = "localhost:8001/cluster/placement?key="
SECONDS = 90
SHELLS = {"bash": "PS1='[exit $?]' PS2= exec bash --norc --noediting", "zsh": "PS1='[exit %?]' PS2= exec zsh -f -i +o zle +o promptsp"}
PROMPT = re.compile(r"\[exit (\d+)\]$")
# Output that is invisible in a terminal: erased lines such as progress updates, and escape codes for bold text and links.
UNSEEN = re.compile(r"[^\n]*\x1b\[K|\x1b\[[\d;]*m|\x1b\]8;;.*?\x1b\\|\r")


class Machine:
    """An interactive shell in a container."""

    def __init__(self, shell: str = "bash", packages: Iterable[pathlib.Path] = ()) -> None:
        self.container = Container("--bind-ro", f"{program()}:/opt/a3")
        self.home = self.container.path("/reader")
        for path in ("/reader", "/reader/bin", "/data", "/backup"):
            self.container.path(path).mkdir()
        # A binary that the reader installs takes precedence over this one.
        (self.home / "bin" / "a3").symlink_to("/opt/a3")
        editor = self.container.path("/usr/local/sbin/editor")
        editor.write_text(EDITOR)
        editor.chmod(0o755)
        for file in packages:
            (self.home / file.name).write_bytes(file.read_bytes())
        self.ids: dict[str, str] = {}
        self.has_all_nodes = True
        self.screen, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 50, 100, 0, 0))
        # Without `noflsh`, Ctrl-C can discard the prompt that follows it.
        start = "cd; stty -echo -opost noflsh; ip route add local 10.0.0.0/24 dev lo; " + SHELLS[shell]
        variables = ["HOME=/reader", f"PATH={PATH}:/reader/bin", "TERM=xterm", "SYSTEMD_PAGER=cat"]
        # Programs started by a shell without job control may ignore SIGINT, and their children inherit that.
        command = self.container.command("env", "--default-signal=INT", *variables, "setsid", "--ctty", "sh", "-c", start)
        self.process = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True)
        os.close(terminal)
        self.read()

    def close(self) -> None:
        self.container.close()
        self.process.wait()
        os.close(self.screen)

    def read(self, shown: str = "") -> tuple[int, str]:
        """Reads until the next prompt. Returns the exit code (0 after Ctrl-C) and the output."""
        output, deadline = b"", time.monotonic() + SECONDS
        while True:
            is_silent = not select.select([self.screen], [], [], 1)[0]
            if not is_silent:
                output += os.read(self.screen, 1 << 16)
            printed = UNSEEN.sub("", output.decode(errors="replace"))
            if prompt := PROMPT.search(printed):
                return int(prompt[1]), printed[: prompt.start()]
            if is_silent and shown and difference(shown, printed, {}) is None:
                os.write(self.screen, b"\x03")
                self.read()
                return 0, printed
            if time.monotonic() > deadline:
                raise Failed(f"the command did not finish within {SECONDS} s. Output so far:\n{printed}")

    def type(self, command: str, shown: str = "") -> tuple[int, str]:
        os.write(self.screen, f"{command}\n".encode())
        return self.read(shown)

    def serve(self, command: str) -> None:
        """Leaves a command running, as in another terminal."""
        self.type(f"{{ {command}\n}} > server.log 2>&1 < /dev/null & disown")
        if re.search("a3 (dev|serve)", command) and self.has_all_nodes:
            self.must(READY)

    def must(self, command: str) -> None:
        code, printed = self.type(command)
        if code:
            raise Failed(f"{command}\nexited with code {code}:\n{printed}")

    def follow(self, example: Example) -> None:
        """Types an example, and compares the result with the page."""
        command = example.command.replace("cargo run --", "a3")
        for shown, printed in self.ids.items():
            command = command.replace(shown, printed)
        if SERVER.search(command):
            self.serve(command)
            return
        code, printed = self.type(command, example.output)
        if code not in (0, *example.exit_codes):
            raise Failed(f"{example.place}: {example.command}\nexited with code {code}:\n{printed}")
        if example.output and (place := difference(example.output, printed, self.ids)):
            raise Failed(f"{example.place}: {example.command}\nprinted:\n{printed}\nIn this output, {place}")


def typed_elsewhere(example: Example) -> str:
    script = next((script for start, script in TYPED_ELSEWHERE.items() if example.command.startswith(start)), "")
    return f"is run by {script}" if script else ""


class Reader:
    """Simulates a reader who runs the examples under one heading."""

    def __init__(self, page: str, examples: list[Example]) -> None:
        self.page, self.examples = page, examples

    def __call__(self, packages: list[pathlib.Path]) -> None:
        reasons = {example: typed_elsewhere(example) for example in self.examples}
        machine = Machine(packages=packages)
        try:
            self.start_cluster(machine)
            for example, reason in reasons.items():
                if not reason:
                    machine.follow(example)
                say(f"  --  {example.place} {reason}" if reason else f"  ok  {example.place} {example.command.splitlines()[0]}")
        except Failed:
            for log in machine.home.glob("*.log"):
                say(f"{log.name} ends with:\n" + "\n".join(log.read_text(errors="replace").splitlines()[-5:]))
            say(machine.container.run("journalctl", "--unit", "a3", "--no-pager", "--lines", "10"))
            raise
        finally:
            machine.close()

    def start_cluster(self, machine: Machine) -> None:
        """Starts the nodes that the page assumes are running, except those that the examples start themselves."""
        typed = "\n".join(example.command for example in self.examples)
        if self.page.startswith(FOR_OPERATORS):
            missing = [number for number in (1, 2, 3) if f"ADVERTISE_ADDR=10.0.0.{number} " not in typed]
            if "systemctl" in typed:
                missing.remove(SERVICE)
            machine.must(f"a3 ca new {CA}")
            for number in missing:
                machine.must(MACHINE.format(number, CA))
            if "apt install" in typed:
                machine.has_all_nodes = False
                return
            if "systemctl" in typed:
                machine.must(f"dpkg --install *.deb && install --group a3 --mode 640 {CA} /etc/a3/")
                machine.must("editor /etc/a3/a3.env && systemctl start a3")
            if len(missing) > 1:
                machine.must(READY)
        else:
            machine.serve("a3 dev")


def readers() -> Iterator[object]:
    for page in PAGES:
        for heading, examples in sections(pathlib.Path(ROOT, page)).items():
            # The `upgrade` check runs the downgrade examples with the released binary.
            if heading != "Downgrading" and not all(map(typed_elsewhere, examples)):
                name = f"{page.removeprefix('docs/').removesuffix('.md')}:{slug(heading)}"
                yield pytest.param(Reader(page, examples), id=name)


@pytest.mark.parametrize("reader", list(readers()))
def test_examples(reader: Reader, tmp_path: pathlib.Path) -> None:
    for package, command in (("sudo", "sudo"), ("iproute2", "ip"), ("jq", "jq"), ("curl", "curl")):
        debian(package, command)

    packages = []
    for package, use in (("deb", r"\.deb\b|systemctl"), ("archive", r"\.tar\.gz\b")):
        if any(re.search(use, example.command) for example in reader.examples):
            packages += build(tmp_path, package, binary=program())
    reader(packages)


def prepare_clone(machine: Machine) -> None:
    """Makes the home directory look like a built clone. pip uses local wheels because the container has no network."""
    (machine.home / "target" / "debug").mkdir(parents=True)
    (machine.home / "bin" / "a3").rename(machine.home / "target" / "debug" / "a3")
    client = shutil.copytree(pathlib.Path(ROOT, "clients", "python"), machine.home / "clients" / "python", ignore=LEFT_BY_TOOLS)
    project = tomllib.loads((client / "pyproject.toml").read_text())
    needed = (*project["build-system"]["requires"], *project["project"]["dependencies"], "pytest")
    with tempfile.TemporaryDirectory() as wheels:
        download(
            sys.executable, "-m", "pip", "download", "--constraint", f"{ROOT}/tests/system/requirements.txt", "--dest", wheels, *needed
        )
        shutil.copytree(wheels, machine.home / "wheels")
    machine.must("export PIP_NO_INDEX=1 PIP_FIND_LINKS=$PWD/wheels PIP_COMPILE=0 VIRTUAL_ENV_DISABLE_PROMPT=1")


def key_at(machine: Machine, node: str) -> str:
    """Returns a key that this node stores. Each cluster places its keys differently."""
    keys = ("name" + "s" * count for count in range(100))
    return next(key for key in keys if node in json.loads(machine.type(f"curl -s '{PLACEMENT}{key}'")[1])["home_replicas"])


@pytest.mark.parametrize(("shell", "killed"), [
    pytest.param(shell, node, id=f"{shell}:{node}", marks=pytest.mark.gate if (shell, node) == ("zsh", "n1") else ())
    for shell in SHELLS for node in ("n1", "n2", "n3")
])
def test_README(shell: str, killed: str) -> None:
    """The README works from top to bottom, whichever replica the reader kills."""
    for package, command in ((shell, shell), ("iproute2", "ip"), ("curl", "curl"), ("python3-venv", "/usr/share/doc/python3-venv")):
        debian(package, command)
    with contextlib.closing(Machine(shell)) as machine:
        start, *examples = itertools.chain(*save_files(pathlib.Path(ROOT, "README.md"), machine.home).values())
        machine.must("export REQUEST_TIMEOUT=10s")  # The gate may run a debug build on a busy machine.
        machine.follow(start)
        prepare_clone(machine)
        key = key_at(machine, killed)
        for example in itertools.filterfalse(typed_elsewhere, examples):
            command = example.command.replace("name", key).replace("kill n2", f"kill {killed}")
            machine.follow(example._replace(command=command))
            say(f"  ok  {example.place} {command}")
