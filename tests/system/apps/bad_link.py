"""A proxy in front of each node that drops, delays or holds back requests, and resets connections."""

import contextlib
import http.client
import http.server
import socket
import struct
import threading
import time
from collections.abc import Callable
from typing import Literal, NamedTuple


class Fate(NamedTuple):
    """What the proxy does with a request: when it reaches the node, and what the client receives."""

    delivery: Literal["now", "delayed", "held", "never"] = "now"
    answer: Literal["response", "silence", "reset", "502"] = "response"


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, link: "BadLink", port: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.link = link
        self.port = port


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def handle(self) -> None:
        self.opened_at = time.monotonic()
        with contextlib.suppress(ConnectionError):
            super().handle()

    def relay(self) -> None:
        link = self.server.link
        request = self.command, self.path, self.rfile.read(int(self.headers.get("Content-Length", 0))), dict(self.headers)

        def deliver() -> bytes:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.port, timeout=30)) as node:
                node.request(*request)
                response = node.getresponse()
                body = response.read()
            headers = {name: value for name, value in response.getheaders() if name != "transfer-encoding"}
            lines = [f"{name}: {value}" for name, value in {**headers, "content-length": len(body)}.items()]
            return "\r\n".join([f"HTTP/1.1 {response.status} {response.reason}", *lines, "", ""]).encode() + body

        fate = Fate("never", "silence") if self.opened_at < link.dead_before else link.fates.pop(0) if link.fates else Fate()
        if fate.delivery == "held":
            link.held.append(deliver)
        elif fate.delivery == "delayed":
            time.sleep(0.3)
        response = deliver() if fate.delivery in ("now", "delayed") else b""
        self.close_connection = fate.answer in ("silence", "reset")
        if fate.answer == "silence":
            self.rfile.read()
        elif fate.answer == "reset":
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
        else:
            self.wfile.write(response if fate.answer == "response" else b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n")

    do_GET = do_PUT = do_PATCH = do_DELETE = do_POST = relay


class BadLink:
    """Runs an unreliable proxy for each port until the test process exits."""

    def __init__(self, ports: list[int]) -> None:
        self.fates: list[Fate] = []
        """What happens to the next requests, across all nodes. Once this list is empty, requests pass through unchanged."""
        self.held: list[Callable[[], bytes]] = []
        self.dead_before = 0.0
        """Connections opened before this time silently drop all requests."""
        servers = [Server(self, port) for port in ports]
        self.addresses = [f"127.0.0.1:{server.server_port}" for server in servers]
        for server in servers:
            threading.Thread(target=server.serve_forever, daemon=True).start()

    def deliver_held(self) -> None:
        while self.held:
            self.held.pop()()
