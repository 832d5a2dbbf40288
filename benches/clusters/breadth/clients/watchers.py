"""Opens watches on bare sockets, with one connection for each watcher.

With a hundred watchers, a client library would take longer than the store. Both protocols contain the key verbatim, so the
same loop can wait for the events of either store without parsing them.
"""

import selectors
import socket
import struct
import time

from cluster import Failed
from h2.connection import H2Connection  # type: ignore[import-not-found]
from h2.events import DataReceived  # type: ignore[import-not-found]

from ..stores import Store
from . import TIMEOUT_SECONDS
from .etcd_grpc import watch_request

READ_BYTES = 1 << 16


def connect(store: Store) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", store.ports[0]), TIMEOUT_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def receive(connection: socket.socket) -> bytes:
    if received := connection.recv(READ_BYTES):
        return received
    raise Failed("the store closed a watcher's connection")


def send_get(store: Store, path: str) -> socket.socket:
    connection = connect(store)
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n".encode())
    return connection


def a3_watcher(store: Store, prefix: str) -> socket.socket:
    connection = send_get(store, f"/watch?prefix={prefix}")
    if not (response := receive(connection)).startswith(b"HTTP/1.1 200"):
        raise Failed(f"GET /watch: {response!r}")
    return connection


def etcd_watcher(store: Store, prefix: str) -> socket.socket:
    """The watch can receive 64 kB, because nothing extends HTTP/2's flow control window."""
    request = watch_request(prefix).SerializeToString()
    headers = {":method": "POST", ":scheme": "http", ":authority": "etcd", ":path": "/etcdserverpb.Watch/Watch"}
    http = H2Connection()
    http.initiate_connection()
    http.send_headers(1, [*headers.items(), ("content-type", "application/grpc"), ("te", "trailers")])
    # gRPC puts a compression flag and the length before each message.
    http.send_data(1, struct.pack(">?I", False, len(request)) + request)

    connection = connect(store)
    is_active = False
    while not is_active:
        connection.sendall(http.data_to_send())
        is_active = any(isinstance(event, DataReceived) for event in http.receive_data(receive(connection)))
    connection.sendall(http.data_to_send())
    return connection


class Watchers:
    def __init__(self, connections: list[socket.socket]) -> None:
        self.connections = connections
        self.selector = selectors.DefaultSelector()
        for index, connection in enumerate(connections):
            self.selector.register(connection, selectors.EVENT_READ, index)

    def wait_for(self, text: bytes) -> None:
        """Returns when every watcher has received the text."""
        waiting = dict.fromkeys(range(len(self.connections)), b"")
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while waiting:
            if time.monotonic() > deadline:
                raise Failed(f"{len(waiting)} watchers did not receive {text!r}")
            for ready, _ in self.selector.select(1):
                received = waiting.get(ready.data, b"") + receive(self.connections[ready.data])
                if text in received:
                    waiting.pop(ready.data, None)
                elif ready.data in waiting:
                    waiting[ready.data] = received

    def close(self) -> None:
        self.selector.close()
        for connection in self.connections:
            connection.close()
