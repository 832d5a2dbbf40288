"""Past releases. The checks open the data of each one, but run only the previous one, apart from `upgrade outdated`.

As a script, it builds that binary if it is missing.
"""

import functools
import hashlib
import json
import lzma
import os
import pathlib
import shutil
import time
import urllib.parse
from dataclasses import dataclass
from typing import Any

from cluster import ROOT, WORK, Client, Failed, locked, main, run, say

COMMITS = {
    "0.1.0": "833c39c",
    "0.2.0": "96f47f7",
    "0.3.0": "e051e1c",
    "0.4.0": "598b64c",
    "0.5.0": "cd01cd9",
    "0.6.0": "8385490",
    "0.7.0": "2d9cebf",
    "0.8.0": "d5e6505",
    "0.9.0": "7628f94",
    "0.10.0": "27e39c2",
    "0.11.0": "c1cd435",
    "0.12.0": "60e1e1f",
    "0.13.0": "a707298",
}
OUTDATED, PREVIOUS = list(COMMITS)[-2:]
BINARIES = pathlib.Path(ROOT, "target", "releases")
RELEASED = pathlib.Path(ROOT, "tests", "released")
KEYV_VERSIONS = ["4.5.4", "5.6.0", "6.2.0"]


def since(first: str) -> list[str]:
    """Returns release `first` and all later ones."""
    versions = list(COMMITS)
    return versions[versions.index(first):]


@dataclass
class Release:
    """A release, with its data unpacked into a directory."""

    version: str
    folder: pathlib.Path

    def __post_init__(self) -> None:
        run("tar", "-xf", str(RELEASED / self.version / "data.tar.xz"), "-C", str(self.folder))

    def path(self, name: str) -> str:
        return str(self.folder / name)

    def unpack(self, fixture: str) -> pathlib.Path:
        """Unpacks one of the release's other archives, such as `secured`, into a directory of that name."""
        directory = self.folder / fixture
        directory.mkdir()
        run("tar", "-xf", str(RELEASED / self.version / f"{fixture}.tar.xz"), "-C", str(directory))
        return directory

    def expected(self) -> dict[bytes, dict[str, Any]]:
        """What a GET of each key should return today, allowing for values that have expired since the release."""
        now = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
        gone = {"status": 404, "etag": None, "type": None, "expires": None, "sha256": None}
        with open(self.path("expected.json")) as file:
            answers = json.load(file)
        return {bytes.fromhex(key): gone if (answer["expires"] or "9") <= now else answer for key, answer in answers.items()}

    def sources(self, directory: str) -> pathlib.Path:
        """Unpacks a directory of the release's commit from git."""
        run("git", "archive", "--output", self.path("sources.tar"), COMMITS[self.version], directory, cwd=ROOT)
        run("tar", "-xf", "sources.tar", cwd=self.folder)
        return self.folder / directory

    def clients(self) -> pathlib.Path:
        """Unpacks the sources and tests of the client packages."""
        return self.sources("clients")

    @functools.cached_property
    def program(self) -> str:
        """Finds the binary `a3-COMMIT` or `a3-COMMIT.xz` under A3_RELEASES, or builds it if that variable is unset."""
        commit, folder = COMMITS[self.version], os.environ.get("A3_RELEASES")
        if not folder:
            return build(commit)
        found = [file for suffix in ("", ".xz") for file in pathlib.Path(folder).rglob(f"a3-{commit}{suffix}")]
        if not found:
            raise Failed(f"{folder} has no file a3-{commit} or a3-{commit}.xz. Unset A3_RELEASES to build it")
        content, program = found[0].read_bytes(), self.folder / "a3"
        program.write_bytes(lzma.decompress(content) if found[0].suffix == ".xz" else content)
        program.chmod(0o700)
        return str(program)


def build(commit: str) -> str:
    """Returns the path of a commit's binary, which is built only once."""
    binary = BINARIES / f"a3-{commit}"
    with locked("releases"):
        if binary.exists():
            return str(binary)

        say(f"Building a3 at commit {commit}")
        tree = pathlib.Path(WORK, f"release-{commit}")
        tree.mkdir(exist_ok=True)
        run("git", "archive", "--output", str(tree / "sources.tar"), commit, cwd=ROOT)
        run("tar", "-xf", "sources.tar", cwd=tree)
        run("cargo", "build", "--release", "--locked", "--quiet", "--target-dir", "target", cwd=tree)

        BINARIES.mkdir(exist_ok=True)
        (tree / "target" / "release" / "a3").rename(binary)
        shutil.rmtree(tree)
    return str(binary)


def build_previous() -> None:
    if not os.environ.get("A3_RELEASES"):
        build(COMMITS[PREVIOUS])


def record(client: Client, key: bytes) -> dict[str, Any]:
    """Reads a key, and returns the result in the format of `expected.json`."""
    answer = client.ask("GET", "/kv/" + urllib.parse.quote(key, safe=""))
    found = {"status": answer.status, "etag": None, "type": None, "expires": None, "sha256": None}
    if answer.ok:
        headers = {"etag": "ETag", "type": "Content-Type", "expires": "A3-Expires-At"}
        found |= {name: answer.headers.get(header) for name, header in headers.items()}
        found["sha256"] = hashlib.sha256(answer.body).hexdigest()
    return found


if __name__ == "__main__":
    main(build_previous)
