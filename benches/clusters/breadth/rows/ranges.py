"""The cost of one request for a range of keys in a store of 100,000, through REST and etcd's gRPC.

Each listed prefix has exactly the keys that are asked for. That is etcd's best case, because it counts a whole range whatever the limit.
"""

import math
import random
from collections.abc import Callable
from functools import partial

from .. import data
from ..clients.etcd_grpc import EtcdGrpc
from ..clients.rest import Rest
from ..cost import cost_of
from ..feature import KEYS, Feature, Sample, verify
from ..stores import Stores
from .bulk_reads import PREFIX, full_a3, full_etcd

STORED_KEYS = 100_000
# A measurement repeats its request until it has handled this many keys, so that idle work does not show in the CPU time.
KEYS_PER_MEASUREMENT = 10_000

Cost = Callable[[Rest | EtcdGrpc, int], Sample]


def per_request(sample: Sample, requests: int) -> Sample:
    return {metric: seconds / requests for metric, seconds in sample.items()}


def random_prefix(keys: int) -> str:
    """Returns the prefix of this many stored keys, which must be a power of ten."""
    key = data.key(PREFIX, random.randrange(STORED_KEYS))
    return key[: -round(math.log10(keys))]


def list_cost(client: Rest | EtcdGrpc, keys: int) -> Sample:
    prefixes = [random_prefix(keys) for _ in range(KEYS_PER_MEASUREMENT // keys)]
    with cost_of(client.store) as sample:
        counts = {len(client.entries(prefix)) for prefix in prefixes}

    verify("entries in each listing", counts, {keys})
    return per_request(sample, len(prefixes))


def put_cost(client: Rest | EtcdGrpc, keys: int) -> Sample:
    batches = [data.entries(data.new_prefix(), keys) for _ in range(KEYS_PER_MEASUREMENT // keys)]
    with cost_of(client.store) as sample:
        for entries in batches:
            client.put_many(entries)

    stored = {key: value for entries in batches for key, value in entries.items()}
    verify("stored entries", client.get_many(list(stored)), stored)
    return per_request(sample, len(batches))


def in_a3(cost: Cost, stores: Stores, keys: int) -> Sample:
    with Rest(stores.shared(full_a3, STORED_KEYS, stores.copies)) as client:
        return cost(client, keys)


def in_etcd(cost: Cost, stores: Stores, keys: int) -> Sample:
    with EtcdGrpc(stores.shared(full_etcd, STORED_KEYS)) as client:
        return cost(client, keys)


# The writes come last, because they add keys.
FEATURES = [
    Feature(name, KEYS, partial(in_a3, cost), "etcd, gRPC in Python", partial(in_etcd, cost), has_warmup=False)
    for name, cost in {"range-list": list_cost, "range-put": put_cost}.items()
]
