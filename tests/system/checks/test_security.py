"""Tests a secured cluster with curl, openssl, Python, Prometheus, nginx and Chromium, which need only its CA certificate.

Each case runs in its own network namespace, where the nodes treat every client as remote unless it connects over loopback.
Afterward, the case searches the nodes' files, logs and responses for leaked secrets.
"""

import contextlib
import json
import os
import pathlib
import re
import resource
import socket
import ssl
import struct
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator

import nginx
import pytest
import swagger
from browser import Browser, browsing, install_chromium
from cluster import Client, Cluster, Node, check, create_token, debian, free_ports, note, program, run, spawn, wait_until
from faults.network import Network

ADDRESS = "10.9.0.{}"
ELSEWHERE = ADDRESS.format(99)
VALUE = "the-secret-of-a-value"
# The host name in the last node's custom certificate. It resolves only through curl's --resolve option.
OWN_NAME = "a3.example.test"
# Linux constants for capturing packets of every protocol, and for raising a receive buffer above the system limit.
ETH_P_ALL, SO_RCVBUFFORCE = 3, 33


class Secured:
    """The files and tokens of a cluster."""

    def __init__(self, cluster: Cluster, ca: str) -> None:
        self.cluster, self.ca = cluster, ca
        self.certificate = str(pathlib.Path(cluster.folder, "ca.pem"))
        pathlib.Path(self.certificate).write_text(run(program(), "ca", "cert", ca))
        self.admin = self.token("tester", "--admin")
        self.metrics = self.token("prometheus", "--metrics")
        self.reader = self.token("reader", "--read", "shop/")

    def token(self, *arguments: str) -> str:
        return str(create_token(self.cluster.nodes[0], self.ca, *arguments))

    def url(self, node: Node) -> str:
        return f"https://{node.settings['ADVERTISE_ADDR']}:{node.http}"


def started(cluster: Cluster) -> None:
    run("ip", "address", "add", f"{ELSEWHERE}/32", "dev", "lo")
    for node in cluster.nodes:
        address = ADDRESS.format(node.num)
        # Give connections to the node a different source address, so that they appear to be remote.
        run("ip", "address", "add", f"{address}/32", "dev", "lo")
        run("ip", "route", "replace", "local", address, "dev", "lo", "src", ELSEWHERE, "table", "local")
        node.settings.update(BIND_ADDR="0.0.0.0", ADVERTISE_ADDR=address)
    for node in cluster.nodes:
        node.start()
    for node in cluster.nodes:
        node.wait_ready(30, needs=cluster.nodes)


def curl(*arguments: str) -> tuple[int, str]:
    """Returns the exit code and the body."""
    command = ["curl", "--silent", "--show-error", "--max-time", "60", *arguments]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def programs(secured: Secured) -> None:
    node = secured.cluster.nodes[1]
    url, bearer = secured.url(node), f"Authorization: Bearer {secured.admin}"
    trusted = ("--cacert", secured.certificate)
    code, output = curl(*trusted, "-H", bearer, "-X", "PUT", "-d", VALUE, f"{url}/kv/shop%2F1")
    check(code == 0 and '"stored"' in output, f"curl stores a value over HTTPS {output if code else ''}".rstrip())
    code, output = curl(*trusted, f"{url}/kv/shop%2F1")
    check("needs-token" in output and VALUE not in output, "without a token, curl gets an explanation instead of the value")
    code, output = curl("-H", bearer, f"{url}/kv/shop%2F1")
    check(code == 60 and VALUE not in output, "without the CA certificate, curl does not trust the node")
    code, output = curl(*trusted, "-H", bearer, "--http2", "--head", f"{url}/nothing")
    check(code == 0 and output.startswith("HTTP/2 404"), f"with HTTP/2, HEAD of an unknown path gets 404 {output if code else ''}".rstrip())
    large = pathlib.Path(secured.cluster.folder, "large")
    large.write_bytes(b" " * 20_000_000)
    code, output = curl(*trusted, "-H", bearer, "--http2", "--data-binary", f"@{large}", f"{url}/batch")
    check("body-too-large" in output, f"with HTTP/2, an oversized batch gets body-too-large {output if code else ''}".rstrip())
    large.unlink()
    plain = url.replace("https", "http")
    check("needs-https" in curl("-H", bearer, f"{plain}/kv/shop%2F1")[1], "a request without TLS is rejected with needs-https")
    check('"live":true' in curl(f"{plain}/livez")[1], "a load balancer can request /livez without TLS")

    address = (node.settings["ADVERTISE_ADDR"], node.http)
    command = ["openssl", "s_client", "-connect", "{}:{}".format(*address), "-CAfile", secured.certificate, "-x509_strict"]
    done = subprocess.run([*command, "-verify_return_error"], check=False, input=b"", capture_output=True)
    check(done.returncode == 0 and b"Verification: OK" in done.stdout, "openssl verifies the certificate in strict mode")
    usage = subprocess.run(["openssl", "x509", "-noout", "-ext", "extendedKeyUsage"], check=False, input=done.stdout, capture_output=True)
    check(b"TLS Web Server Authentication" in usage.stdout, "the certificate has serverAuth, which Apple's systems require")

    context = ssl.create_default_context(cafile=secured.certificate)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    request = urllib.request.Request(f"{url}/kv/shop%2F1", headers={"Authorization": f"Bearer {secured.reader}"})
    with urllib.request.urlopen(request, context=context) as response:
        check(response.read().decode() == VALUE, "Python's ssl module verifies the certificate, and the value can be read")
    request.method = "DELETE"
    try:
        urllib.request.urlopen(request, context=context)
        check(False, "a read-only token cannot delete a key")
    except urllib.error.HTTPError as problem:
        check(problem.code == 403, "a read-only token cannot delete a key")
    with socket.create_connection(address) as connection, context.wrap_socket(connection, server_hostname=address[0]) as tls:
        check(tls.version() == "TLSv1.3", "the connection uses TLS 1.3")


