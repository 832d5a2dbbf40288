"""A shell into which the blocks of docs/recipes/ are typed."""

import pathlib
import re
import select
import shlex
import subprocess
from typing import Self

from cluster import ROOT, Failed
from pages import Example, difference, save_files

RECIPES = pathlib.Path(ROOT, "docs", "recipes")
SECONDS = 180
# Servers that a program leaves behind, as sccache and Gradle do, end with the shell.
SHELL = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "--norc", "-o", "pipefail")
# No program reports its use or looks for updates. The others have no such function.
QUIET = {"CHECKPOINT_DISABLE": "1", "PIP_DISABLE_PIP_VERSION_CHECK": "1", "DO_NOT_TRACK": "1"}


class Reader:
    """A shell in a new home directory. It inherits no variable."""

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
        """Returns the exit code, and what was printed."""
        assert self.shell.stdin and self.shell.stdout
        printed = self.home / ".printed"
        self.shell.stdin.write(f"{{ {command}\n}} > {shlex.quote(str(printed))} 2>&1 < /dev/null; echo $?\n".encode())
        code = self.shell.stdout.readline() if select.select([self.shell.stdout], [], [], SECONDS)[0] else b""
        if not code:
            raise Failed(f"{command}\ndid not end within {SECONDS} s, or ended the shell:\n{printed.read_text()[-4000:]}")
        return int(code), printed.read_text(errors="replace")

    def must(self, command: str) -> str:
        code, printed = self.type(command)
        if code:
            raise Failed(f"{command}\nended with {code}:\n{printed[-4000:]}")
        return printed

    def examples(self, page: str) -> dict[str, list[Example]]:
        return save_files(RECIPES / page, self.home)

    def follow(self, page: str, heading: str) -> None:
        """Types the commands below a heading, and compares their output with the page."""
        for example in self.examples(page)[heading]:
            printed = self.must(example.command)
            # `difference` lets numbers vary. If a page shows only numbers, they are the point.
            is_wrong = re.fullmatch(r"[\d\s]+", example.output) and example.output.split() != printed.split()
            if is_wrong or example.output and difference(example.output, printed, {}):
                raise Failed(f"{example.place}: {example.command}\nprinted:\n{printed}\ninstead of:\n{example.output}")
