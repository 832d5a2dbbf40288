"""Starts the members of an etcd cluster."""

import os
import subprocess

from cluster import Client, run, spawn, unpacked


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


def is_healthy(port: int) -> bool:
    return b'"true"' in Client(port).ask("GET", "/health").body


def is_leader(port: int) -> bool:
    return b"etcd_server_is_leader 1" in Client(port).ask("GET", "/metrics").body