def issue_own(node: Node) -> None:
    """Gives a node a new custom certificate, as if issued by an external CA."""
    certificate, key = (f"{node.data}-{name}.pem" for name in ("certificate", "key"))
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-days", "30", "-subj", f"/CN={OWN_NAME}",
        "-addext", f"subjectAltName=DNS:{OWN_NAME}", "-out", certificate, "-keyout", key)
    node.settings.update(TLS_CERT=certificate, TLS_KEY=key)


def own_certificate(secured: Secured) -> None:
    node = secured.cluster.nodes[-1]
    file = pathlib.Path(node.settings["TLS_CERT"])
    trusted = file.with_suffix(".trusted")

    def is_trusted() -> bool:
        host_mapping = f"{OWN_NAME}:{node.http}:{node.settings['ADVERTISE_ADDR']}"
        return curl("--cacert", str(trusted), "--resolve", host_mapping, "--noproxy", "*", f"https://{OWN_NAME}:{node.http}/livez")[0] == 0

    trusted.write_bytes(file.read_bytes())
    foreign = file.with_suffix(".ca")
    foreign.write_bytes(file.read_bytes() + pathlib.Path(node.settings["TLS_KEY"]).read_bytes())
    refused = subprocess.run([program(), "ca", "cert", foreign], check=False, capture_output=True)
    check(b"was not created by `a3 ca new`" in refused.stderr, "a CA created by openssl is rejected with an explanation")
    check(is_trusted(), "a client that connects to the host name in TLS_CERT gets that certificate")
    file.write_bytes(trusted.read_bytes()[:500])
    wait_until(
        "the node reports the truncated certificate file",
        lambda: "no complete certificate" in pathlib.Path(node.log).read_text(),
        60,
        every=0.5,
    )
    check(is_trusted(), "the node keeps its old certificate while the file is only partly written")
    issue_own(node)
    trusted.write_bytes(file.read_bytes())
    wait_until("the node serves the new certificate", is_trusted, 60, every=0.5)
    check(node.metric("a3_tls_certificate_expiry_timestamp_seconds") > 0, "a renewed certificate needs no restart")


def eavesdropper(secured: Secured) -> None:
    """Captures all packets in the namespace while a local client writes a value without TLS."""
    nodes, seen = secured.cluster.nodes, []
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(ETH_P_ALL)) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 24)
        answer = nodes[0].put("shop/2", VALUE.encode() * 100, consistency="all")
        tap.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                packet = tap.recv(1 << 16)
                # The destination port is the second 16-bit field after the 20-byte IPv4 header.
                seen.append((struct.unpack_from("!H", packet, 22)[0], packet))
    readable = {port for port, packet in seen if VALUE.encode() in packet}
    is_replicated = any(port in [node.grpc for node in nodes] and len(packet) > 100 * len(VALUE) for port, packet in seen)
    check(answer.ok and is_replicated and readable == {nodes[0].http}, "the value cannot be read in the packets between the nodes")


def slow_handshakes(secured: Secured) -> None:
    node = secured.cluster.nodes[0]
    with contextlib.ExitStack() as connections:
        for port in [node.grpc] * 1000 + [node.http] * 1000:
            connection = connections.enter_context(socket.create_connection(("127.0.0.1", port), timeout=60))
            connection.sendall(b"\x16\x03\x01")  # The beginning of a handshake.
        bearer = f"Authorization: Bearer {secured.admin}"
        _, output = curl("--cacert", secured.certificate, "-H", bearer, f"{secured.url(node)}/kv/shop%2F1?consistency=all")
        check(output == VALUE, f"the node serves a client after 2,000 unfinished handshakes {output if output != VALUE else ''}".rstrip())
        with contextlib.suppress(ConnectionResetError):
            check(connection.recv(1) == b"", "the node closes connections with unfinished handshakes")


