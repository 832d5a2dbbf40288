"""Builds the program for a target, and reads from the result which machines can run it."""

from __future__ import annotations

import os
import pathlib
import platform
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
TOOLS = ROOT / "target" / "tools"
BUILT = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# The oldest systems that a build for a named target runs on: glibc 2.17 and macOS 12.
GLIBC_MINOR = 17
MACOS = 12
# The targets of Rust, each with the first bytes of its programs: the format, and the number of the processor.
TARGETS = {
    "x86_64-unknown-linux-gnu": rb"\x7fELF.{14}\x3e\0",
    "x86_64-unknown-linux-musl": rb"\x7fELF.{14}\x3e\0",
    "aarch64-unknown-linux-gnu": rb"\x7fELF.{14}\xb7\0",
    "aarch64-unknown-linux-musl": rb"\x7fELF.{14}\xb7\0",
    "aarch64-apple-darwin": rb"\xcf\xfa\xed\xfe\x0c",
    "x86_64-apple-darwin": rb"\xcf\xfa\xed\xfe\x07",
}
MACHINE = platform.machine().replace("arm64", "aarch64")
IS_MAC = sys.platform == "darwin"
NATIVE = f"{MACHINE}-apple-darwin" if IS_MAC else f"{MACHINE}-unknown-{sys.platform}-gnu"
STATIC = None if IS_MAC else f"{MACHINE}-unknown-linux-musl"


def run(*command: str | pathlib.Path, **variables: str) -> str:
    """Returns what the command prints. Its errors and its progress go to the terminal."""
    return subprocess.run(command, cwd=ROOT, env={**os.environ, **variables}, stdout=subprocess.PIPE, encoding="utf-8", check=True).stdout


def python_tools(name: str, *packages: str) -> pathlib.Path:
    """Returns the folder with the programs of these packages of PyPI."""
    home, wanted = TOOLS / name, " ".join(packages)
    stamp = home / "installed"
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"Installing {wanted} into target/tools", file=sys.stderr)
        run(sys.executable, "-m", "venv", "--clear", home)
        run(home / "bin" / "python", "-m", "pip", "install", "--disable-pip-version-check", *packages)
        stamp.write_text(wanted)
    return home / "bin"


def cargo_with_zig(*arguments: str, **variables: str) -> None:
    """Zig has a C compiler and a libc for each target, also an old glibc."""
    tools = python_tools("zig", "ziglang==0.17.1", "cargo-zigbuild==0.24.1")
    run(tools / "cargo-zigbuild", *arguments, PATH=f"{tools}:{os.environ['PATH']}", **variables)


def check_toolchain(target: str) -> None:
    if os.environ.get("A3_BINARY"):
        return
    library = run(os.environ.get("RUSTC", "rustc"), "--print", "target-libdir", "--target", target).strip()
    if "apple" in target and not IS_MAC:
        print(f"Only a Mac can build for {target}, as the program links to Apple's frameworks.", file=sys.stderr)
    elif not os.path.isdir(library) and "CARGO_UNSTABLE_BUILD_STD" not in os.environ:
        print(f"The Rust target {target} is missing. To add it: rustup target add {target}", file=sys.stderr)
    else:
        return
    sys.exit(77)


def compile_for(target: str | None, profile: str = "release", **variables: str) -> pathlib.Path:
    if IS_MAC:
        variables["MACOSX_DEPLOYMENT_TARGET"] = f"{MACOS}.0"
    if target:  # The `strip` of this machine may not know the target.
        variables["CARGO_PROFILE_RELEASE_STRIP"] = "symbols"

    options = ("--profile", profile, "--locked")
    if target and "linux" in target:
        cargo_with_zig("zigbuild", *options, "--target", target.replace("-gnu", f"-gnu.2.{GLIBC_MINOR}"), **variables)
    else:
        run("cargo", "build", *options, *(["--target", target] if target else []), **variables)
    return BUILT / (target or "") / profile / "a3"


class Program:
    """A copy of the program in the folder `work`. Without a target, it is the ordinary build of this machine."""

    def __init__(self, target: str | None, work: pathlib.Path) -> None:
        source = pathlib.Path(os.environ.get("A3_BINARY") or compile_for(target))
        target, content = target or NATIVE, source.read_bytes()
        if not re.match(TARGETS[target], content, re.DOTALL):
            sys.exit(f"{source} is not a program for {target}")
        self.machine, self.is_for_mac = target.partition("-")[0], "apple" in target
        self.runs_here = (self.machine, self.is_for_mac) == (MACHINE, IS_MAC)
        # The loader demands each of these versions. A static program names none.
        self.glibc_minor = max(map(int, re.findall(rb"\0GLIBC_2\.(\d+)", content)), default=None)
        self.path = pathlib.Path(shutil.copyfile(source, work / "a3"))
        self.path.chmod(0o755)
        if self.runs_here:
            run("strip", self.path)

    def documents(self) -> dict[str, str]:
        """The completions and the manual, by the names of their files. They are the same for all targets."""
        program = self.path if self.runs_here else os.environ.get("A3_NATIVE_BINARY")
        a3 = [os.path.abspath(program)] if program else ["cargo", "run", "--locked", "--"]
        return {"a3.1": run(*a3, "manual"), **{f"a3.{shell}": run(*a3, "completions", shell) for shell in ("bash", "zsh", "fish")}}
