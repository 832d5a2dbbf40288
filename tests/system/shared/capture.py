"""Makes a release write the fixtures that tests/released/README.md lists. Each function fills an empty directory."""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
from collections.abc import Callable

from cluster import Client, Cluster, Node, check, run
from packages import node_app
from release import KEYV_VERSIONS, RELEASED, Release

# More than a register keeps, so that the earlier results move to a table.
RETRIED_WRITES = 20

Capture = Callable[[Release, pathlib.Path], None]


def secured(release: Release, directory: pathlib.Path) -> None:
    ca = str(directory / "ca.pem")
    run(release.program, "ca", "new", ca)
    (directory / "certificate.pem").write_text(run(release.program, "ca", "cert", ca))

    with contextlib.closing(Cluster(executable=release.program, CLUSTER_CA=ca, REQUEST_TIMEOUT="10s")) as cluster:
        for node in cluster.nodes:
            node.start()
        first = cluster.nodes[0].wait_ready()

        command = (release.program, "token", "create", "admin", "--admin", "--host", first.url, "--timeout", "30s")
        admin = subprocess.check_output(command, env={**os.environ, "CLUSTER_CA": ca}, text=True).strip()
        Client.token = admin
        cluster.wait_ready()

        reader = create_reader(first, "reader")
        revoked = create_reader(first, "revoked")
        check(not first.ask("DELETE", f"/tokens/{revoked['id']}").json()["missing"], "a token is revoked on all members")
        check(first.put("shared/greeting", b"hello", consistency="all").ok, "a key is stored")
        tokens = {"admin": admin, "reader": reader["token"], "revoked": revoked["token"]}
        (directory / "tokens.json").write_text(json.dumps(tokens, indent=2))

        back_up(release, first, directory / "cluster-backup")
        Client.token = None
        keep_directories(cluster, directory)


def create_reader(node: Node, name: str) -> dict[str, str]:
    return dict(node.ask("POST", "/tokens", json.dumps({"name": name, "read": ["shared/"]})).json())


def back_up(release: Release, node: Node, directory: pathlib.Path) -> None:
    run(release.program, "backup", "--cluster", str(directory), "--host", node.url, env={**os.environ, "A3_TOKEN": Client.token or ""})


def retries(release: Release, directory: pathlib.Path) -> None:
    with Cluster(1, rf=1, executable=release.program, REQUEST_TIMEOUT="10s") as cluster:
        names = [f"write-{number}" for number in range(RETRIED_WRITES)]
        answers = {name: cluster.nodes[0].put("key", name, {"Idempotency-Key": name}) for name in names}
        check(all(answer.ok for answer in answers.values()), f"{len(answers)} writes with an idempotency key succeed")

        results = {name: [answer.status, answer.version] for name, answer in answers.items()}
        (directory / "results.json").write_text(json.dumps(results, indent=2))
        keep_directories(cluster, directory)


def keyv(release: Release, directory: pathlib.Path) -> None:
    for version in KEYV_VERSIONS:
        with tempfile.TemporaryDirectory() as project, Cluster(1, rf=1, executable=release.program, REQUEST_TIMEOUT="10s") as cluster:
            node_app(pathlib.Path(project), f"keyv@{version}", clients=release.clients())
            shutil.copy(RELEASED / "fill-keyv.mjs", project)

            environment = {**os.environ, "A3_HOST": cluster.nodes[0].url}
            run("node", "fill-keyv.mjs", cwd=project, env=environment)
            run(release.program, "export", str(directory / f"{version}.ndjson"), env=environment)


def keep_directories(cluster: Cluster, directory: pathlib.Path) -> None:
    for node in cluster.nodes:
        check(node.stop() == 0, f"{node.name} stops")
        shutil.copytree(node.data, directory / f"node{node.num}")


def save(release: Release, capture: Capture) -> None:
    """Packs what the function writes into an archive of the same name."""
    archive = RELEASED / release.version / f"{capture.__name__}.tar.xz"
    with tempfile.TemporaryDirectory() as directory:
        capture(release, pathlib.Path(directory))
        run("tar", "--create", "--xz", "--file", str(archive), *sorted(os.listdir(directory)), cwd=directory)


def save_all(release: Release) -> None:
    for capture in (secured, retries, keyv):
        save(release, capture)
