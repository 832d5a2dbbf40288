"""Sends requests at the default level to the nodes of `a3 dev`, and notes each answer that misses an acknowledged write."""

import collections
import itertools
import json
import pathlib
import random
import tempfile
import urllib.parse
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from cluster import check, path_of
from dev_cluster import DevCluster

THREADS = 16
# Hints can then move between the pages of a listing.
PAGE_KEYS = 40
KEYS_PER_PREFIX_DELETION = 8

# None stands for a key that is absent or deleted.
Value = str | None


@dataclass
class KeyState:
    acknowledged: Value = None
    # A write with an unknown outcome may appear at any time, and may have a higher version than later ones.
    unknown: set[Value] = field(default_factory=set)


def in_parallel(actions: Iterable[Callable[[], object]]) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(lambda action: action(), actions))


def values_of_export(lines: Iterable[str]) -> dict[str, Value]:
    records = map(json.loads, lines)
    return {record["key"]: record["value"] for record in records if "key" in record}


class History:
    """A key is never read or written while another write of it is under way, so each read has a definite right answer."""

    def __init__(self, cluster: DevCluster) -> None:
        self.cluster = cluster
        self.keys: dict[str, KeyState] = {}
        self.numbers = itertools.count()
        # The kinds of the requests that succeeded.
        self.successes: list[str] = []
        self.failures: list[str] = []
        self.wrong_answers: list[str] = []

    def new_keys(self, count: int, prefix: str = "key-") -> list[str]:
        keys = [f"{prefix}{next(self.numbers):04}" for _ in range(count)]
        self.keys.update({key: KeyState() for key in keys})
        return keys

    def write(self, node: str, key: str, value: Value) -> None:
        answer = self.cluster.ask(node, "PUT" if value else "DELETE", path_of(key), value)

        if answer.ok:
            self.keys[key].acknowledged = value
            self.successes.append("write" if answer.json()["strict"] else "write through a fallback")
            return

        self.failures.append(f"write of {key} at {node}: {answer}")
        if answer.outcome == "unknown":
            self.keys[key].unknown.add(value)

    def put_all(self, nodes: list[str], keys: list[str]) -> None:
        """Gives each key a new value, at a random node."""
        value = f"value-{next(self.numbers)}"
        in_parallel([partial(self.write, random.choice(nodes), key, value) for key in keys])

    def delete_all(self, nodes: list[str], keys: list[str]) -> None:
        in_parallel([partial(self.write, random.choice(nodes), key, None) for key in keys])

    def delete_prefix(self, node: str, writers: list[str]) -> None:
        """Creates some keys and deletes their prefix. Later reads show whether any was left."""
        prefix = f"prefix-{next(self.numbers)}/"
        keys = self.new_keys(KEYS_PER_PREFIX_DELETION, prefix)
        self.put_all(writers, keys)

        result = self.cluster.a3(node, "delete", "--prefix", prefix, "--yes")

        if result.returncode == 0:
            self.successes.append("prefix deletion")
            for key in keys:
                self.keys[key].acknowledged = None
            return

        self.failures.append(f"prefix deletion at {node}: {result.stderr}")
        for key in keys:
            self.keys[key].unknown.add(None)

    def get(self, node: str, key: str) -> None:
        answer = self.cluster.ask(node, "GET", path_of(key))
        if answer.status not in (200, 404):
            self.failures.append(f"GET of {key} at {node}: {answer}")
            return

        self.compare("GET", node, {key: answer.body.decode() if answer.ok else None})

    def get_in_batch(self, node: str, keys: list[str]) -> None:
        answer = self.cluster.ask(node, "POST", "/batch", json.dumps({"ops": [{"op": "get", "key": key} for key in keys]}))
        if not answer.ok:
            self.failures.append(f"batch at {node}: {answer}")
            return

        for key, result in zip(keys, answer.json()["results"], strict=True):
            if result["status"] in (200, 404):
                self.compare("batch read", node, {key: result.get("record", {}).get("value")})
            else:
                self.failures.append(f"batch read of {key} at {node}: {result}")

    def list_keys(self, node: str) -> None:
        found = dict.fromkeys(self.keys)
        query = {"values": "true", "limit": str(PAGE_KEYS)}
        while True:
            answer = self.cluster.ask(node, "GET", f"/kv?{urllib.parse.urlencode(query)}")
            if not answer.ok:
                self.failures.append(f"listing at {node}: {answer}")
                return

            page = answer.json()
            found |= {item["key"]: item["value"] for item in page["items"]}
            if not page["next"]:
                break
            query["cursor"] = page["next"]

        self.compare("listing", node, found)

    def export(self, node: str) -> None:
        result = self.cluster.a3(node, "export")
        if result.returncode != 0:
            self.failures.append(f"export at {node}: {result.stderr}")
            return

        self.compare("export", node, dict.fromkeys(self.keys) | values_of_export(result.stdout.splitlines()))

    def back_up(self, node: str) -> None:
        with tempfile.TemporaryDirectory() as folder:
            result = self.cluster.a3(node, "backup", "--cluster", folder)
            lines = [line for part in pathlib.Path(folder).glob("*/keys-*.ndjson") for line in part.read_text().splitlines()]
        if result.returncode != 0:
            self.failures.append(f"backup at {node}: {result.stderr}")
            return

        self.compare("backup", node, dict.fromkeys(self.keys) | values_of_export(lines))

    def read_in_every_way(self, nodes: list[str], keys: list[str]) -> None:
        """Listings come first, because a GET repairs the copies that it reads."""
        in_parallel([partial(scan, node) for scan in (self.list_keys, self.export, self.back_up) for node in nodes])

        batches = [partial(self.get_in_batch, node, keys[::2]) for node in nodes]
        in_parallel(batches + [partial(self.get, node, key) for key in keys[1::2] for node in nodes])

    def compare(self, kind: str, node: str, found: dict[str, Value]) -> None:
        self.successes.append(kind)
        for key, value in found.items():
            state = self.keys[key]
            if value != state.acknowledged and value not in state.unknown:
                self.wrong_answers.append(f"{kind} at {node}: {key} is {value}, but {state.acknowledged} was acknowledged")

    def check_answers(self, situation: str) -> None:
        wrong_by_kind = collections.Counter(answer.partition(" at ")[0] for answer in self.wrong_answers)
        summary = f"{len(self.successes)} requests have succeeded and {len(self.failures)} failed so far"
        if self.wrong_answers:
            summary = f"wrong answers {dict(wrong_by_kind)}, such as {self.wrong_answers[:3]}"
        check(not self.wrong_answers, f"{situation}: {summary}")

    def check_no_failures(self, situation: str) -> None:
        self.check_answers(situation)
        check(not self.failures, f"{situation}: {len(self.failures)} requests failed {self.failures[:3] or ''}")
