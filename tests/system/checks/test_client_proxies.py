"""Both packages behind common reverse proxies with their default settings, in a private network. Needs root."""

import pathlib

import proxies
import pytest
from apps.remote import KINDS, Project, Raised
from cluster import Cluster
from faults.network import Network

KEYS = ("a/b", "a/b/", "a/.b/c..", "a b/é?#&+;", "a/%2F", "a/%2e%2e/b", "a\\b/c")
# A proxy might merge or resolve the slashes of these keys, so the packages encode them.
ENCODED_KEYS = ("/a", "a//b", "a/../b", "a/.")


@pytest.mark.parametrize("proxy", proxies.PROGRAMS)
def test_keys(tmp_path: pathlib.Path, proxy: str) -> None:
    """A key with slashes reaches the node unchanged, or the call fails and names the cause."""
    proxies.install(proxy)
    project = Project(tmp_path / "project")

    with Network(), Cluster(1, rf=1) as cluster, proxies.before(proxy, cluster.nodes[0].http, tmp_path) as port:
        for kind in KINDS:
            with project.client(kind, [f"127.0.0.1:{port}"]) as proxied, project.client(kind, [cluster.nodes[0].url]) as direct:
                for number, key in enumerate(KEYS + ENCODED_KEYS):
                    if proxy == "apache" and key in ENCODED_KEYS:
                        with pytest.raises(Raised, match="rejected the %2F"):
                            proxied("get", key)
                        continue

                    assert proxied("get", key) is None
                    assert proxied("create", key, number)
                    assert not proxied("create", key, number)
                    assert direct("get", key) == number
                    assert proxied("get", key) == number
                    proxied("delete", key)
