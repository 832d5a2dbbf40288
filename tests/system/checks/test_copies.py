"""A cluster started from copied data directories never evicts the original nodes or merges with them."""

import contextlib
import pathlib
import shutil
import subprocess
import time
from collections.abc import Iterator

import pytest
from cluster import Cluster, check, program, run, spawn, wait_until
from faults.network import Network

EXIT_CONFLICT = 78
# Long enough for three rounds of gossip announcements.
ANNOUNCEMENT_SECONDS = 16


@contextlib.contextmanager
def copy_of(original: Cluster) -> Iterator[Cluster]:
    """Stops the cluster, and yields a stopped copy of it that uses different ports."""
    with contextlib.closing(Cluster(len(original.nodes), original.rf)) as copy:
        for node, twin in zip(original.nodes, copy.nodes, strict=True):
            node.stop()
            shutil.copytree(node.data, twin.data)
        yield copy


def members(cluster: Cluster) -> set[tuple[str, str]]:
    """Returns every instance and address that any of the nodes reports."""
    views = [node.ask("GET", "/cluster").json() for node in cluster.nodes]
    return {(member["instance"], member["mesh_address"]) for view in views for member in view["members"]}


def check_copy_is_refused(original: Cluster) -> None:
    with copy_of(original) as copy:
        pathlib.Path(copy.nodes[0].data, "a3.db").unlink()
        original.start()
        before = members(original)
        check(original.nodes[0].put("owner", b"original").ok, "the original cluster accepts a new write")

        for node in copy.nodes:
            node.start()

        for node in copy.nodes:
            check(node.exit_code(30) == EXIT_CONFLICT, f"the copy of {node.name} exits")
            check("is a copy" in node.tail(), "its log explains that it is a copy")
        check(members(original) == before, "the original keeps its members")
        check(all(node.get("owner").body == b"original" for node in original.nodes), "the original cluster still serves reads")


def check_independent(*clusters: Cluster) -> None:
    for cluster in clusters:
        check(cluster.nodes[0].put("owner", cluster.folder).ok, "the cluster accepts a write")

    for cluster in clusters:
        addresses = {address for _, address in members(cluster)}
        check(addresses == {f"127.0.0.1:{node.grpc}" for node in cluster.nodes}, "the cluster knows only its own nodes")
        check(all(node.get("owner").body == cluster.folder.encode() for node in cluster.nodes), "the cluster returns its own value")


@pytest.mark.gate
def test_original_first() -> None:
    """The copied nodes exit, including one that has lost its database."""
    with Cluster() as original:
        check_copy_is_refused(original)


def test_moved_original() -> None:
    """The original is found even though the topology lists its former ports."""
    with Cluster() as founded, copy_of(founded) as original:
        original.start()
        for node in original.nodes:
            identity = pathlib.Path(node.data, "identity")
            address = f"127.0.0.1:{original.others(node)[0].grpc}"
            wait_until("a new address is saved", lambda file=identity, text=address: text in file.read_text(), 30)

        check_copy_is_refused(original)


def test_copies_first() -> None:
    """Two copies run side by side, and stay separate when the original starts too."""
    with Cluster() as original, copy_of(original) as first, copy_of(original) as second:
        for cluster in (first, second, original):
            cluster.start()

        time.sleep(ANNOUNCEMENT_SECONDS)

        check_independent(original, first, second)


def test_single_node() -> None:
    """A copy of a single-node cluster has no peers to contact, so it can run alongside the original."""
    with Cluster(1, 1) as original, copy_of(original) as copy:
        original.start()
        copy.start()

        check_independent(original, copy)


@pytest.mark.parametrize("security", ["plain", "secure"])
def test_dev(tmp_path: pathlib.Path, security: str) -> None:
    """`a3 dev` refuses a copy without suggesting other ports, even while a node of the original is down."""
    dev = [program(), "dev"]
    options = ["--secure"] if security == "secure" else []
    original = f"--dir={tmp_path}/original"
    copy = f"--dir={tmp_path}/copy"
    log = tmp_path / "log"

    with Network():
        run(*dev, original, *options, "--base-port=8001", "--", "true")
        shutil.copytree(tmp_path / "original", tmp_path / "copy")
        process = spawn([*dev, original], log)
        wait_until("the original is ready", lambda: "ready in" in log.read_text(), 60)
        run(*dev, "stop", "1", original)

        for port in (8001, 9001):
            result = subprocess.run([*dev, copy, f"--base-port={port}"], capture_output=True, text=True, timeout=60, check=False)
            check("beside its original" in result.stderr, f"the copy is refused: {result.stderr}")
            check("--base-port" not in result.stderr, "the error does not suggest other ports")

        process.terminate()
        process.wait()
        run(*dev, copy, "--base-port=9001", "--", program(), "put", "owner", "copy")