def mesh(secured: Secured) -> None:
    node = secured.cluster.nodes[0]
    context = ssl.create_default_context(cafile=secured.certificate)
    context.check_hostname = False  # Mesh certificates identify instances rather than hosts.
    address = (node.settings["ADVERTISE_ADDR"], node.grpc)
    with socket.create_connection(address) as connection, context.wrap_socket(connection) as tls:
        try:
            tls.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            answer = tls.recv(1)
        except ssl.SSLError as problem:
            answer = str(problem.reason).encode()
    check(b"CERTIFICATE_REQUIRED" in answer, "the mesh rejects a client that has no certificate")


def prometheus(secured: Secured) -> None:
    folder = pathlib.Path(secured.cluster.folder)
    (folder / "prometheus.token").write_text(secured.metrics)
    targets = [secured.url(node).removeprefix("https://") for node in secured.cluster.nodes]
    job = {
        "job_name": "a3",
        "scheme": "https",
        "tls_config": {"ca_file": secured.certificate},
        "authorization": {"credentials_file": str(folder / "prometheus.token")},
        "static_configs": [{"targets": targets}],
    }
    (folder / "prometheus.yml").write_text(
        json.dumps({"global": {"scrape_interval": "1s", "scrape_timeout": "1s"}, "scrape_configs": [job]})
    )
    [port] = free_ports(1)
    options = [
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/prometheus",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    spawn(["prometheus", *options], folder / "prometheus.log")
    client = Client(port)

    def are_up() -> bool:
        try:
            found = client.ask("GET", "/api/v1/query?query=up").json()["data"]["result"]
        except (OSError, KeyError, TypeError, ValueError):
            return False
        return len(found) == len(targets) and all(sample["value"][1] == "1" for sample in found)

    wait_until("Prometheus scrapes all nodes", are_up, 60, every=0.5)
    note("Prometheus scrapes all nodes with a metrics-only token")


def console(secured: Secured, browser: Browser) -> None:
    node = secured.cluster.nodes[0]
    page = browser.page()
    page.goto(f"https://127.0.0.1:{node.http}/#cluster")
    page.locator("#connection", has_text="locked").wait_for()
    page.locator("#token").fill("nonsense")
    page.get_by_role("button", name="Unlock").click()
    page.locator("#notice", has_text="not issued by this cluster").wait_for()
    note("the console says why it stays locked")
    page.locator("#token").fill(secured.admin)
    page.get_by_role("button", name="Unlock").click()
    page.locator("#connection", has_text="live").wait_for()
    page.locator("#notice").wait_for(state="hidden")
    page.locator(f"article[aria-label='Node {node.name}']").wait_for()
    note("Chromium trusts the node, and its console is unlocked by a token")
    limited = browser.page()
    limited.goto(f"https://127.0.0.1:{node.http}/#keys")
    limited.locator("#token").fill(secured.reader)
    limited.get_by_role("button", name="Unlock").click()
    limited.locator("#view-keys").get_by_role("button", name="shop/").click()
    limited.locator("#view-keys [data-name='shop%2F1']").wait_for()
    note("with a token for a prefix, the console lists that prefix and its keys")
    limited.close()  # Its key list keeps updating, and later steps would count those requests.
    page.goto(f"https://127.0.0.1:{node.http}/swagger-ui/")
    page.get_by_role("button", name="Authorize").first.click()
    page.locator(".auth-container input").fill(secured.admin)
    page.locator(".auth-container button.authorize").click()
    check(page.locator(".auth-container", has_text="Authorized").count() > 0, "Swagger UI accepts a token")
    page.locator(".auth-container .btn-done").click()
    with swagger.Operation(page, "createToken") as operation:
        check(operation.execute() == 201, "the example request in Swagger UI creates a token")


def proxy(secured: Secured, browser: Browser) -> None:
    """Tests the nginx configuration in docs/proxies.md, adapted to this cluster's addresses and files."""
    [port], settings = free_ports(1), secured.cluster.nodes[-1].settings
    places = {"443": f"127.0.0.1:{port}", "/etc/nginx/fullchain.pem": settings["TLS_CERT"], "/etc/nginx/privkey.pem": settings["TLS_KEY"],
              "/etc/nginx/ca.pem": secured.certificate}
    places |= {f"10.0.0.{node.num}:800{node.num}": secured.url(node).removeprefix("https://") for node in secured.cluster.nodes}
    nginx.start(secured.cluster, nginx.of_the_docs(places), port)
    url = f"https://127.0.0.1:{port}/a3"

    def ask(path: str, *more: str) -> str:
        return curl("--insecure", "--include", "--path-as-is", "-H", f"Authorization: Bearer {secured.admin}", *more, url + path)[1].lower()

    check('"key":"a//b/../c d"' in ask("/kv/a//b/../c%20d", "-X", "PUT", "-d", "v"), "nginx forwards a key unchanged")
    check("link: </a3/kv?" in ask("/kv?limit=1"), "the Link header includes the proxy's path prefix")
    check("location: /a3/operations/" in ask("/repair", "-X", "POST"), "the Location header includes the proxy's path prefix")
    page = browser.page(ignore_https_errors=True)
    browser.asked.clear()
    page.goto(url)
    page.locator("#token").fill(secured.admin)
    page.get_by_role("button", name="Unlock").click()
    page.locator("#connection", has_text="live").wait_for()  # Signing in loads the page again.
    page.get_by_role("tab", name="Keys").click()
    page.locator("#view-keys", has_text="shop/").wait_for()
    page.goto(f"{url}/docs")
    with swagger.Operation(page, "getLiveness") as operation:
        status = operation.execute()
    outside_prefix = [asked for asked in browser.asked if asked.startswith("http") and not asked.startswith(url)]
    check(status == 200 and not outside_prefix, f"the console and Swagger UI work under the path prefix {outside_prefix or ''}".rstrip())


def secrets(secured: Secured) -> None:
    """Searches the nodes' files, responses and command lines for tokens and the CA's private key."""
    key = re.search("PRIVATE KEY-----\n(.{40})", pathlib.Path(secured.ca).read_text())
    assert key
    secret_values = {name: text.encode() for name, text in (("the key of the CA", key[1]), *(
        (f"a token of {name}", token.rsplit(".", 1)[1]) for name, token in
        (("the administrator", secured.admin), ("Prometheus", secured.metrics), ("a reader", secured.reader))))}
    outputs = {"a3 config": run(program(), "config", env={**os.environ, "CLUSTER_CA": secured.ca}).encode()}
    for node in secured.cluster.nodes:
        for request in ("GET /", "GET /metrics", "GET /cluster", "GET /tokens", "GET /export", "GET /readyz?verbose", "POST /backup"):
            answer = node.ask(*request.split(), timeout=60)
            if not answer.ok:
                check(False, f"{request} at {node.name}: {answer}")
            outputs[f"{request} at {node.name}"] = answer.body
        outputs[f"the command line of {node.name}"] = pathlib.Path(f"/proc/{node.process.pid}/cmdline").read_bytes()
        for file in (pathlib.Path(node.log), *pathlib.Path(node.data).rglob("*")):
            if file.is_file():
                outputs[str(file)] = file.read_bytes()
    found = [f"{what} is in {where}" for where, text in outputs.items() for what, secret in secret_values.items() if secret in text]
    check(not found, f"no secret appears in {len(outputs)} files and responses {found or ''}".rstrip())
    logged = [node.name for node in secured.cluster.nodes if VALUE.encode() in pathlib.Path(node.log).read_bytes()]
    check(not logged, f"no stored value appears in a log {logged or ''}".rstrip())


@contextlib.contextmanager
def secured_cluster() -> Iterator[Secured]:
    debian("curl", "curl")
    debian("openssl", "openssl")
    with Network(), contextlib.closing(Cluster(rf=2, LOG_FILTER="trace", REQUEST_TIMEOUT="10s")) as cluster:
        ca = cluster.secure()
        issue_own(cluster.nodes[-1])
        started(cluster)
        secured = Secured(cluster, ca)
        Client.token = secured.admin
        cluster.settle(60)
        programs(secured)
        yield secured
        secrets(secured)


@pytest.mark.gate
def test_tls() -> None:
    """curl, openssl and Python trust the nodes. An outsider can neither connect to the mesh nor read its packets."""
    with secured_cluster() as secured:
        mesh(secured)
        eavesdropper(secured)


def test_operation() -> None:
    """A renewed certificate, unfinished handshakes, Prometheus, the console and nginx."""
    install_chromium()
    nginx.install()
    debian("prometheus", "prometheus")
    debian("libnss3-tools", "certutil")
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with secured_cluster() as secured:
        own_certificate(secured)
        slow_handshakes(secured)
        prometheus(secured)
        # Chromium trusts the certificates in this per-user database.
        home = pathlib.Path(secured.cluster.folder, "home")
        database = home / ".pki" / "nssdb"
        database.mkdir(parents=True)
        run("certutil", "-d", f"sql:{database}", "-N", "--empty-password")
        run("certutil", "-d", f"sql:{database}", "-A", "-t", "C,,", "-n", "a3", "-i", secured.certificate)
        os.environ["HOME"] = str(home)
        with browsing(refusing="/cluster/events") as browser:
            console(secured, browser)
            proxy(secured, browser)
