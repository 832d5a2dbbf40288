"""Fixtures for the tests of the installed package. `tests/system/run python-client` runs them."""

import contextlib
import uuid
from collections.abc import Iterator
from typing import Any, cast

import pytest
from both import Blocking, Connect, running_loop

import a3_store
from a3_store.testing import Cluster


@pytest.fixture(scope="session")
def healthy() -> Iterator[Cluster]:
    """A cluster with two copies, which the tests without faults share."""
    with Cluster(copies=2, settings={"REQUEST_TIMEOUT": "10s", "DEBUG_LOG": "false"}) as cluster:
        yield cluster


@pytest.fixture(params=["blocking", "async"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    with running_loop() as loop, contextlib.ExitStack() as stores:
        def connect(*addresses: Any, **options: Any) -> a3_store.Store:
            if request.param == "blocking":
                return stores.enter_context(a3_store.connect(*addresses, **options))
            return cast(a3_store.Store, stores.enter_context(Blocking(a3_store.connect_async(*addresses, **options), loop)))

        yield connect


@pytest.fixture
def store(healthy: Cluster, connect: Connect) -> a3_store.Store:
    return connect(healthy.addresses, timeout=30)


@pytest.fixture
def key() -> str:
    return f"{uuid.uuid4()}/"
