"""What a user does with a client. Each workload prepares new keys, times its operations, and verifies their results.

Workloads for single keys take the size of the value in bytes, and the others the number of keys.
"""

import json
from collections.abc import Iterable

from . import data
from .feature import verify
from .trial import Trial

# How often a bulk read is repeated on the same keys.
READS = 3
LARGE_VALUES_PER_READ = 20
LATEST_COUNT = 50


def each(keys: Iterable[str]) -> list[tuple[str]]:
    return [(key,) for key in keys]


# --- single keys ------------------------------------------------------------------------------------------------------


def put(trial: Trial, size: int, operation: str = "put") -> float:
    entries = trial.new_entries(size)
    seconds, _ = trial.time(operation, entries.items())
    trial.verify_stored(entries)
    return seconds


def create(trial: Trial, size: int) -> float:
    return put(trial, size, "create")


def put_with_ttl(trial: Trial, size: int) -> float:
    seconds = put(trial, size, "put_with_ttl")
    trial.verify_expiry(trial.new_entries(size))
    return seconds


def get(trial: Trial, size: int, operation: str = "get") -> float:
    entries = trial.stored(trial.new_entries(size))
    seconds, values = trial.time(operation, each(entries))
    verify("values", values, list(entries.values()))
    return seconds


def exists(trial: Trial, size: int) -> float:
    entries = trial.stored(trial.new_entries(size))
    seconds, results = trial.time("exists", each(entries))
    verify("all keys exist", all(results), True)
    return seconds


def delete(trial: Trial, size: int) -> float:
    entries = trial.stored(trial.new_entries(size))
    seconds, _ = trial.time("delete", each(entries))
    trial.verify_deleted(entries)
    return seconds


def touch(trial: Trial, size: int) -> float:
    entries = trial.stored(trial.new_entries(size))
    seconds, _ = trial.time("touch", each(entries))
    trial.verify_expiry(entries)
    return seconds


def swap(trial: Trial, size: int) -> float:
    versions = {key: trial.helper.call("version", key) for key in trial.stored(trial.new_entries(size))}
    entries = trial.new_entries(size)
    seconds, _ = trial.time("swap", [(key, versions[key], value) for key, value in entries.items()])
    trial.verify_stored(entries)
    return seconds


def add(trial: Trial, _: int) -> float:
    seconds, totals = trial.time("add", each([f"{trial.prefix}counter"] * trial.calls))
    verify("totals", totals, list(range(1, trial.calls + 1)))
    return seconds


def merge(trial: Trial, size: int) -> float:
    key = f"{trial.prefix}document"
    document = {"text": data.text(size).decode()}
    trial.stored({key: json.dumps(document).encode()})

    seconds, _ = trial.time("merge", [(key, {"count": count}) for count in range(1, trial.calls + 1)])

    verify("the merged document", json.loads(trial.helper.call("get", key)), {**document, "count": trial.calls})
    return seconds


def watch(trial: Trial, size: int) -> float:
    entries = trial.new_entries(size)
    trial.client.call("watch", trial.prefix)
    seconds, values = trial.time("put_and_await_change", entries.items())
    trial.client.call("unwatch")
    verify("reported values", values, list(entries.values()))
    return seconds


# --- many keys --------------------------------------------------------------------------------------------------------


def put_many(trial: Trial, count: int) -> float:
    entries = data.entries(trial.prefix, count)
    seconds, _ = trial.client.timed("put_many", entries)
    trial.verify_stored(entries)
    return seconds


def read_repeatedly(trial: Trial, operation: str, argument: object, expected: object) -> float:
    seconds, results = trial.time(operation, [(argument,)] * READS)
    verify(operation, results, [expected] * READS)
    return seconds


def get_many(trial: Trial, count: int) -> float:
    entries = trial.stored(data.entries(trial.prefix, count))
    return read_repeatedly(trial, "get_many", list(entries), entries)


def get_many_large(trial: Trial, value_bytes: int) -> float:
    entries = trial.stored(data.binary_entries(trial.prefix, LARGE_VALUES_PER_READ, value_bytes))
    return read_repeatedly(trial, "get_many", list(entries), entries)


def has_many(trial: Trial, count: int) -> float:
    entries = trial.stored(data.entries(trial.prefix, count))
    return read_repeatedly(trial, "has_many", list(entries), [True] * count)


def list_entries(trial: Trial, count: int) -> float:
    return read_repeatedly(trial, "entries", trial.prefix, trial.stored(data.entries(trial.prefix, count)))


def list_keys(trial: Trial, count: int) -> float:
    return read_repeatedly(trial, "keys", trial.prefix, list(trial.stored(data.entries(trial.prefix, count))))


def latest(trial: Trial, count: int) -> float:
    entries = trial.stored(data.entries(trial.prefix, count))
    seconds, results = trial.time("latest", [(trial.prefix, LATEST_COUNT)] * READS)
    verify("the latest values", results, [list(reversed(entries.values()))[:LATEST_COUNT]] * READS)
    return seconds


def mirror(trial: Trial, count: int) -> float:
    return read_repeatedly(trial, "mirror", trial.prefix, trial.stored(data.entries(trial.prefix, count)))


def delete_many(trial: Trial, count: int) -> float:
    entries = trial.stored(data.entries(trial.prefix, count))
    seconds, _ = trial.client.timed("delete_many", list(entries))
    trial.verify_deleted(entries)
    return seconds


def delete_prefix(trial: Trial, count: int) -> float:
    entries = trial.stored(data.entries(trial.prefix, count))
    seconds, _ = trial.client.timed("delete_prefix", trial.prefix)
    trial.verify_deleted(entries)
    return seconds


def clear(trial: Trial, count: int) -> float:
    # An adapter would otherwise also clear what earlier measurements have left.
    trial.client.call("use_prefix", trial.prefix)
    entries = trial.stored(data.entries(trial.prefix, count))
    seconds, _ = trial.client.timed("clear")
    trial.verify_deleted(entries)
    return seconds
