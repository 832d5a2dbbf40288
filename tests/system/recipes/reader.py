"""Runs the commands from docs/recipes/ in a shell, as a reader would."""

import pathlib
import re
import select
import shlex
import subprocess
from typing import Self

from cluster import ROOT, Failed
from pages import Example, difference, save_files

RECIPES = pathlib.Path(ROOT, "docs", "recipes")
# Gradle needs a minute of CPU time, and shares the machine with other cases.
SECONDS = 600
# Background servers, such as those that sccache and Gradle start, are killed when the shell exits.
SHELL = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "--norc", "-o", "pipefail")
# Disables telemetry and update checks in the tools that have them.
QUIET = {"CHECKPOINT_DISABLE": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1", "DO_NOT_TRACK": "1"}


class Reader:
    """A shell with a fresh home directory and no inherited environment variables."""

    def __init__(self, home: pathlib.Path, variables: dict[str, str]) -> None:
        self.home = home
        home.mkdir(exist_ok=True)
        variables = {"HOME": str(home), "LANG": "C.UTF-8", **QUIET, **variables}
        self.shell = subprocess.Popen(SHELL, cwd=home, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.shell.kill()
        self.shell.communicate()

    def type(self, command: str) -> tuple[int, str]:
        """Runs a command, and returns its exit code and output."""
        assert self.shell.stdin and self.shell.stdout
        printed = self.home / ".printed"
        self.shell.stdin.write(f"{{ {command}\n}} > {shlex.quote(str(printed))} 2>&1 < /dev/null; echo $?\n".encode())
        code = self.shell.stdout.readline() if select.select([self.shell.stdout], [], [], SECONDS)[0] else b""
        if not code:
            raise Failed(f"{command}\ndid not finish within {SECONDS} s, or exited the shell:\n{printed.read_text()[-4000:]}")
        return int(code), printed.read_text(errors="replace")

    def must(self, command: str) -> str:
        code, printed = self.type(command)
        if code:
            raise Failed(f"{command}\nexited with code {code}:\n{printed[-4000:]}")
        return printed

    def examples(self, page: str) -> dict[str, list[Example]]:
        return save_files(RECIPES / page, self.home)

    def follow(self, page: str, heading: str) -> None:
        """Types the commands below a heading, and compares their output with the page."""
        for example in self.examples(page)[heading]:
            printed = self.must(example.command)
            # `difference` allows numbers to vary, but output that consists only of numbers must match exactly.
            is_wrong = re.fullmatch(r"[\d\s]+", example.output) and example.output.split() != printed.split()
            if is_wrong or example.output and difference(example.output, printed, {}):
                raise Failed(f"{example.place}: {example.command}\nprinted:\n{printed}\ninstead of:\n{example.output}")
