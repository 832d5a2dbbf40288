"""Runs nginx as a reverse proxy in front of the nodes."""

import os
import pathlib
import re

from cluster import ROOT, Client, Cluster, Node, free_ports, spawn, unpacked, wait_until

SETTINGS = """
daemon off; master_process off; pid {folder}/nginx.pid; error_log {folder}/error.log; events {{ }}
http {{
  access_log off; gzip on; gzip_proxied any; gzip_types text/plain; gzip_min_length 1;
  client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; fastcgi_temp_path {folder}/fastcgi;
  uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
  {servers}
}}
"""


def install() -> str:
    """Returns the path of nginx. Call this before a case gives up network access."""
    return str(unpacked("nginx", "nginx"))


def start(cluster: Cluster, servers: str, port: int) -> None:
    """Starts nginx with these server blocks and text compression, and waits until it listens on `port`."""
    settings = os.path.join(cluster.folder, "nginx.conf")
    with open(settings, "w") as file:
        file.write(SETTINGS.format(folder=cluster.folder, servers=servers))
    spawn([install(), "-p", cluster.folder, "-c", settings], os.path.join(cluster.folder, "nginx.log"))
    wait_until("nginx responds", lambda: Client(port).ask("GET", "/livez").status, 10)


def before(cluster: Cluster, node: Node) -> int:
    """Starts nginx in front of a node, with default timeouts and buffers. Returns its port."""
    port: int = free_ports(1)[0]
    start(cluster, f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {node.url}; }} }}", port)
    return port


def of_the_docs(places: dict[str, str]) -> str:
    """Returns the configuration from docs/proxies.md, with its addresses and paths replaced."""
    servers = pathlib.Path(ROOT, "docs", "proxies.md").read_text().split("```nginx")[1].split("```")[0]
    return re.sub("|".join(map(re.escape, places)), lambda found: places[found[0]], servers)
