"""The fixture `a3_cluster`. pytest finds it as soon as this package is installed."""

import os
import re
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

from ._program import find_binary
from ._redirects import VARIABLES, confine_writes, restore_environment
from .testing import Cluster

# pytest loads this module in every project that uses the client, so it must also work with old
# versions of pytest.
_clusters_by_test: dict[str, Cluster] = {}


def pytest_configure(config: "pytest.Config") -> None:
    config.addinivalue_line(
        "markers",
        "a3_cluster(nodes=3, copies=3, secure=False, settings={}): "
        "the options of the fixture a3_cluster",
    )


def pytest_plugin_registered(plugin: object) -> None:
    path = Path(getattr(plugin, "__file__", None) or "")
    if path.name == "conftest.py":
        _confine_writes_if_clusters_are_used(path)


def pytest_collectstart(collector: "pytest.Collector") -> None:
    if isinstance(collector, pytest.Module):
        path = getattr(collector, "path", None) or collector.fspath
        _confine_writes_if_clusters_are_used(Path(path))


def _confine_writes_if_clusters_are_used(source: Path) -> None:
    """Protects real data from the imports and fixtures that run before the first cluster starts.

    Other projects must keep their access to the cluster in A3_HOST.
    """
    if source.is_file() and re.search(rb"a3_cluster|a3_store\.testing", source.read_bytes()):
        confine_writes()


@pytest.fixture
def a3_cluster(request: "pytest.FixtureRequest", monkeypatch: "pytest.MonkeyPatch") -> Cluster:
    """A fresh a3.store cluster.

    During the test, child processes and all clients without explicit addresses use it.
    """
    marker = request.node.get_closest_marker("a3_cluster")
    cluster = Cluster(*marker.args, **marker.kwargs) if marker else Cluster()
    _clusters_by_test[request.node.nodeid] = cluster

    # Unlike a plain Cluster, the fixture also replaces the credentials, and undoes any change that
    # the test makes to these variables.
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    for name, value in cluster.env.items():
        monkeypatch.setenv(name, value)
    return cluster


@pytest.fixture(autouse=True)
def _a3_cluster_first(request: "pytest.FixtureRequest") -> None:
    """Starts the cluster before the test's other fixtures, unless one must first set A3_BINARY."""
    if "a3_cluster" in request.fixturenames and (os.environ.get("A3_BINARY") or find_binary()):
        request.getfixturevalue("a3_cluster")


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: "pytest.Item") -> Generator[None, Any, None]:
    report = (yield).get_result()
    if report.failed and (cluster := _clusters_by_test.get(item.nodeid)):
        report.sections.append(("a3 cluster", cluster.report()))


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_teardown(item: "pytest.Item") -> Generator[None, Any, None]:
    """Stops the cluster last, so that no fixture's cleanup can run against real data."""
    yield
    if cluster := _clusters_by_test.pop(item.nodeid, None):
        cluster.close()

    # If a test uses monkeypatch inside `with Cluster()`, undoing it brings back the closed cluster.
    restore_environment()
