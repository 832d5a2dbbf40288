"""Batches on nodes that are 50 ms apart. The floor is one round trip, so the ratio counts round trips."""

import contextlib
from collections.abc import Iterator

from cluster import Cluster
from faults.relay import relays

from .. import data
from ..clients.rest import Rest
from ..feature import KEYS, TIME, Feature, Sample, verify
from ..stores import Stores, store_of

ROUND_TRIP_SECONDS = 0.05


@contextlib.contextmanager
def distant_cluster() -> Iterator[Rest]:
    with contextlib.closing(Cluster(rf=3, REQUEST_TIMEOUT="10s")) as cluster:
        for link in relays(cluster):
            link.round_trip = ROUND_TRIP_SECONDS
        with Rest(store_of(cluster.start())) as rest:
            yield rest


def put_batch(stores: Stores, keys: int) -> Sample:
    rest = stores.shared(distant_cluster)
    prefix = data.new_prefix()
    entries = data.entries(prefix, keys)

    seconds, _ = rest.timed("put_many", entries)

    verify("stored entries", rest.entries(prefix), entries)
    return {TIME: seconds}


def get_batch(stores: Stores, keys: int) -> Sample:
    rest = stores.shared(distant_cluster)
    entries = data.entries(data.new_prefix(), keys)
    rest.put_many(entries)

    seconds, found = rest.timed("get_many", list(entries))

    verify("entries", found, entries)
    return {TIME: seconds}


FEATURES = [
    Feature(name, KEYS, measure, "one round trip", lambda _stores, _keys: {TIME: ROUND_TRIP_SECONDS})
    for name, measure in {"distant-batch-put": put_batch, "distant-batch-get": get_batch}.items()
]
