"""Simulates a slow network with a relay in front of each node's mesh port, which adds latency and limits bandwidth."""

import asyncio
import contextlib
import socket
import threading
import time

from cluster import Cluster, Node

# The relay listens on the same port as its node, but on a different loopback address.
ADDRESS = "127.0.0.2"
PIECE_BYTES = 16384


class Relay:
    """A relay whose latency and bandwidth can be changed at any time. It runs until the process exits."""

    def __init__(self, node: Node) -> None:
        self.round_trip = 0.0
        self.bytes_per_second: float | None = None
        self.passed_bytes = 0
        self.port = node.grpc
        # When the link is free again, in each direction.
        self.free_at = [0.0, 0.0]
        node.settings.update(ADVERTISE_ADDR=ADDRESS, BIND_ADDR="127.0.0.1")
        listener = socket.create_server((ADDRESS, self.port))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES * 4)
        threading.Thread(target=asyncio.run, args=(self.serve(listener),), daemon=True).start()

    async def serve(self, listener: socket.socket) -> None:
        server = await asyncio.start_server(self.connect, sock=listener, limit=PIECE_BYTES)
        await server.serve_forever()

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            await asyncio.sleep(self.round_trip)  # Simulates the TCP handshake.
            from_node, to_node = await asyncio.open_connection("127.0.0.1", self.port, limit=PIECE_BYTES)
            with contextlib.closing(to_node):
                to_node.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES * 4)
                await asyncio.gather(self.carry(reader, to_node, 0), self.carry(from_node, writer, 1))

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: int) -> None:
        pieces: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(256)

        async def deliver() -> None:
            while (piece := await pieces.get())[1]:
                await asyncio.sleep(piece[0] - time.monotonic())
                with contextlib.suppress(OSError):
                    if not writer.is_closing():
                        writer.write(piece[1])
                        await writer.drain()
            writer.close()

        delivery = asyncio.create_task(deliver())
        with contextlib.suppress(OSError):
            while piece := await reader.read(PIECE_BYTES):
                self.passed_bytes += len(piece)
                if self.bytes_per_second:
                    self.free_at[direction] = max(self.free_at[direction], time.monotonic()) + len(piece) / self.bytes_per_second
                    await asyncio.sleep(self.free_at[direction] - time.monotonic())
                await pieces.put((time.monotonic() + self.round_trip / 2, piece))
        await pieces.put((0, b""))
        await delivery


def relays(cluster: Cluster) -> list[Relay]:
    """Puts each node behind a relay. This takes effect the next time the node starts."""
    for node in cluster.nodes:
        node.settings["SEEDS"] = ",".join(f"{ADDRESS}:{seed.grpc}" for seed in cluster.nodes)
    return [Relay(node) for node in cluster.nodes]
