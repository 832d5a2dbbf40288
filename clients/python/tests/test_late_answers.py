"""An error tells nodes that are slow from nodes that are not running."""

import socket

import pytest
from both import Connect

from a3_store import StoreError


def test_error_says_that_no_node_answered_in_time(connect: Connect) -> None:
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        store = connect([f"127.0.0.1:{server.getsockname()[1]}" for server in (first, second)], timeout=0.5)

        errors = [pytest.raises(StoreError, call, "key").value for call in (store.get, store.add)]

    for error in errors:
        assert str(error).startswith("no node answered in time (")
        assert error.code == "unreachable"


def test_error_says_that_no_node_responds_if_connections_are_refused(connect: Connect) -> None:
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        store = connect(f"127.0.0.1:{closed_port.getsockname()[1]}")

        with pytest.raises(StoreError, match="^no node responds"):
            store.get("key")
