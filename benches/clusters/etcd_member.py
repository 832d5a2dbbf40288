"""Starts the members of an etcd cluster."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator

from cluster import Client, free_ports, run, spawn, unpacked, wait_until


def executable() -> str:
    return str(unpacked("etcd-server", "etcd"))


def label() -> str:
    return f"etcd {run(executable(), '--version').split()[2]}"


def start(index: int, port: int, peer_urls: list[str], folder: str, *flags: str) -> subprocess.Popen[bytes]:
    """Starts the member at `peer_urls[index]`, which serves clients on a loopback port."""
    name = f"e{index}"
    client_url = f"http://127.0.0.1:{port}"
    members = ",".join(f"e{number}={url}" for number, url in enumerate(peer_urls))
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}

    command = [
        executable(), "--name", name, "--data-dir", f"{folder}/{name}", "--logger", "zap", "--log-level", "error",
        "--listen-client-urls", client_url, "--advertise-client-urls", client_url,
        "--listen-peer-urls", peer_urls[index], "--initial-advertise-peer-urls", peer_urls[index],
        "--initial-cluster", members, *flags,
    ]
    return spawn(command, f"{folder}/{name}.log", environment)


@contextlib.contextmanager
def three_members() -> Iterator[dict[int, subprocess.Popen[bytes]]]:
    """Runs a cluster, and yields its processes by client port.

    The settings are etcd's defaults, except for a larger database quota, because it keeps old values until compaction.
    """
    peer_urls = [f"http://127.0.0.1:{port}" for port in free_ports(3)]
    with tempfile.TemporaryDirectory(prefix="etcd-") as folder, contextlib.ExitStack() as cleanup:
        members = {}
        for index, port in enumerate(free_ports(3)):
            members[port] = start(index, port, peer_urls, folder, f"--quota-backend-bytes={8 << 30}")
            cleanup.callback(members[port].wait)
            cleanup.callback(members[port].kill)

        wait_until("etcd is healthy", lambda: all(map(is_healthy, members)), 30)
        yield members


def is_healthy(port: int) -> bool:
    return b'"true"' in Client(port).ask("GET", "/health").body


def is_leader(port: int) -> bool:
    return b"etcd_server_is_leader 1" in Client(port).ask("GET", "/metrics").body
