"""Third-party clients and proxies: interrupted watches, and conditional requests through a compressing proxy.

`eventsource` (npm) and `sseclient-py` (PyPI) follow a watch over a connection that is cut repeatedly. nginx (Debian) runs
in front of a node and compresses its responses. Everything runs on loopback.
"""

import argparse
import gzip
import os
import pathlib
import re
import socket
import threading

import nginx
from cluster import (
    Answer,
    Client,
    Cluster,
    Node,
    check,
    npm_with,
    path_of,
    python_with,
    say,
    spawn,
    wait_until,
)

EVENTSOURCE = """
import { EventSource } from "eventsource";
const source = new EventSource(process.argv[2]);
for (const name of ["put", "delete", "expire"]) {
  source.addEventListener(name, (event) => console.log(JSON.parse(event.data).key));
}
"""

# This client treats every event as a change, like programs that expect every event to have a key.
SSECLIENT = """
import json, sys, time
import requests, sseclient
last = None
while True:
    try:
        headers = {"Accept": "text/event-stream", **({"Last-Event-ID": last} if last else {})}
        answer = requests.get(sys.argv[1], stream=True, headers=headers, timeout=30)
        answer.raise_for_status()
        for event in sseclient.SSEClient(answer).events():
            print(json.loads(event.data)["key"], flush=True)
            last = event.id or last
    except requests.RequestException:
        time.sleep(0.1)
"""

# Matches a complete event. Searching for `id: ` alone would also match the `x-request-id: ` header, which arrives earlier.
EVENT_WITH_CURSOR = re.compile(rb"\nid: [^\n]+\n\n")


class Line:
    """A TCP proxy in front of a node, whose connections can be cut on demand."""

    def __init__(self, node: Node) -> None:
        self.node, self.lock = node, threading.Lock()
        # Whether each connection has received a cursor.
        self.open: dict[socket.socket, bool] = {}
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        while True:
            client = self.listener.accept()[0]
            try:
                server = socket.create_connection(("127.0.0.1", self.node.http))
            except OSError:
                client.close()  # The node has stopped, because the check is over.
                continue
            with self.lock:
                self.open[client] = False
            for ends in ((client, server), (server, client)):
                threading.Thread(target=self.pump, args=(*ends, client), daemon=True).start()

    def pump(self, source: socket.socket, target: socket.socket, client: socket.socket) -> None:
        forwarded = b""
        try:
            while chunk := source.recv(65_536):
                target.sendall(chunk)
                if source is client:
                    continue
                forwarded += chunk
                if EVENT_WITH_CURSOR.search(forwarded):
                    with self.lock:
                        if client in self.open:
                            self.open[client] = True
        except OSError:
            pass  # The connection was cut.
        for end in (source, target):
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def has_cursor(self) -> bool:
        with self.lock:
            return any(self.open.values())

    def cut(self) -> None:
        with self.lock:
            for client in self.open:
                try:
                    client.shutdown(socket.SHUT_RDWR)
                except OSError:
                    pass
            self.open = {}


def watches(cluster: Cluster, cuts: int) -> None:
    say(f"Watches that are interrupted {cuts} times")
    home = npm_with("eventsource", "eventsource@3")
    program = os.path.join(home, "follow.mjs")
    with open(program, "w") as file:
        file.write(EVENTSOURCE)
    python = python_with("sseclient", "sseclient-py", "requests")
    followers = {"eventsource": ["node", program], "sseclient-py": [python, "-c", SSECLIENT]}
    lines = {}
    for name, command in followers.items():
        lines[name] = Line(cluster.nodes[0])
        spawn([*command, f"{lines[name].url}/watch?prefix=cut"], os.path.join(cluster.folder, name))
    wanted = [f"cut/{n}" for n in range(cuts)]
    for key in wanted:
        wait_until("both clients have received a cursor", lambda: all(line.has_cursor() for line in lines.values()), 30)
        for line in lines.values():
            line.cut()
        check_put(cluster.nodes[1].put(key, b"v"))
    for name in followers:
        log = pathlib.Path(cluster.folder, name)
        try:
            wait_until("the client has received every change", lambda log=log: not missed(wanted, log), 30)
        finally:
            check(not missed(wanted, log), f"{name} misses no changes {missed(wanted, log) or ''}".rstrip())


def missed(wanted: list[str], log: pathlib.Path) -> list[str]:
    return sorted(set(wanted) - set(log.read_text().splitlines()))


def check_put(answer: Answer) -> None:
    if not answer.ok:
        check(False, f"PUT: {answer}")


def compressed(cluster: Cluster) -> None:
    say("Conditional requests through nginx with compression")
    key = "behind/nginx"
    proxy = Client(nginx.before(cluster, cluster.nodes[0]))
    text = {"Content-Type": "text/plain"}
    check_put(proxy.ask("PUT", path_of(key), b"0" * 1000, text))
    for n in range(1, 6):
        read = proxy.ask("GET", path_of(key), headers={"Accept-Encoding": "gzip"})
        tag = read.headers["ETag"]
        if not (read.headers["Content-Encoding"] == "gzip" and tag.startswith("W/")):
            check(False, f"nginx compresses and weakens the ETag: {tag}")
        read_status = proxy.ask("GET", path_of(key), headers={"Accept-Encoding": "gzip", "If-None-Match": tag}).status
        write = proxy.ask("PUT", path_of(key), str(n).encode() * 1000, {**text, "If-Match": tag})
        stale_status = proxy.ask("PUT", path_of(key), b"late", {**text, "If-Match": tag}).status
        if (read_status, write.status, stale_status) != (304, 200, 412):
            check(False, f"{tag}: read {read_status}, write {write}, repeated write {stale_status}")
    check(gzip.decompress(proxy.ask("GET", path_of(key), headers={"Accept-Encoding": "gzip"}).body) == b"5" * 1000,
          f"all 5 writes with a weak ETag such as {tag} succeed, and every write with a stale ETag is rejected")


def test_clients(options: argparse.Namespace) -> None:
    with Cluster(rf=2) as cluster:
        compressed(cluster)
        watches(cluster, 10 if options.ci else 100)
