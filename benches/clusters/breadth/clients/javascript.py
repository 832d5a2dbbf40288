"""Drives the clients in `node/`, each in a Node.js process that times its own operations."""

import base64
import functools
import json
import os
import pathlib
import subprocess
from typing import Any

from cluster import Failed, npm_with

from ..stores import Store
from . import Client

PACKAGES = ("etcd3@1.1.2", "express-session@1.19.0", "keyv@5.6.0", "undici@6.29.2")
WORKER = pathlib.Path(__file__).with_name("node") / "worker.cjs"


@functools.cache
def node_modules() -> str:
    return os.path.join(npm_with("features", *PACKAGES), "node_modules")


def bytes_to_json(value: bytes) -> dict[str, str]:
    return {"base64": base64.b64encode(value).decode()}


def bytes_from_json(fields: dict[str, Any]) -> object:
    return base64.b64decode(fields["base64"]) if "base64" in fields else fields


class JavaScript(Client):
    module: str

    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.worker = subprocess.Popen(
            ["node", str(WORKER), self.module, *store.addresses],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={"PATH": os.environ["PATH"], "NODE_PATH": node_modules()},
        )

    def close(self) -> None:
        self.worker.kill()
        self.worker.wait()

    def timed(self, operation: str, *arguments: object) -> tuple[float, Any]:
        assert self.worker.stdin and self.worker.stdout
        print(json.dumps([operation, *arguments], default=bytes_to_json), file=self.worker.stdin, flush=True)

        line = self.worker.stdout.readline()
        if not line:
            raise Failed(f"{operation} failed in {self.module}.cjs")
        response = json.loads(line, object_hook=bytes_from_json)
        return response["seconds"], response.get("result")


class JsPackage(JavaScript):
    module = "package"


class JsEtcd(JavaScript):
    module = "etcd"


class Keyv(JavaScript):
    module = "keyv"


class Sessions(JavaScript):
    module = "sessions"
