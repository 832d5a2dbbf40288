"""Runs common reverse proxies in front of one port, with nothing but the settings that they require."""

import contextlib
import os
import pathlib
from collections.abc import Iterator

import nginx
from cluster import WORK, Client, free_ports, spawn, unpacked, wait_until

# The Debian package and the command of each proxy.
PROGRAMS = {
    "nginx": ("nginx", "nginx"),
    "caddy": ("caddy", "caddy"),
    "apache": ("apache2-bin", "apache2"),
    "haproxy": ("haproxy", "haproxy"),
}

APACHE = """
LoadModule mpm_event_module {modules}/mod_mpm_event.so
LoadModule authz_core_module {modules}/mod_authz_core.so
LoadModule proxy_module {modules}/mod_proxy.so
LoadModule proxy_http_module {modules}/mod_proxy_http.so
ServerName localhost
User nobody
Group nogroup
PidFile {folder}/apache.pid
ErrorLog {folder}/error.log
Listen 127.0.0.1:{port}
ProxyPass / http://127.0.0.1:{upstream}/
"""
CADDY = """
{{
  admin off
}}
:{port} {{
  bind 127.0.0.1
  reverse_proxy 127.0.0.1:{upstream}
}}
"""
HAPROXY = """
listen a3
  mode http
  timeout connect 5s
  timeout client 50s
  timeout server 50s
  bind 127.0.0.1:{port}
  server node 127.0.0.1:{upstream}
"""


def install(name: str) -> str:
    """Returns the path of a proxy. Call this before a case gives up network access."""
    return str(unpacked(*PROGRAMS[name]))


def apache_modules() -> str:
    places = (os.path.join(root, "usr/lib/apache2/modules") for root in ("/", os.path.join(WORK, "debian")))
    return next(filter(os.path.exists, places))


def arguments(name: str, folder: pathlib.Path, port: int, upstream: int) -> list[str]:
    """Writes a proxy's configuration, and returns the arguments that run it as a single process."""
    settings = folder / f"{name}.conf"
    if name == "nginx":
        server = f"server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://127.0.0.1:{upstream}; }} }}"
        settings.write_text(nginx.SETTINGS.format(folder=folder, servers=server))
        return ["-p", str(folder), "-c", str(settings)]
    if name == "apache":
        settings.write_text(APACHE.format(modules=apache_modules(), folder=folder, port=port, upstream=upstream))
        return ["-X", "-d", str(folder), "-f", str(settings)]
    if name == "haproxy":
        settings.write_text(HAPROXY.format(port=port, upstream=upstream))
        return ["-db", "-f", str(settings)]
    settings.write_text(CADDY.format(port=port, upstream=upstream))
    return ["run", "--adapter", "caddyfile", "--config", str(settings)]


@contextlib.contextmanager
def before(name: str, upstream: int, folder: pathlib.Path) -> Iterator[int]:
    """Runs a proxy in front of the port `upstream`, and yields its own port."""
    port: int = free_ports(1)[0]
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder)}
    process = spawn([install(name), *arguments(name, folder, port, upstream)], folder / f"{name}.log", environment)
    try:
        wait_until(f"{name} responds", lambda: Client(port).ask("GET", "/livez").ok, 30)
        yield port
    finally:
        process.kill()
        process.wait()
