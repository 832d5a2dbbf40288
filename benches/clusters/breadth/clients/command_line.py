"""Runs `a3` and `etcdctl`, with a new process for each operation."""

import functools
import json
import subprocess
from typing import Any

from cluster import Failed, program, unpacked

from . import TTL_SECONDS, Client

COMMAND_SECONDS_MAX = 600


@functools.cache
def etcdctl_executable() -> str:
    return str(unpacked("etcd-client", "etcdctl"))


def output_of(command: list[str], stdin: bytes) -> bytes:
    # The environment is empty, because variables such as A3_TOKEN and ETCDCTL_ENDPOINTS are meant for other clusters.
    done = subprocess.run(command, input=stdin, capture_output=True, env={}, timeout=COMMAND_SECONDS_MAX, check=False)
    if done.returncode:
        raise Failed(f"{' '.join(command)} exited with {done.returncode}: {done.stderr.decode(errors='replace')[-2000:]}")
    return done.stdout


class A3Command(Client):
    def run(self, *arguments: str, stdin: bytes = b"") -> bytes:
        return output_of([program(), *arguments, "--host", self.store.addresses[0]], stdin)

    def summary(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "-o", "json"))

    def put(self, key: str, value: bytes) -> None:
        self.run("put", key, stdin=value)

    def touch(self, key: str) -> None:
        self.run("touch", key, f"{TTL_SECONDS}s")

    def get(self, key: str) -> bytes:
        return self.run("get", key)

    def delete(self, key: str) -> None:
        self.run("delete", key)

    def create(self, key: str, value: bytes) -> None:
        self.run("put", key, "--if-absent", stdin=value)

    def swap(self, key: str, version: str, value: bytes) -> None:
        self.run("put", key, "--if-match", version, stdin=value)

    def add(self, key: str) -> int:
        return int(self.run("add", key))

    def merge(self, key: str, patch: dict[str, int]) -> None:
        self.run("merge", key, json.dumps(patch))

    def delete_prefix(self, prefix: str) -> None:
        self.run("delete", "--prefix", prefix, "--yes")

    def keys(self, prefix: str) -> list[str]:
        return self.run("ls", prefix, "--all").decode().split()


class Etcdctl(Client):
    def run(self, *arguments: str, stdin: bytes = b"") -> bytes:
        return output_of([etcdctl_executable(), "--endpoints", self.store.addresses[0], "--command-timeout=10m", *arguments], stdin)

    def put(self, key: str, value: bytes) -> None:
        self.run("put", key, stdin=value)

    def get(self, key: str) -> bytes:
        return self.run("get", key, "--print-value-only").removesuffix(b"\n")

    def delete(self, key: str) -> None:
        self.run("del", key)

    def create(self, key: str, value: bytes) -> None:
        self.swap(key, 0, value)

    def swap(self, key: str, version: int, value: bytes) -> None:
        self.run("txn", stdin=f'mod("{key}") = "{version}"\n\nput {key} {value.decode()}\n\n\n'.encode())

    def delete_prefix(self, prefix: str) -> None:
        self.run("del", prefix, "--prefix")

    def keys(self, prefix: str) -> list[str]:
        return self.run("get", prefix, "--prefix", "--keys-only").decode().split()
