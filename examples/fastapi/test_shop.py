"""Each test gets a cluster of its own from the fixture `a3_cluster`."""

import time
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from shop import PRICE, app


@pytest.fixture
def shop(a3_cluster):
    with TestClient(app) as client:
        client.post("/login/ada").raise_for_status()
        yield client


def eventually(is_true):
    deadline = time.monotonic() + 30
    while not is_true():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def test_session_outlives_a_node_and_ends_with_the_logout(a3_cluster, shop):
    with a3_cluster.kill(1):
        assert shop.put(f"/orders/{uuid4()}").status_code == 200
        shop.post("/logout").raise_for_status()
    assert shop.put(f"/orders/{uuid4()}").status_code == 401


def test_stock_is_not_oversold_during_a_partition(a3_cluster, shop):
    a3_cluster.connect().add("stock/mug", -97)
    with a3_cluster.cut(1), ThreadPoolExecutor(8) as customers:
        statuses = customers.map(lambda _: shop.put(f"/orders/{uuid4()}").status_code, range(8))
    assert sorted(statuses) == [200] * 3 + [409] * 5


def test_order_is_charged_once_in_spite_of_double_clicks_and_lost_responses(a3_cluster, shop):
    with a3_cluster.drop(), ThreadPoolExecutor(4) as clicks:
        responses = clicks.map(shop.put, [f"/orders/{uuid4()}"] * 4)
    assert [response.status_code for response in responses] == [200] * 4
    assert a3_cluster.connect().get("charged/ada").json() == PRICE
    assert shop.get("/").json()["stock"] == 99


def test_flag_lowers_the_limit_while_a_node_is_dead(a3_cluster, shop):
    a3_cluster.kill(1)
    a3_cluster.connect().merge("flags/shop", {"banner": "One each", "orders_a_minute": 1})
    eventually(lambda: shop.get("/").json()["banner"] == "One each")
    assert [shop.put(f"/orders/{uuid4()}").status_code for _ in range(2)] == [200, 429]


def test_leader_ships_again_after_the_majority_was_lost(a3_cluster, shop):
    store, order = a3_cluster.connect(), uuid4()
    with a3_cluster.kill(1), a3_cluster.kill(2):
        assert shop.put(f"/orders/{order}").status_code == 503
    assert shop.put(f"/orders/{order}").status_code == 200
    eventually(lambda: store.get(f"orders/ada/{order}").json().get("shipped"))
