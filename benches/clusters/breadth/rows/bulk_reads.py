"""Commands that read a whole cluster, beside their counterparts in etcdctl."""

import contextlib
import json
import sqlite3
from collections.abc import Iterator

from cluster import Client, wait_until

from .. import data
from ..clients.command_line import A3Command, Etcdctl
from ..clients.etcd_grpc import EtcdGrpc
from ..clients.rest import Rest
from ..cost import cost_of
from ..feature import Feature, Inputs, Sample, verify
from ..stores import Store, Stores, new_a3, new_directory, new_etcd

PREFIX = "bulk/"
INPUTS = Inputs((1000, 100_000), "{:,} keys")


def has_scrubbed(port: int) -> bool:
    return b"\na3_scrub_last_success_timestamp_seconds 0" not in Client(port).ask("GET", "/metrics").body


@contextlib.contextmanager
def full_a3(keys: int, copies: int) -> Iterator[Store]:
    with new_a3(copies) as store:
        with Rest(store) as rest:
            rest.put_many(data.entries(PREFIX, keys))
        # The scrub that follows a node's start must not count as the cost of a command.
        wait_until("the nodes have checked their rows", lambda: all(map(has_scrubbed, store.ports)), 600)
        yield store


@contextlib.contextmanager
def full_etcd(keys: int) -> Iterator[Store]:
    with new_etcd() as store:
        with EtcdGrpc(store) as etcd:
            etcd.put_many(data.entries(PREFIX, keys))
        yield store


def backup(stores: Stores, keys: int) -> Sample:
    store = stores.shared(full_a3, keys, stores.copies)
    with new_directory() as directory, cost_of(store) as sample:
        summary = A3Command(store).summary("backup", "--cluster", str(directory))

    verify("the backup is complete", summary["complete"], True)
    verify("keys in the backup", summary["keys"], keys)
    return sample


def node_backup(stores: Stores, keys: int) -> Sample:
    store = stores.shared(full_a3, keys, stores.copies)
    with new_directory() as directory:
        with cost_of(store) as sample:
            A3Command(store).run("backup", "--node", str(directory / "node.db"))

        with contextlib.closing(sqlite3.connect(directory / "node.db")) as database:
            count = database.execute("SELECT count(*) FROM records").fetchone()[0]

    if stores.copies == len(store.ports):
        verify("keys in the backup", count, keys)
    else:
        verify("the backup has the node's share of the keys", keys // 2 < count < keys, True)
    return sample


def etcd_snapshot(stores: Stores, keys: int) -> Sample:
    store = stores.shared(full_etcd, keys)
    with new_directory() as directory:
        with cost_of(store) as sample:
            Etcdctl(store).run("snapshot", "save", str(directory / "etcd.db"))

        # The total includes a few keys of etcd's own.
        status = json.loads(Etcdctl(store).run("snapshot", "status", str(directory / "etcd.db"), "--write-out=json"))
        verify("the snapshot has all keys", status["totalKey"] >= keys, True)
    return sample


def export(stores: Stores, keys: int) -> Sample:
    store = stores.shared(full_a3, keys, stores.copies)
    with cost_of(store) as sample:
        output = A3Command(store).run("export")

    verify("exported values", output.count(b'"value":'), keys)
    return sample


def etcd_export(stores: Stores, keys: int) -> Sample:
    store = stores.shared(full_etcd, keys)
    with cost_of(store) as sample:
        output = Etcdctl(store).run("get", PREFIX, "--prefix", "--write-out=json")

    verify("exported values", output.count(b'"value":'), keys)
    return sample


def list_all(stores: Stores, keys: int) -> Sample:
    return listing_cost(A3Command(stores.shared(full_a3, keys, stores.copies)), keys)


def etcd_list_all(stores: Stores, keys: int) -> Sample:
    return listing_cost(Etcdctl(stores.shared(full_etcd, keys)), keys)


def listing_cost(client: A3Command | Etcdctl, keys: int) -> Sample:
    with cost_of(client.store) as sample:
        listed = client.keys(PREFIX)

    verify("listed keys", len(listed), keys)
    return sample


def disk_usage(stores: Stores, keys: int) -> Sample:
    store = stores.shared(full_a3, keys, stores.copies)
    with cost_of(store) as sample:
        summary = A3Command(store).summary("du")

    verify("counted keys", summary["keys"], keys)
    return sample


FEATURES = [
    Feature("backup", INPUTS, backup, "`etcdctl snapshot save`", etcd_snapshot, has_warmup=False),
    Feature("node-backup", INPUTS, node_backup, "`etcdctl snapshot save`", etcd_snapshot, has_warmup=False),
    Feature("export", INPUTS, export, "`etcdctl get --prefix`", etcd_export, has_warmup=False),
    Feature("list-all", INPUTS, list_all, "`etcdctl get --keys-only`", etcd_list_all, has_warmup=False),
    Feature("du", INPUTS, disk_usage, "`etcdctl get --keys-only`", etcd_list_all, has_warmup=False),
]
