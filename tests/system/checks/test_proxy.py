"""Tests failover with the nginx configuration in docs/proxies.md, and with CLI commands that are given several addresses.

The cluster runs in its own network namespace with the documented addresses. Only the certificate directory differs. Needs root.

Also tests exports, backups and keys with slashes behind nginx, Caddy, Apache and HAProxy with their default settings.
"""

import contextlib
import http.client
import json
import os
import pathlib
import select
import signal
import socket
import socketserver
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import nginx
import proxies
import pytest
from cluster import Answer, Client, Cluster, Failed, Node, aim, check, debian, program, run, wait_until
from faults.network import Network
from faults.sick import frozen
from load import store_many

# A request that is stuck on the failed node exceeds this timeout.
SECONDS = 20
LARGE = bytes(range(256)) * 16_384
EXPORTED_BYTES = 200_000
WORKERS = 6
# An export of this many keys has several pages.
KEYS = 6000
CUT_AFTER_BYTES = 400_000


class Proxy:
    """A persistent connection to nginx."""

    def __init__(self, cluster: Cluster) -> None:
        context = ssl.create_default_context(cafile=os.path.join(cluster.folder, "fullchain.pem"))
        self.connection = http.client.HTTPSConnection("127.0.0.1", context=context, timeout=SECONDS)
        self.slowest = 0.0

    def open(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> http.client.HTTPResponse:
        began = time.monotonic()
        self.connection.request(method, "/a3" + path, body, {"Authorization": f"Bearer {Client.token}", **(headers or {})})
        response = self.connection.getresponse()
        self.slowest = max(self.slowest, time.monotonic() - began)
        return response

    def ask(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None, status: int = 0) -> Answer:
        """Sends a request, and fails unless it returns `status` or, by default, any success status."""
        response = self.open(method, path, body, headers)
        answer = Answer(response.status, response.headers, response.read())
        if not (answer.status == status if status else answer.ok):
            raise Failed(f"{method} {path}: {answer}")
        return answer


class Worker(Proxy):
    """A client that increments, writes, reads and locks keys without ever retrying."""

    rounds = 0

    def work(self, name: str, stopped: threading.Event) -> None:
        while not stopped.wait(0.05):
            count = self.ask("PATCH", f"/kv/{name}/count?add=1").json()["value"]
            self.ask("PUT", f"/kv/{name}/copy", b"%d" % count)
            copy = int(self.ask("GET", f"/kv/{name}/copy").body)
            lock = self.ask("PUT", f"/kv/{name}/lock", b"mine", {"If-None-Match": "*"})
            self.ask("DELETE", f"/kv/{name}/lock", headers={"If-Match": lock.headers["ETag"]})
            self.rounds += 1
            if not count == copy == self.rounds:
                raise Failed(f"{name} made {self.rounds} increments, but its counter is {count}, and the copy is {copy}")


@contextlib.contextmanager
def behind_nginx() -> Iterator[tuple[Network, Cluster]]:
    nginx.install()
    for package in ("openssl", "strace"):
        debian(package, package)
    settings = {"HTTP_BIND_ADDR": "0.0.0.0", "HTTP_OPEN": "true", "PREFIX_BYTES_MAX": "large=8MiB"}
    with Network() as network, contextlib.closing(Cluster(rf=3, **settings)) as cluster:
        for node in cluster.nodes:
            node.http = 8000 + node.num
            run("ip", "address", "add", f"10.0.0.{node.num}/32", "dev", "lo")
        network.link(cluster.nodes)
        ca = cluster.start_for_load(is_secured=True)
        pathlib.Path(cluster.folder, "ca.pem").write_text(run(program(), "ca", "cert", ca))
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-subj", "/CN=proxy", "-addext", "subjectAltName=IP:127.0.0.1",
            "-out", "fullchain.pem", "-keyout", "privkey.pem", cwd=cluster.folder)
        nginx.start(cluster, nginx.of_the_docs({"/etc/nginx": cluster.folder}), 443)
        yield network, cluster


@contextlib.contextmanager
def failing(fault: str, network: Network, cluster: Cluster, node: Node) -> Iterator[None]:
    with contextlib.ExitStack() as undo:
        if fault == "killed":
            node.kill()
            undo.callback(node.start)
        if fault == "paused":
            node.send(signal.SIGSTOP)
            undo.callback(node.send, signal.SIGCONT)
        if fault == "frozen":
            undo.enter_context(frozen(node))
        if fault in ("cut", "dropping"):
            network.cut(node, cluster.others(node))
            undo.callback(network.heal, node, cluster.others(node))
        if fault == "dropping":
            rules = f"type filter hook input priority 0; tcp dport {node.http} drop; tcp sport {node.http} drop"
            network.firewall(f"table inet rest {{ chain rest {{ {rules}; }}; }}")
            undo.callback(network.firewall, "delete table inet rest")
        yield


