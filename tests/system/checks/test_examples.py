"""The examples of the pages for users, typed into a shell as they stand.

    tests/system/run examples                  all of them
    tests/system/run examples api/keys         those of a page
    tests/system/run examples api/keys:writes  those below a heading of the second level

The examples below one heading are typed in their order, in a container of their own with systemd. It has the programs of this
machine, but no data and no network. So the ports, addresses and directories are those of the page.

- A command must succeed, unless `<!-- may end with exit code 3 -->` stands above its block.
- If the page shows output, the same must be printed. `...` stands for any text, and a response may have more headers. Ids, times,
  names of nodes and numbers of several digits vary. Later commands use the ids that were printed.
- A command that goes on is ended with Ctrl-C when it has printed what the page shows.
- `<!-- $ COMMAND -->` is typed, too, but readers do not see it. It prepares what the examples below it describe.

Needs root.
"""

import fcntl
import os
import pathlib
import pty
import re
import select
import struct
import subprocess
import termios
import time
from collections.abc import Iterator

import pytest
from cluster import ROOT, Failed, debian, program, run, say
from container import PATH, Container
from pages import Example, difference, sections, slug

FOR_OPERATORS = "docs/operations/"
FOLDERS = (FOR_OPERATORS, "docs/api/")
PAGES = (
    # The check `kubernetes` types its own page.
    *(folder + page.name for folder in FOLDERS for page in sorted(pathlib.Path(ROOT, folder).glob("*.md")) if page.stem != "kubernetes"),
    "README.md", "docs/commands.md", "docs/import.md",
)
# The examples that other scripts type, because they take minutes or need other programs.
TYPED_ELSEWHERE = {
    "a3 ca new": "this script, before the first node starts",
    "cargo test": ".ci/run",
    "LIBSQLITE3_FLAGS=": "tests/system/run install",
    **dict.fromkeys(("packaging/build ", "pip install ", "uvx ", "npm install ", "npx "), "tests/system/run without-rust"),
    "docker ": "tests/system/run compose",
    **dict.fromkeys(("consul ", "etcdctl ", "redis-cli ", "gunzip "), "tests/system/run import, in its own form"),
}
# These serve until the end, while the reader continues in another terminal.
SERVER = re.compile(r"\ba3 (dev|serve|join|replace)\b(?! (add|kill|ls|start|stop))")
# The settings of one of the three machines of docs/operations/.
SETTINGS = (
    "NODE_NUM={0} CLUSTER_SIZE=3 REPLICATION_FACTOR=3 SEEDS=10.0.0.1:50051,10.0.0.2:50052,10.0.0.3:50053 BIND_ADDR=0.0.0.0 "
    "ADVERTISE_ADDR=10.0.0.{0} CLUSTER_CA={1} HTTP_INSECURE=true"
)
CA = "cluster.pem"
MACHINE = SETTINGS + " DEBUG_LOG=true DATA_DIR=/data/n{0} a3 serve > node{0}.log 2>&1 & n{0}=$!; disown"
# If an example uses the service of the Debian package, the service is this node. A reader would edit its settings by hand.
SERVICE = 2
EDITOR = f"#!/bin/sh\nprintf '%s\\n' {SETTINGS.format(SERVICE, '/etc/a3/' + CA)} >> \"$1\"\n"
READY = " && ".join(f"a3 health --ready --wait 60s --host localhost:800{number}" for number in (1, 2, 3))
SECONDS = 90
PROMPT = re.compile(r"\[exit (\d+)\]$")
# What a terminal does not show: lines that are erased again, such as those on progress, and the codes for bold text and links.
UNSEEN = re.compile(r"[^\n]*\x1b\[K|\x1b\[[\d;]*m|\x1b\]8;;.*?\x1b\\|\r")


