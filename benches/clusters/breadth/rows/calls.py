"""The calls of REST, the CLI and both packages, made one at a time, beside the same work in etcd."""

from dataclasses import replace

from .. import workloads
from ..feature import KEYS, VALUES, Feature, Inputs
from ..interfaces import CLI, ETCD, ETCDCTL, JS, JS_ETCD, LINEARIZABLE_REST, PYTHON, REST
from ..trial import Interface, Workload

LARGE_VALUES = Inputs((5000, 500_000), "{:,} bytes")
MANY_LARGE_VALUES = Inputs(LARGE_VALUES.sizes, f"{workloads.LARGE_VALUES_PER_READ} × {{:,}} bytes")
# etcd sorts the whole range to reverse it, so only the small input is close to its best case.
HISTORIES = Inputs((100, 10_000), f"{workloads.LATEST_COUNT} of {{:,}} keys")
COUNTER = Inputs((1,), "{} counter")

BASELINES = {REST: ETCD, LINEARIZABLE_REST: ETCD, CLI: ETCDCTL, PYTHON: ETCD, JS: JS_ETCD}


def beside_etcd(name: str, workload: Workload, inputs: Inputs, *interfaces: Interface) -> list[Feature]:
    features = []
    for ours in interfaces:
        etcd = BASELINES[ours]
        features.append(Feature(f"{ours.name}-{name}", inputs, ours.running(workload), etcd.name, etcd.running(workload)))
    return features


def beside_etcdctl_put(name: str, workload: Workload, inputs: Inputs) -> Feature:
    """For commands that etcdctl lacks. Its simplest write is their floor."""
    feature, = beside_etcd(name, workload, inputs, CLI)
    floor = ETCDCTL.running(workloads.put)
    return replace(feature, baseline_name="`etcdctl put`", baseline=lambda stores, size: floor(stores, max(size, VALUES.sizes[0])))


FEATURES = [
    *beside_etcd("put", workloads.put, VALUES, REST, LINEARIZABLE_REST, CLI, PYTHON, JS),
    *beside_etcd("get", workloads.get, VALUES, REST, LINEARIZABLE_REST, CLI, PYTHON, JS),
    *beside_etcd("exists", workloads.exists, VALUES, REST, PYTHON, JS),
    *beside_etcd("delete", workloads.delete, VALUES, REST, CLI, PYTHON, JS),
    *beside_etcd("put-ttl", workloads.put_with_ttl, VALUES, REST, PYTHON, JS),
    *beside_etcd("touch", workloads.touch, VALUES, REST, PYTHON, JS),
    *beside_etcd("create", workloads.create, VALUES, REST, CLI, PYTHON, JS),
    *beside_etcd("swap", workloads.swap, VALUES, REST, CLI, PYTHON, JS),
    *beside_etcd("add", workloads.add, COUNTER, REST, PYTHON, JS),
    *beside_etcd("merge", workloads.merge, VALUES, REST, PYTHON, JS),
    beside_etcdctl_put("touch", workloads.touch, VALUES),
    beside_etcdctl_put("add", workloads.add, COUNTER),
    beside_etcdctl_put("merge", workloads.merge, VALUES),
    *beside_etcd("watch", workloads.watch, VALUES, PYTHON, JS),
    *beside_etcd("put-many", workloads.put_many, KEYS, REST, PYTHON, JS),
    *beside_etcd("get-many", workloads.get_many, KEYS, REST, PYTHON, JS),
    *beside_etcd("list", workloads.list_entries, KEYS, REST, PYTHON, JS),
    *beside_etcd("keys", workloads.list_keys, KEYS, REST, CLI, PYTHON, JS),
    *beside_etcd("latest", workloads.latest, HISTORIES, REST, PYTHON, JS),
    *beside_etcd("mirror", workloads.mirror, KEYS, PYTHON, JS),
    *beside_etcd("delete-many", workloads.delete_many, KEYS, REST, PYTHON, JS),
    *beside_etcd("delete-prefix", workloads.delete_prefix, KEYS, CLI, PYTHON, JS),
    # These come last, because the large databases that they leave would affect the others.
    *beside_etcd("put-large", workloads.put, LARGE_VALUES, REST, CLI, PYTHON, JS),
    *beside_etcd("get-large", workloads.get, LARGE_VALUES, REST, CLI, PYTHON, JS),
    *beside_etcd("get-many-large", workloads.get_many_large, MANY_LARGE_VALUES, REST, PYTHON, JS),
]
