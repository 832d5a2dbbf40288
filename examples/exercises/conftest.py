from collections.abc import Iterator

import pytest
from a3_store.testing import Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """Like `a3_cluster`, but without its failure report, which would mix up all the schedules."""
    with Cluster() as cluster:
        yield cluster
