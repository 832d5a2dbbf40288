"""Imports, restores and prefix deletions. Each measurement has a new cluster.

The baseline of all three is loading the same keys into etcd, which has no import and restores only offline. Deleting a range
is much cheaper than that in etcd, so `delete-range`, `cli-delete-prefix` and the packages' rows also compare with it.
"""

import contextlib
import json
import pathlib
from collections.abc import Iterator

from .. import data
from ..clients.command_line import A3Command, Etcdctl
from ..clients.etcd_grpc import EtcdGrpc
from ..clients.rest import Rest
from ..cost import cost_of
from ..feature import Feature, Inputs, Sample, verify
from ..stores import Store, Stores, new_a3, new_directory, new_etcd

PREFIX = "bulk/"
INPUTS = Inputs((300, 30_000), "{:,} keys")


def count_keys(store: Store) -> int:
    with Rest(store) as rest:
        return len(rest.keys(PREFIX))


@contextlib.contextmanager
def import_file(keys: int) -> Iterator[pathlib.Path]:
    lines = (json.dumps({"key": key, "value": value.decode()}) + "\n" for key, value in data.entries(PREFIX, keys).items())
    with new_directory() as directory:
        file = directory / "keys.ndjson"
        file.write_text("".join(lines))
        yield file


@contextlib.contextmanager
def backup_directory(file: pathlib.Path, copies: int) -> Iterator[pathlib.Path]:
    with new_directory() as directory:
        with new_a3(copies) as store:
            A3Command(store).run("import", str(file))
            A3Command(store).run("backup", "--cluster", str(directory))
        yield directory


def load_with(stores: Stores, command: str, source: pathlib.Path, keys: int) -> Sample:
    with new_a3(stores.copies) as store:
        with cost_of(store) as sample:
            summary = A3Command(store).summary(command, str(source))

        verify("keys in the summary", summary["stored"], keys)
        verify("keys in the cluster", count_keys(store), keys)
    return sample


def import_keys(stores: Stores, keys: int) -> Sample:
    return load_with(stores, "import", stores.shared(import_file, keys), keys)


def restore(stores: Stores, keys: int) -> Sample:
    return load_with(stores, "restore", stores.shared(backup_directory, stores.shared(import_file, keys), stores.copies), keys)


def delete_prefix(stores: Stores, keys: int) -> Sample:
    with new_a3(stores.copies) as store:
        A3Command(store).run("import", str(stores.shared(import_file, keys)))

        with cost_of(store) as sample:
            summary = A3Command(store).summary("delete", "--prefix", PREFIX, "--yes")

        verify("deleted keys", summary["deleted"], keys)
        verify("remaining keys", count_keys(store), 0)
    return sample


def load_etcd(_: Stores, keys: int) -> Sample:
    entries = data.entries(PREFIX, keys)
    with new_etcd() as store, EtcdGrpc(store) as etcd:
        with cost_of(store) as sample:
            etcd.put_many(entries)

        verify("keys in etcd", len(etcd.keys(PREFIX)), keys)
    return sample


def delete_in_etcd(_: Stores, keys: int) -> Sample:
    with new_etcd() as store, EtcdGrpc(store) as etcd:
        etcd.put_many(data.entries(PREFIX, keys))

        with cost_of(store) as sample:
            Etcdctl(store).delete_prefix(PREFIX)

        verify("remaining keys", etcd.keys(PREFIX), [])
    return sample


FEATURES = [
    *(
        Feature(name, INPUTS, measure, "loading etcd in transactions of 128", load_etcd, has_warmup=False)
        for name, measure in {"import": import_keys, "restore": restore, "delete-prefix": delete_prefix}.items()
    ),
    Feature("delete-range", INPUTS, delete_prefix, "`etcdctl del --prefix`", delete_in_etcd, has_warmup=False),
]
