"""Why the shop lets the store subtract.

To see the report of the failure, run `pytest --runxfail test_naive.py`.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest


def read_then_write(store):
    left = store.get("stock").json() - 1
    store.put("stock", json=left)
    return left


def subtract(store):
    return store.add("stock", -1, min=0)


FAILS = pytest.mark.xfail(raises=AssertionError, strict=True)


@pytest.mark.parametrize("sell", [subtract, pytest.param(read_then_write, marks=FAILS)])
def test_each_mug_is_sold_once(a3_cluster, sell):
    store = a3_cluster.connect()
    store.add("stock", 3)
    with a3_cluster.slow(1, 0.1), a3_cluster.kill(2), ThreadPoolExecutor() as customers:
        left = sorted(customers.map(sell, [store] * 3))
    assert left == [0, 1, 2], "customers have bought the same mug"