def long_requests(cluster: Cluster) -> float:
    """Sends large and long-lived requests. Returns the longest time to first byte, excluding the long poll."""
    proxy, watcher = Proxy(cluster), Proxy(cluster)
    watch = watcher.open("GET", "/watch?prefix=large")
    Proxy(cluster).ask("GET", "/kv/absent?wait=2s", status=404)
    proxy.ask("PUT", "/kv/large", LARGE)
    wait_until("the watch reports the upload", lambda: b'"large"' in watch.readline(), SECONDS, every=0)
    check(proxy.ask("GET", "/kv/large").body == LARGE, "a long poll, an upload of 4 MiB and a watch work")
    # Exclude the large value, because a debug build on a busy machine cannot export it within the page timeout.
    proxy.ask("PUT", "/kv/exported", LARGE[:EXPORTED_BYTES])
    export = proxy.ask("GET", "/export?prefix=exported").body
    check(len(export) > EXPORTED_BYTES and proxy.ask("POST", "/import", export).json()["complete"], "an export and an import succeed")
    return max(proxy.slowest, watcher.slowest)


def commands(cluster: Cluster, first: Node) -> None:
    hosts = ",".join(node.url for node in (first, *cluster.others(first)))
    variables = {"A3_HOST": hosts, "A3_TOKEN": str(Client.token)}
    printed = [run(program(), verb, "by-command", env=variables).strip() for verb in ("add", "get")]
    check(printed == ["1", "1"], "commands fail over when their first address is the faulty node")


@pytest.mark.parametrize("fault", ["killed", "paused", "cut", "frozen", "dropping"])
def test_one_node(fault: str, request: pytest.FixtureRequest) -> None:
    """While one node fails and recovers, no request fails and each increment is applied exactly once."""
    with behind_nginx() as (network, cluster), ThreadPoolExecutor(WORKERS + 1) as threads:
        victim = cluster.nodes[request.config.getoption("seed") % 3]
        workers, stopped = [Worker(cluster) for _ in range(WORKERS)], threading.Event()
        running = [threads.submit(worker.work, f"worker{number}", stopped) for number, worker in enumerate(workers)]

        def wait_for_rounds() -> None:
            goal = max(worker.rounds for worker in workers) + 5
            wait_until(
                "the workers make progress",
                lambda: any(one.done() for one in running) or all(one.rounds >= goal for one in workers),
                90,
            )

        try:
            wait_for_rounds()
            with failing(fault, network, cluster, victim):
                by_command = threads.submit(commands, cluster, victim)
                slowest = long_requests(cluster)
                by_command.result()
                wait_for_rounds()
            cluster.wait_ready()
            wait_for_rounds()
        finally:
            stopped.set()
        for one in running:
            one.result()
        counts = [int(worker.ask("GET", f"/kv/worker{number}/count").body) for number, worker in enumerate(workers)]
        check(counts == [worker.rounds for worker in workers], f"{victim.name} {fault}: each of {sum(counts)} increments is applied once")
        for kind, seconds in (("short", max(worker.slowest for worker in workers)), ("long", slowest)):
            aim(seconds < 3, f"the slowest response to a {kind} request began after {seconds:.2f} s")


def test_no_majority() -> None:
    """The last remaining node serves what it can, and its errors do not cause nginx to mark it as down."""
    with behind_nginx() as (_, cluster):
        proxy = Proxy(cluster)
        for node in cluster.nodes[1:]:
            node.kill()
        for value in (b"1", b"2", b"3"):
            check(
                proxy.ask("PATCH", "/kv/n?add=1", status=504).outcome == "unknown",
                "a write that nginx has retried reports an unknown outcome",
            )
            proxy.ask("GET", "/kv/k", status=503)
            proxy.ask("PUT", "/kv/k?consistency=one", value)
            check(proxy.ask("GET", "/kv/k?consistency=one").body == value, "consistency=one works")


