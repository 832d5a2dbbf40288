"""Tests of the cluster for tests. `tests/system/run testing faults` runs them."""

import asyncio
import http.client
import re
import urllib.request
from typing import Any

import pytest

import a3_store
from a3_store.testing import Cluster, ClusterError


def state_of(cluster: Cluster) -> object:
    """The nodes and the faults, without the process IDs."""
    return re.sub(r" +\d+ +", " ", cluster.run("dev", "ls")).split()


def test_each_fault_heals_alone(a3_cluster: Cluster) -> None:
    store = a3_cluster.connect(timeout=30)
    a3_cluster.slow(1, 0.001)
    before = state_of(a3_cluster)
    faults: list[Any] = [
        ("kill",), ("stop",), ("pause",), ("cut",), ("cut", 2), ("clock", -90), ("fill",), ("freeze",), ("drop",),
    ]
    for count, (name, *size) in enumerate(faults, 1):
        with getattr(a3_cluster, name)(1, *size):
            assert state_of(a3_cluster) != before, name
            assert store.add("count") == count
        assert state_of(a3_cluster) == before, name


def test_dropped_write_is_applied(a3_cluster: Cluster) -> None:
    with a3_cluster.drop(), pytest.raises((ConnectionError, http.client.HTTPException)):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        direct.open(urllib.request.Request(f"{a3_cluster.addresses[1]}/kv/count?add=1", method="PATCH"))
    assert a3_cluster.connect().add("count") == 2


@pytest.mark.a3_cluster(nodes=1, secure=True, settings={"DEFAULT_TTL": "cache/=1h"})
def test_application_finds_the_cluster_of_the_marker(a3_cluster: Cluster) -> None:
    async def read() -> a3_store.Entry | None:
        async with a3_cluster.connect_async(1) as store:
            return await store.get("cache/a")

    with a3_store.connect() as store:
        store.put("cache/a", "1")
    entry = asyncio.run(read())
    assert entry and entry.expires_at
    assert [address.split(":")[0] for address in a3_cluster.addresses] == ["https"]


def test_mistakes_are_named(a3_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ClusterError, match="no node n4"):
        a3_cluster.kill(4)
    with pytest.raises(ValueError, match="from 1 to 3"):
        a3_cluster.connect(0)
    with pytest.raises(ClusterError, match="DEFAULT_TTL"):
        Cluster(settings={"DEFAULT_TTL": "soon"})
    monkeypatch.setenv("A3_BINARY", "/missing/a3")
    with pytest.raises(ClusterError, match="/missing/a3 was not found"):
        Cluster()


@pytest.mark.a3_cluster(nodes=5)
def test_groups_are_cut_apart(a3_cluster: Cluster) -> None:
    before = state_of(a3_cluster)
    a3_cluster.run("dev", "cut", "1,2", "3,4,5")
    expected = state_of(a3_cluster)
    a3_cluster.heal()

    groups: list[Any] = [([1, 2], [3, 4, 5]), ((1, 2), 3, range(4, 6)), ([1, 2],)]
    for arguments in groups:
        with a3_cluster.cut(*arguments):
            assert state_of(a3_cluster) == expected, arguments
        assert state_of(a3_cluster) == before, arguments
