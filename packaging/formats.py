"""One function for each kind of package. Each leaves its packages at the top of the folder `work`."""

from __future__ import annotations

import functools
import io
import json
import pathlib
import shutil
import tarfile
import time

from programs import GLIBC_MINOR, MACOS, ROOT, TOOLS, Program, python_tools, run

MANIFEST = json.loads((ROOT / "clients" / "js" / "package.json").read_text())
VERSION = MANIFEST["version"]
CARGO_DEB = "3.8.0"
BUNDLE_LICENSES = "5.0.0"
NOTICES = "THIRD-PARTY-LICENSES.yml"
# The release workflow builds an npm package for each of these.
NPM_PLATFORMS = ("darwin-arm64", "linux-arm64", "linux-x64")
# The folders are those of /usr/local and ~/.local, so the archive can be unpacked there.
DOCUMENTS = {
    "a3.1": "share/man/man1/a3.1",
    "a3.bash": "share/bash-completion/completions/a3",
    "a3.zsh": "share/zsh/site-functions/_a3",
    "a3.fish": "share/fish/vendor_completions.d/a3.fish",
}


def cargo_tool(name: str, version: str) -> pathlib.Path:
    """cargo does nothing if this version is already installed."""
    run("cargo", "install", "--quiet", "--debug", "--locked", "--root", TOOLS, name, "--version", version)
    return TOOLS / "bin" / name


@functools.cache
def notices() -> pathlib.Path:
    """Returns a file with the licenses of all dependencies, which each package with the binary must include."""
    file = ROOT / "target" / NOTICES
    run(cargo_tool("cargo-bundle-licenses", BUNDLE_LICENSES), "--format", "yaml", "--output", file, RUST_LOG="error")
    return file


def copy_client(language: str, work: pathlib.Path) -> pathlib.Path:
    left_by_tools = shutil.ignore_patterns("build", "*.egg-info", "node_modules", "__pycache__", ".*")
    return shutil.copytree(ROOT / "clients" / language, work / "client", ignore=left_by_tools)


def place(program: Program, folder: pathlib.Path) -> None:
    folder.mkdir(parents=True)
    shutil.copy(program.path, folder)


def wheel_platforms(program: Program) -> list[str]:
    """pip installs a wheel only on the machines that these tags describe."""
    if program.is_for_mac:
        return [f"macosx_{MACOS}_0_{program.machine.replace('aarch64', 'arm64')}"]
    systems = [f"manylinux_2_{program.glibc_minor}"] if program.glibc_minor else [f"manylinux_2_{GLIBC_MINOR}", "musllinux_1_1"]
    return [f"{system}_{program.machine}" for system in systems]


def wheel(program: Program | None, work: pathlib.Path) -> None:
    python = python_tools("wheel", "setuptools==84.2.1", "wheel==0.48.0") / "python"
    run(python, "-m", "pip", "wheel", "--no-index", "--no-deps", "--no-build-isolation", "--wheel-dir", work, copy_client("python", work))
    if not program:
        return
    name = f"a3_store-{VERSION}"
    pure, tree = work / f"{name}-py3-none-any.whl", work / name
    run(python, "-m", "wheel", "unpack", "--dest", work, pure)
    pure.unlink()
    place(program, tree / f"{name}.data" / "scripts")
    shutil.copy(notices(), tree / f"{name}.dist-info" / "licenses")
    info = tree / f"{name}.dist-info" / "WHEEL"
    tags = "\n".join(f"Tag: py3-none-{platform}" for platform in wheel_platforms(program))
    info.write_text(info.read_text().replace("Tag: py3-none-any", tags).replace("Purelib: true", "Purelib: false"))
    run(python, "-m", "wheel", "pack", "--dest-dir", work, tree)


def npm(program: Program | None, work: pathlib.Path) -> None:
    """The published client installs the program for its platform. A client that is built beside a program does not."""
    if program:
        # No package manager asks a registry for an optional peer. With an exact version, npm would
        # remove the program when only the client is upgraded.
        name = f"@a3-store/{npm_program(program, work)}"
        dependencies = {
            "peerDependencies": {**MANIFEST["peerDependencies"], name: "*"},
            "peerDependenciesMeta": {**MANIFEST["peerDependenciesMeta"], name: {"optional": True}},
        }
    else:
        dependencies = {"optionalDependencies": {f"@a3-store/{platform}": VERSION for platform in NPM_PLATFORMS}}
    npm_pack(copy_client("js", work), {**MANIFEST, **dependencies})


def npm_program(program: Program, work: pathlib.Path) -> str:
    """Returns the platform of the package, in the words of Node.js."""
    system, processor = "darwin" if program.is_for_mac else "linux", {"x86_64": "x64", "aarch64": "arm64"}[program.machine]
    folder = work / f"{system}-{processor}"
    place(program, folder / "bin")
    shutil.copy(ROOT / "LICENSE", folder)
    shutil.copy(notices(), folder)
    npm_pack(folder, {
        "name": f"@a3-store/{folder.name}",
        "version": VERSION,
        "description": f"The program of the package a3-store for {folder.name}",
        "license": MANIFEST["license"],
        "os": [system],
        "cpu": [processor],
        **({"libc": ["glibc"]} if program.glibc_minor else {}),
        # As a command of the client, `a3` would hide the user's own build on a platform that has no package.
        "bin": {"a3": "bin/a3"},
        # Yarn would otherwise leave the program in a zip file.
        "preferUnplugged": True,
    })
    return folder.name


def npm_pack(folder: pathlib.Path, manifest: dict[str, object]) -> None:
    (folder / "package.json").write_text(json.dumps(manifest, indent=2) + "\n")
    run("npm", "pack", "--loglevel=warn", "--pack-destination", folder.parent, folder)


def archive(program: Program, work: pathlib.Path) -> None:
    name = f"a3-{VERSION}-{'macos' if program.is_for_mac else 'linux'}-{program.machine}"
    files = {"bin/a3": program.path.read_bytes(), "share/doc/a3/LICENSE": (ROOT / "LICENSE").read_bytes()}
    files[f"share/doc/a3/{NOTICES}"] = notices().read_bytes()
    files |= {DOCUMENTS[document]: text.encode() for document, text in program.documents().items()}
    # The archive has no entries for folders. Otherwise tar would change the mode of /usr/local/bin.
    with tarfile.open(work / f"{name}.tar.gz", "w:gz", compresslevel=6) as tar:
        for path, content in sorted(files.items()):
            entry = tarfile.TarInfo(f"{name}/{path}")
            entry.size, entry.mtime, entry.mode = len(content), int(time.time()), 0o755 if path == "bin/a3" else 0o644
            tar.addfile(entry, io.BytesIO(content))


def deb(program: Program, work: pathlib.Path, options: list[str]) -> None:
    """The content is listed in Cargo.toml."""
    tool = cargo_tool("cargo-deb", CARGO_DEB)
    shutil.copy(notices(), ROOT / "target" / "package")
    for name, text in program.documents().items():
        (ROOT / "target" / "package" / name).write_text(text, encoding="utf-8")
    place(program, work / "release")
    run(tool, "--quiet", "--no-build", "--strip", "--output", f"{work}/", *options, CARGO_TARGET_DIR=str(work))
