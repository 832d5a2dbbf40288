"""Finds and runs the program `a3`. The wheel of a platform has it, and the pure wheel does not."""

import contextlib
import importlib.metadata
import os
import shutil
import signal
import sys
import sysconfig


def find_program() -> str | None:
    """Prefers the program of this package, which is not on the PATH unless its environment is
    activated.
    """
    # Only the installer's record knows the place after `pip install --user` or `uv run --with`.
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("a3-store") or ():
            if file.name == "a3" and (found := shutil.which(str(file.locate()))):
                return os.path.realpath(found)
    return shutil.which("a3", path=sysconfig.get_path("scripts")) or shutil.which("a3")


def main() -> None:
    """The command `a3-store`. uvx and pipx look for a command with the name of the package."""
    program = find_program()
    if not program:
        print(
            "a3-store: this package has only the client. "
            "Install the wheel for this platform, or put a3 on the PATH",
            file=sys.stderr,
        )
        sys.exit(127)
    # Python ignores these signals, and the program would inherit that.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execv(program, [program, *sys.argv[1:]])
    except OSError as error:
        print(f"a3-store: cannot run {program}: {error.strerror}", file=sys.stderr)
        sys.exit(126)
