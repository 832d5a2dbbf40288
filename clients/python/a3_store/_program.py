"""Finds and runs the `a3` binary, which ships in platform wheels but not in the pure wheel."""

import contextlib
import importlib.metadata
import os
import shutil
import signal
import sys
import sysconfig


def find_binary() -> str | None:
    """Prefers the bundled binary, which is only on the PATH if its environment is activated."""
    # After `pip install --user` or `uv run --with`, only the package metadata knows the path.
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        for file in importlib.metadata.files("a3-store") or ():
            if file.name == "a3" and (found := shutil.which(str(file.locate()))):
                return os.path.realpath(found)
    return shutil.which("a3", path=sysconfig.get_path("scripts")) or shutil.which("a3")


def main() -> None:
    """Runs the `a3-store` command. uvx and pipx look for a command named after the package."""
    binary = find_binary()
    if not binary:
        print(
            "a3-store: this package has only the client. "
            "Install the wheel for this platform, or put a3 on the PATH",
            file=sys.stderr,
        )
        sys.exit(127)

    # Python ignores these signals, and the binary would inherit that setting.
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signum, signal.SIG_DFL)

    try:
        os.execv(binary, [binary, *sys.argv[1:]])
    except OSError as error:
        print(f"a3-store: cannot run {binary}: {error.strerror}", file=sys.stderr)
        sys.exit(126)
