"""A test cluster exports its variables, and restores them. `tests/system/run testing environment` runs these tests."""

import os
from collections.abc import Iterator
from unittest import mock

import pytest

import a3_store
from a3_store.testing import Cluster, ClusterError

pytest_plugins = ["pytester"]

# No test sends a request to these addresses.
REGULAR = "http://regular.invalid:8001"
OTHER = "http://other.invalid:8001"


@pytest.fixture(autouse=True)
def regular_environment() -> Iterator[None]:
    with mock.patch.dict(os.environ, A3_HOST=REGULAR, A3_TOKEN="regular"):
        yield


def a3_variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith("A3_")}


@pytest.mark.parametrize("closed_first", [0, 1], ids=["older", "newer"])
def test_clusters_restore_the_environment_in_any_order(closed_first: int) -> None:
    before = a3_variables()

    with Cluster(nodes=1) as older, Cluster(nodes=1) as newer:
        assert os.environ["A3_HOST"] == newer.env["A3_HOST"]

        running = [older, newer]
        running.pop(closed_first).close()
        assert running[0].env.items() <= os.environ.items()
        assert running[0].addresses[0] in repr(a3_store.connect())

    assert a3_variables() == before


def test_failed_start_leaves_the_environment_alone() -> None:
    before = a3_variables()

    with pytest.raises(ClusterError):
        Cluster(nodes=1, settings={"DEFAULT_TTL": "soon"})

    assert a3_variables() == before


def test_credentials_stay_for_clients_of_other_clusters() -> None:
    with Cluster(nodes=1, secure=True):
        assert os.environ["A3_TOKEN"] == "regular"
        assert not a3_store.connect(timeout=30).exists("key")


def test_address_of_an_outer_cluster_wins_if_the_test_sets_it() -> None:
    with Cluster(nodes=1) as outer, Cluster(nodes=1), mock.patch.dict(os.environ, outer.env):
        assert outer.addresses[0] in repr(a3_store.connect())


@pytest.mark.parametrize("variables", [{}, {"A3_HOST": REGULAR}], ids=["removed", "restored"])
def test_removing_or_restoring_the_address_does_not_end_the_redirect(variables: dict[str, str]) -> None:
    with Cluster(nodes=1), Cluster(nodes=1) as inner, mock.patch.dict(os.environ, variables, clear=True):
        assert inner.addresses[0] in repr(a3_store.connect())


def test_patch_that_ends_before_the_cluster_stays_undone() -> None:
    before = a3_variables()

    with mock.patch.dict(os.environ, A3_HOST=OTHER):
        cluster = Cluster(nodes=1)
    cluster.close()

    assert a3_variables() == before


def test_monkeypatch_that_outlives_the_cluster_does_not_affect_the_next_test(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(f"""
        import os
        from a3_store.testing import Cluster

        def test_first(monkeypatch):
            with Cluster(nodes=1):
                monkeypatch.setenv("A3_HOST", "{OTHER}")

        def test_second():
            assert os.environ["A3_HOST"] == "{REGULAR}"
        """)

    pytester.runpytest_subprocess().assert_outcomes(passed=2)
