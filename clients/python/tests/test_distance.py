"""What the client does when its nodes are slow or far away."""

import socket
from unittest.mock import Mock

import pytest

import a3_store
from a3_store._routes import Routes


def hint(node: str, home: str) -> Mock:
    return Mock(headers={"A3-Node": node, "A3-Home": home})


def test_search_for_a_home_does_not_end_at_another_site() -> None:
    routes = Routes([Mock(url=f"http://site-{number}", headers={}) for number in range(3)])
    routes.learn("PUT/kv/k", 0, hint("n1", home="n3"))
    assert routes.choose("PUT/kv/k") == 1

    routes.learn("PUT/kv/k", 1, hint("n2", home="n2"))

    assert routes.choose("PUT/kv/k") == 2


def test_slow_node_is_not_taken_for_a_missing_cluster() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, a3_store.connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout=1) as store:
        message = str(pytest.raises(a3_store.StoreError, store.get, "k").value)

    assert "raise the client's timeouts" in message
    assert "a3 dev" not in message
