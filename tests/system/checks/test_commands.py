"""Runs CLI commands through nginx (Debian), which serves a node under a path prefix."""

import json
import os
import subprocess

import nginx
from cluster import Cluster, check, free_ports, note, program, run, say, wait_until

# A proxy that normalizes paths would change this key.
KEY = "a//b/../c%2F ?"
# Under /told, nginx passes the prefix to the node, which prepends it to the `Location` and `Link` headers.
SERVER = """
map $request_uri $rest {{ ~^/[^/]+(/.*)$ $1; }}
server {{
  listen 127.0.0.1:{port};
  location /a3/ {{ proxy_pass {node}$rest; }}
  location /told/ {{ proxy_pass {node}$rest; proxy_set_header X-Forwarded-Prefix /told; }}
  location / {{ return 404; }}
}}
"""


def commands(cluster: Cluster, url: str, weight: int) -> None:
    say(f"A3_HOST={url}")
    environment = {**os.environ, "A3_HOST": url}

    def a3(*arguments: str) -> str:
        return str(run(program(), *arguments, env=environment, cwd=cluster.folder))

    a3("put", KEY, "1", "--trace")
    check(cluster.nodes[1].get(KEY).body == b"1" and a3("get", KEY) == "1", f"the key {KEY!r} arrives unchanged")
    with subprocess.Popen([program(), "watch", "w", "--limit", "1"], env=environment, stdout=subprocess.DEVNULL) as watch:
        try:
            wait_until("the watch prints a change", lambda: a3("put", "w", "1") and watch.poll() == 0, 20)
        finally:
            watch.kill()
    for line in (
        "touch w 1h", "ls --all", "export all.ndjson", "import all.ndjson", "delete w", "delete --prefix a", "where w", "ring", "hints",
        "events", "health", "convergence", "tombstones", "repair --wait", f"backup --node {weight}.db", "plan leave n3",
        f"weight n2 {weight} --yes --wait",
    ):  # fmt: skip
        a3(*line.split())
        note(f"a3 {line}")
    members = json.loads(a3("status", "-o", "json"))["members"]
    check(all(member["facts"]["ready"] is None for member in members), "a3 status contacts only the proxy")
    check(a3("smoke").count(" is up") == 1, "a3 smoke contacts only the proxy")
    for operation in ("mix", "cas"):
        printed = a3(*f"bench --op {operation} --load --keys 20 --connections 2 --warmup 0 --seconds 0.5 -o json".split())
        # The first line reports the keys that were loaded.
        report = json.loads(printed.partition("\n")[2])
        check(report["operations"] > 0 and not report["errors"], f"a3 bench --op {operation}: {report['errors'] or 'no errors'}")
    check(len(a3("ls", "bench-").split()) == 20, "a3 bench wrote its keys")


def test_commands() -> None:
    with Cluster(rf=2, DURABILITY="normal") as cluster:
        node, port = cluster.nodes[0], free_ports(1)[0]
        nginx.start(cluster, SERVER.format(port=port, node=node.url), port)
        proxy = f"http://127.0.0.1:{port}"
        commands(cluster, f"{proxy}/a3/", 2)
        commands(cluster, f"{proxy}/told", 1)
        node.kill()
        lost = subprocess.run([program(), "put", "k", "v", "--host", f"{proxy}/a3"], check=False, capture_output=True, text=True)
        check(
            lost.returncode == 69 and "outcome: unknown" in lost.stderr,
            f"with the node down, the outcome is reported as unknown: {lost.stderr}",
        )
