"""Reaches a3.store over REST, on one connection to its first node."""

import base64
import json
from typing import Any

import cluster
from cluster import Answer, Failed

from ..stores import Store
from . import TIMEOUT_SECONDS, TTL_SECONDS, Client, chunks

BATCH_OPERATIONS_MAX = 1000


def encoded(value: bytes) -> dict[str, str]:
    return {"value": value.decode()} if value.isascii() else {"value_base64": base64.b64encode(value).decode()}


def decoded(record: dict[str, str]) -> bytes:
    return record["value"].encode() if "value" in record else base64.b64decode(record["value_base64"])


class Rest(Client):
    def __init__(self, store: Store) -> None:
        super().__init__(store)
        self.connection = cluster.Client(store.ports[0], TIMEOUT_SECONDS)

    def close(self) -> None:
        self.connection.close()

    def send(self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None) -> Answer:
        answer = self.connection.ask(method, path, body, headers)
        if not answer.ok:
            raise Failed(f"{method} {path}: {answer}")
        return answer

    def batch(self, operations: list[dict[str, str]]) -> list[dict[str, Any]]:
        results = []
        for chunk in chunks(operations, BATCH_OPERATIONS_MAX):
            results += self.send("POST", "/batch", json.dumps({"ops": chunk}).encode()).json()["results"]

        failures = [result for result in results if result["status"] not in (200, 201, 404)]
        if failures:
            raise Failed(f"POST /batch: {failures[0]}")
        return results

    def listing(self, query: str) -> list[dict[str, str]]:
        items, cursor = [], ""
        while True:
            page = self.send("GET", f"/kv?{query}&limit=1000{cursor}").json()
            items += page["items"]
            if page["next"] is None:
                return items
            cursor = f"&cursor={page['next']}"

    def version(self, key: str) -> str:
        return str(self.send("HEAD", f"/kv/{key}").version)

    def expires(self, key: str) -> bool:
        return "A3-Expires-At" in self.send("HEAD", f"/kv/{key}").headers

    def put(self, key: str, value: bytes) -> None:
        self.send("PUT", f"/kv/{key}", value)

    def put_with_ttl(self, key: str, value: bytes) -> None:
        self.send("PUT", f"/kv/{key}?ttl={TTL_SECONDS}s", value)

    def touch(self, key: str) -> None:
        self.send("PATCH", f"/kv/{key}?ttl={TTL_SECONDS}s")

    def get(self, key: str) -> bytes:
        return bytes(self.send("GET", f"/kv/{key}").body)

    def exists(self, key: str) -> bool:
        return bool(self.send("HEAD", f"/kv/{key}").ok)

    def delete(self, key: str) -> None:
        self.send("DELETE", f"/kv/{key}")

    def create(self, key: str, value: bytes) -> None:
        self.send("PUT", f"/kv/{key}", value, {"If-None-Match": "*"})

    def swap(self, key: str, version: str, value: bytes) -> None:
        self.send("PUT", f"/kv/{key}", value, {"If-Match": version})

    def add(self, key: str) -> int:
        return int(self.send("PATCH", f"/kv/{key}?add=1").json()["value"])

    def merge(self, key: str, patch: dict[str, int]) -> None:
        self.send("PATCH", f"/kv/{key}", json.dumps(patch).encode(), {"Content-Type": "application/merge-patch+json"})

    def put_many(self, entries: dict[str, bytes]) -> None:
        self.batch([{"op": "put", "key": key, **encoded(value)} for key, value in entries.items()])

    def get_many(self, keys: list[str]) -> dict[str, bytes]:
        results = self.batch([{"op": "get", "key": key} for key in keys])
        return {key: decoded(result["record"]) for key, result in zip(keys, results, strict=True) if result["status"] == 200}

    def delete_many(self, keys: list[str]) -> None:
        self.batch([{"op": "delete", "key": key} for key in keys])

    def entries(self, prefix: str) -> dict[str, bytes]:
        return {item["key"]: decoded(item) for item in self.listing(f"prefix={prefix}&values=true")}

    def latest(self, prefix: str, count: int) -> list[bytes]:
        page = self.send("GET", f"/kv?prefix={prefix}&values=true&reverse=true&limit={count}").json()
        return [decoded(item) for item in page["items"]]

    def keys(self, prefix: str) -> list[str]:
        return [item["key"] for item in self.listing(f"prefix={prefix}")]


class LinearizableRest(Rest):
    def put(self, key: str, value: bytes) -> None:
        self.send("PUT", f"/kv/{key}?consistency=linearizable", value)

    def get(self, key: str) -> bytes:
        return bytes(self.send("GET", f"/kv/{key}?consistency=linearizable").body)