class Machine:
    """A shell on the terminal of a container."""

    def __init__(self) -> None:
        self.container = Container("--bind-ro", f"{program()}:/opt/a3")
        self.home = self.container.path("/reader")
        for path in ("/reader", "/reader/bin", "/data", "/backup"):
            self.container.path(path).mkdir()
        # A program that the reader installs comes first.
        (self.home / "bin" / "a3").symlink_to("/opt/a3")
        editor = self.container.path("/usr/local/sbin/editor")
        editor.write_text(EDITOR)
        editor.chmod(0o755)
        for file in packages():
            (self.home / file.name).write_bytes(file.read_bytes())
        self.ids: dict[str, str] = {}
        self.has_all_nodes = True
        self.screen, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 50, 100, 0, 0))
        # Without `noflsh`, Ctrl-C can discard the prompt that follows it.
        shell = "cd; stty -echo -opost noflsh; ip route add local 10.0.0.0/24 dev lo; PS1='[exit $?]' PS2= exec bash --norc --noediting"
        variables = ["HOME=/reader", f"PATH={PATH}:/reader/bin", "TERM=xterm", "SYSTEMD_PAGER=cat"]
        # A shell without job control starts programs that ignore Ctrl-C, and they pass this on.
        command = self.container.command("env", "--default-signal=INT", *variables, "setsid", "--ctty", "sh", "-c", shell)
        self.process = subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, start_new_session=True)
        os.close(terminal)
        self.read()

    def close(self) -> None:
        self.container.close()
        self.process.wait()
        os.close(self.screen)

    def read(self, shown: str = "") -> tuple[int, str]:
        """Reads until the next prompt. Returns the exit code, 0 after Ctrl-C, and what was printed."""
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
                raise Failed(f"no end after {SECONDS} s. Printed until then:\n{printed}")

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
            raise Failed(f"{command}\nended with {code}:\n{printed}")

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
            raise Failed(f"{example.place}: {example.command}\nended with {code}:\n{printed}")
        if example.output and (place := difference(example.output, printed, self.ids)):
            raise Failed(f"{example.place}: {example.command}\nprinted:\n{printed}\nIn it, {place}")


def packages() -> list[pathlib.Path]:
    """What `packaging/build` made."""
    folder = pathlib.Path(ROOT, "target", "package")
    return [*folder.glob("*.deb"), *folder.glob("*.tar.gz")]


def typed_elsewhere(example: Example) -> str:
    script = next((script for start, script in TYPED_ELSEWHERE.items() if example.command.startswith(start)), "")
    return f"is typed by {script}" if script else ""


class Reader:
    """Somebody who types the examples below one heading."""

    def __init__(self, page: str, examples: list[Example]) -> None:
        self.page, self.examples = page, examples

    def __call__(self) -> None:
        reasons = {example: typed_elsewhere(example) for example in self.examples}
        machine = Machine()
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
        """Starts what the page takes for granted. The examples may start some of it themselves."""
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
        elif "cargo run -- dev" in typed:
            machine.must("export REQUEST_TIMEOUT=10s")  # The gate may run a debug build on a busy machine.
        else:
            machine.serve("a3 dev")


def readers() -> Iterator[object]:
    for page in PAGES:
        for heading, examples in sections(pathlib.Path(ROOT, page)).items():
            # The check `upgrade` types the way back, with the released programs.
            if heading != "The way back" and not all(map(typed_elsewhere, examples)):
                name = f"{page.removeprefix('docs/').removesuffix('.md')}:{slug(heading)}"
                yield pytest.param(Reader(page, examples), id=name, marks=pytest.mark.gate if page == "README.md" else ())


@pytest.mark.parametrize("reader", list(readers()))
def test_examples(reader: Reader) -> None:
    for package, command in (("sudo", "sudo"), ("iproute2", "ip"), ("jq", "jq"), ("curl", "curl")):
        debian(package, command)
    for package, use in (("deb", r"\.deb\b|systemctl"), ("archive", r"\.tar\.gz\b")):
        if any(re.search(use, example.command) for example in reader.examples):
            run(os.path.join(ROOT, "packaging", "build"), package, env={**os.environ, "A3_BINARY": program()}, cwd=ROOT)
    reader()
