"""Tests the binary for other platforms, as far as cross-compilation and emulation allow.

Each case rebuilds the workspace. A target that rustup has not installed comes from conda-forge. Needs root.
"""

import contextlib
import json
import os
import pathlib
import sys
import tarfile
import zipfile

import pytest
from cluster import ROOT, Node, adjacent_ports, check, conda, debian, free_ports, note, program, run, spawn
from packages import build
from programs import MACOS, STATIC, cargo_with_zig

pytestmark = pytest.mark.builds

ARM64, MAC = "aarch64-unknown-linux-gnu", "aarch64-apple-darwin"
# The kernel runs binaries with this header under qemu. The rule applies only in the user namespace that mounted binfmt_misc.
BINFMT = r":arm64:M:18:\xb7\x00::/usr/bin/qemu-aarch64:"
EMULATED = ("unshare", "--map-root-user", "--mount", "sh", "-ec",
            'mount -t binfmt_misc none /proc/sys/fs/binfmt_misc; printf %s "$0" > /proc/sys/fs/binfmt_misc/register; exec "$@"', BINFMT)
# Emulates the CPU of a Raspberry Pi 4 with the page size of a Raspberry Pi 5.
QEMU = {"QEMU_LD_PREFIX": "/usr/aarch64-linux-gnu", "QEMU_CPU": "cortex-a72", "QEMU_PAGESIZE": "16384"}


def prepare_rust(target: str) -> None:
    """Sets the environment variables that Cargo needs to build for the target."""
    os.environ["A3_NATIVE_BINARY"] = program()
    os.environ.pop("A3_BINARY", None)
    if os.path.isdir(run("rustc", "--print", "target-libdir", "--target", target).strip()):
        return
    parts = ("rust", "rust-src", "rust-std-x86_64-unknown-linux-gnu", f"rust-std-{MAC}")
    os.environ["PATH"] = conda(*(f"{part}=1.96.0" for part in parts), "--no-deps") + ":" + os.environ["PATH"]
    if target != MAC:
        # Cargo builds the standard library, and Zig provides musl's startup files.
        os.environ.update(RUSTC_BOOTSTRAP="1", CARGO_UNSTABLE_BUILD_STD="std",
                          CARGO_TARGET_X86_64_UNKNOWN_LINUX_MUSL_RUSTFLAGS="-Clink-self-contained=no")


def unpack(archive: pathlib.Path, folder: pathlib.Path) -> str:
    """Unpacks and checks an archive, and returns the path of the binary."""
    run("tar", "-xzf", str(archive), "-C", str(folder), "--strip-components=1")
    check((folder / "share/man/man1/a3.1").read_text() == run(program(), "manual"), f"{archive.name} contains the man page")
    check((folder / "share/zsh/site-functions/_a3").read_text().startswith("#compdef a3"), "the archive contains shell completions")
    return str(folder / "bin" / "a3")


@pytest.mark.timeout(2 * 3600, func_only=True)
def test_arm64(tmp_path: pathlib.Path) -> None:
    """Under qemu, the ARM64 binary passes `a3 smoke` and a lesson, and opens data written by earlier releases."""
    debian("qemu-user", "qemu-aarch64")
    debian("libc6-arm64-cross", QEMU["QEMU_LD_PREFIX"] + "/lib/libc.so.6")
    prepare_rust(ARM64)
    archive, wheel, _, for_npm = build(tmp_path, "archive", "wheel", "npm", "--target", ARM64)
    a3 = unpack(archive, tmp_path)
    check(wheel.name.endswith("-manylinux_2_17_aarch64.whl"), f"{wheel.name} needs only glibc 2.17")
    with zipfile.ZipFile(wheel) as zipped, tarfile.open(for_npm) as tar:
        in_wheel, = (zipped.read(name) for name in zipped.namelist() if name.endswith(".data/scripts/a3"))
        in_npm, manifest = tar.extractfile("package/bin/a3"), tar.extractfile("package/package.json")
        assert in_npm and manifest and json.load(manifest)["cpu"] == ["arm64"]
        check(in_wheel == in_npm.read() == pathlib.Path(a3).read_bytes(), "all three packages contain the same binary")
    os.environ.update(QEMU, A3_BINARY=a3, REQUEST_TIMEOUT="10s")
    note(run(*EMULATED, a3, "dev", "--", a3, "smoke"))
    with contextlib.ExitStack() as held:
        port = adjacent_ports(6, held)
        note(run(*EMULATED, a3, "learn", "--check", "1", f"--base-port={port}", f"--mesh-base-port={port + 3}")[-200:])
    checks = os.path.join(ROOT, "tests", "system", "run")
    note(run(*EMULATED, sys.executable, checks, "released", "directories", "--numprocesses=0")[-600:])


def test_macos() -> None:
    """All targets of the workspace type-check for macOS."""
    prepare_rust(MAC)
    # libproc generates its bindings only on a Mac. With this flag, it uses the ones that it ships for its docs.
    bindings = ("-Zprofile-rustflags", "--config", "profile.dev.package.libproc.rustflags = ['--cfg', 'docsrs']")
    cargo_with_zig("check", "--locked", "--workspace", "--all-targets", "--all-features", "--target", MAC, *bindings,
                   RUSTC_BOOTSTRAP="1", MACOSX_DEPLOYMENT_TARGET=f"{MACOS}.0")


def test_static(tmp_path: pathlib.Path) -> None:
    """The static binary runs in a chroot that contains only the unpacked archive."""
    assert STATIC
    prepare_rust(STATIC)
    archive, = build(tmp_path, "archive")
    a3 = unpack(archive, tmp_path)
    note(run(a3, "dev", "--", a3, "smoke"))
    http, grpc = free_ports(2)
    node, inside = Node(1, http, grpc, tmp_path, {}), ("chroot", str(tmp_path), "/bin/a3")
    node.process = spawn([*inside, "serve"], node.log, node.environment(DATA_DIR="/data"))
    node.wait_ready(60)
    note(run(*inside, "smoke", "--host", node.url))
    node.process.terminate()
    check(node.exit_code() == 0, "in the minimal chroot, a node passes `a3 smoke` and shuts down cleanly")