class Relay(socketserver.ThreadingTCPServer):
    """Sits between a proxy and a node. On request, it ends one long response as a node does when its process dies."""

    daemon_threads = True

    def __init__(self, node: Node) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.node = node
        self.cuts_next = False

    def finish_request(self, request: socket.socket | tuple[bytes, socket.socket], _: object) -> None:
        assert isinstance(request, socket.socket)
        response_bytes = 0
        with socket.create_connection(("127.0.0.1", self.node.http)) as upstream, contextlib.suppress(ConnectionError):
            while True:
                source = select.select([request, upstream], [], [])[0][0]
                data = source.recv(16_384)
                response_bytes = response_bytes + len(data) if source is upstream else 0
                if self.cuts_next and response_bytes > CUT_AFTER_BYTES:
                    self.cuts_next = False
                    return
                if not data:
                    return
                (request if source is upstream else upstream).sendall(data)


class DefaultProxy:
    """Runs commands through a proxy."""

    def __init__(self, relay: Relay, port: int) -> None:
        self.relay = relay
        self.node = relay.node
        self.port = port

    def a3(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [program(), *arguments, "--host", f"127.0.0.1:{self.port}"]
        return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)

    def a3_with_cut(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        self.relay.cuts_next = True
        done = self.a3(*arguments)
        assert not self.relay.cuts_next, f"no response was long enough to be cut: {done}"
        return done


@pytest.fixture(params=proxies.PROGRAMS)
def default_proxy(request: pytest.FixtureRequest, tmp_path: pathlib.Path) -> Iterator[DefaultProxy]:
    proxies.install(request.param)
    with Network(), Cluster(1, rf=1, REQUEST_TIMEOUT="10s") as cluster, Relay(cluster.nodes[0]) as relay:
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        with proxies.before(request.param, relay.server_address[1], tmp_path) as port:
            yield DefaultProxy(relay, port)
        relay.shutdown()


def test_copies(default_proxy: DefaultProxy, tmp_path: pathlib.Path) -> None:
    """If a node's response ends early, an export or a backup is either complete, or fails and leaves the previous file."""
    node = default_proxy.node
    store_many([node.http], KEYS, threads=1)
    # Caddy asks the node to compress its responses, so only random values make them long.
    assert all(node.put(f"random/{number}", os.urandom(CUT_AFTER_BYTES // 2)).ok for number in range(4))
    assert node.put("=formula", b"\xff\0", ttl="1h").ok
    assert node.put('a,"b"', b"c\r\n", {"Content-Type": "text/plain"}).ok

    for extension in ("csv", "ndjson"):
        file = tmp_path / f"all.{extension}"
        expected = node.ask("GET", f"/export?format={extension}", timeout=60).body
        done = default_proxy.a3("export", str(file))
        check(done.returncode == 0 and file.read_bytes() == expected, f"{file.name} is what the node exports: {done.stderr.strip()}")
        done = default_proxy.a3_with_cut("export", str(file))
        check(done.returncode != 0 and file.read_bytes() == expected, f"a cut export fails and leaves {file.name}: {done.stderr.strip()}")

    done = default_proxy.a3_with_cut("backup", "--cluster", str(tmp_path / "backups"), "-o", "json")
    check(done.returncode == 0, f"a cluster backup retries a part that was cut {done.stderr}".rstrip())
    part = pathlib.Path(json.loads(done.stdout)["folder"], "keys-000001.ndjson")
    check(part.read_bytes() == (tmp_path / "all.ndjson").read_bytes(), "it has every key")

    file = tmp_path / "n1.db"
    check(default_proxy.a3("backup", "--node", str(file)).returncode == 0, "a node backup succeeds")
    previous = file.read_bytes()
    done = default_proxy.a3_with_cut("backup", "--node", str(file))
    check(done.returncode != 0 and file.read_bytes() == previous, f"a cut one fails and leaves the file: {done.stderr.strip()}")


def test_slashes(default_proxy: DefaultProxy) -> None:
    """Keys with slashes work. A proxy may reject a key that looks like an unusual path, but never changes it."""
    node = default_proxy.node
    stored = []
    for key in ("a/b", "a/b/", "a/.b/c d%2F?;#", "a//b", "a/../b", "/a"):
        done = default_proxy.a3("put", key, key)
        if done.returncode != 0 and key in ("a//b", "a/../b", "/a"):
            check("AllowEncodedSlashes" in done.stderr, f"the error for {key} names the proxy's setting")
            continue
        check(done.returncode == 0 and default_proxy.a3("get", key).stdout == key, f"{key} is stored and read {done.stderr}".rstrip())
        stored.append(key)

    check([item["key"] for item in node.ask("GET", "/kv").json()["items"]] == sorted(stored), "the node has exactly these keys")
    check(default_proxy.a3("get", "a/absent").returncode == 3, "a missing key is reported as missing")
