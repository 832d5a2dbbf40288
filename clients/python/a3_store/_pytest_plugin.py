"""The fixture `a3_cluster`. pytest finds it as soon as this package is installed."""

from collections.abc import Generator, Iterator
from typing import Any

import pytest

from .testing import VARIABLES, Cluster

# pytest loads this module in every project that uses the client. So it needs nothing that old
# releases of pytest lack.
_running: dict[str, Cluster] = {}


def pytest_configure(config: "pytest.Config") -> None:
    config.addinivalue_line(
        "markers",
        "a3_cluster(nodes=3, copies=3, secure=False, settings={}): "
        "the options of the fixture a3_cluster",
    )


@pytest.fixture
def a3_cluster(
    request: "pytest.FixtureRequest", monkeypatch: "pytest.MonkeyPatch"
) -> Iterator[Cluster]:
    """A new cluster of a3.store.

    During the test, child processes and all clients without explicit addresses use it.
    """
    marker = request.node.get_closest_marker("a3_cluster")
    with Cluster(*marker.args, **marker.kwargs) if marker else Cluster() as cluster:
        for name in VARIABLES:
            monkeypatch.delenv(name, raising=False)
        for name, value in cluster.env.items():
            monkeypatch.setenv(name, value)
        _running[request.node.nodeid] = cluster
        yield cluster
        del _running[request.node.nodeid]


@pytest.fixture(autouse=True)
def _a3_cluster_first(request: "pytest.FixtureRequest") -> None:
    """Makes the cluster outlast the test's other fixtures, whose cleanup must not hit real data."""
    if "a3_cluster" in request.fixturenames:
        request.getfixturevalue("a3_cluster")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: "pytest.Item") -> Generator[None, Any, None]:
    report = (yield).get_result()
    if report.failed and (cluster := _running.get(item.nodeid)):
        report.sections.append(("a3 cluster", cluster.report()))
