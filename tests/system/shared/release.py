"""A release to upgrade from: its program, data that it wrote, and its interface. They are unpacked, or made from its commit."""

import glob
import hashlib
import json
import lzma
import os
import pathlib
import shutil
import tarfile
import time
import urllib.parse
from dataclasses import dataclass
from typing import Any

import interface
from cluster import ROOT, WORK, Client, Cluster, Failed, Skipped, check, run, say


@dataclass
class Release:
    """The files of a release, unpacked."""

    program: str
    data: str
    interface: interface.Interface

    def path(self, name: str) -> str:
        return os.path.join(self.data, name)

    def expected(self) -> dict[bytes, dict[str, Any]]:
        """What a GET of each key returns now: a value that has expired since the release is gone."""
        now = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime())
        gone = {"status": 404, "etag": None, "type": None, "expires": None, "sha256": None}
        with open(self.path("expected.json")) as file:
            answers = json.load(file)
        return {bytes.fromhex(key): gone if (answer["expires"] or "9") <= now else answer for key, answer in answers.items()}


def record(client: Client, key: bytes) -> dict[str, Any]:
    """What a GET of a key returns, in the form of `expected.json`."""
    answer = client.ask("GET", "/kv/" + urllib.parse.quote(key, safe=""))
    found = {"status": answer.status, "etag": None, "type": None, "expires": None, "sha256": None}
    if answer.ok:
        headers = {"etag": "ETag", "type": "Content-Type", "expires": "A3-Expires-At"}
        found |= {name: answer.headers.get(header) for name, header in headers.items()}
        found["sha256"] = hashlib.sha256(answer.body).hexdigest()
    return found


def only(path: str, pattern: str) -> str:
    """A file, or the one in a folder whose name has this pattern."""
    if not os.path.exists(path):
        raise Skipped(f"there is no {path}")
    found = glob.glob(os.path.join(path, pattern)) if os.path.isdir(path) else [path]
    if len(found) != 1:
        raise Failed(f"{path} has {len(found)} files {pattern}; name one of them")
    return os.path.abspath(found[0])


def unpack(program_path: str, data_path: str, folder: str) -> Release:
    packed, archive = only(program_path, "a3-*"), only(data_path, "data-*.tar.xz")
    unpacked = os.path.join(folder, "a3")
    with (lzma.open if packed.endswith(".xz") else open)(packed, "rb") as source, open(unpacked, "wb") as target:
        shutil.copyfileobj(source, target)
    os.chmod(unpacked, 0o700)
    with tarfile.open(archive) as files:
        files.extractall(folder, filter="data")
    with open(only(os.path.dirname(archive), "interface-*.json")) as file:
        return Release(unpacked, folder, json.load(file))


def build(commit: str, folder: str) -> Release:
    """Builds the program of a commit under target/, and lets it write its data into the folder."""
    tree = os.path.join(WORK, f"release-{commit}")
    if not os.path.exists(os.path.join(tree, "Cargo.toml")):
        os.makedirs(tree, exist_ok=True)
        run("git", "archive", "--output", f"{tree}.tar", commit, cwd=ROOT)
        run("tar", "-xf", f"{tree}.tar", "-C", tree)
    say(f"Building a3 of {commit}")
    run("cargo", "build", "--release", "--locked", "--quiet", "--target-dir", "target", cwd=tree)
    program = os.path.join(tree, "target", "release", "a3")
    with Cluster(rf=2, executable=program, REQUEST_TIMEOUT="5s") as cluster:
        first = cluster.nodes[0]
        keys = write_records(cluster)
        client = Client(first.http)
        pathlib.Path(folder, "expected.json").write_text(json.dumps({key.hex(): record(client, key) for key in keys}))
        for command, name in (("backup", "backup-n1.db"), ("export", "export.ndjson"), ("export", "export.csv")):
            run(program, command, os.path.join(folder, name), "--host", first.url)
        found = interface.read(program, cluster.nodes)
        # The last node keeps its write-ahead log.
        cluster.nodes[-1].kill()
        check([node.stop() for node in cluster.nodes[:-1]] == [0, 0], f"{commit} has written {len(keys)} keys")
        for node in cluster.nodes:
            shutil.copytree(node.data, os.path.join(folder, f"node{node.num}"))
    return Release(program, folder, found)


def write_records(cluster: Cluster) -> list[bytes]:
    """Writes records of each kind, and returns their keys."""
    keys: list[bytes] = []
    for n in range(40):
        node, value = cluster.nodes[n % 3], bytes(range(256)) * n * n
        written = {
            b"plain/%d" % n: node.put(b"plain/%d" % n, value),
            b"\xff\0%d" % n: node.put(b"\xff\0%d" % n, b"=1+1", {"Content-Type": "text/plain"}),
            b"ttl/%d" % n: node.put(b"ttl/%d" % n, b"v", ttl="30d"),
            b"lock/%d" % n: node.put(b"lock/%d" % n, b"v", {"If-None-Match": "*", "Idempotency-Key": str(n)}),
            b"gone/%d" % n: node.delete(b"gone/%d" % n),
        }
        if not all(answer.ok for answer in written.values()):
            raise Failed(f"the release does not store its records: {written}")
        keys += written
    return keys
