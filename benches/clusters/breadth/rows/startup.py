"""The time that a test waits for its cluster."""

import time

from a3_store.testing import Cluster

from ..feature import TIME, Feature, Inputs, Sample, verify
from ..stores import Stores


def start(_: Stores, nodes: int) -> Sample:
    began = time.perf_counter()
    with Cluster(nodes) as cluster:
        seconds = time.perf_counter() - began

        verify("nodes", len(cluster.addresses), nodes)
        verify("a new counter", cluster.connect().add("counter"), 1)
    return {TIME: seconds}


FEATURES = [Feature("start", Inputs((3,), "{} nodes"), start, "starting one node", lambda stores, _: start(stores, 1))]
