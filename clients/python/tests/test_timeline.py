"""Tests of timelines. `tests/system/run testing timelines` runs them."""

import pathlib
import re
from xml.etree import ElementTree

import pytest

from a3_store.testing import Cluster, ClusterError


@pytest.mark.a3_cluster(secure=True)
def test_timeline_shows_what_each_node_stored(a3_cluster: Cluster, tmp_path: pathlib.Path) -> None:
    a3_cluster.connect().put("--color", "grün", consistency="all")
    timeline = a3_cluster.timeline("--color")
    assert {event["node"] for event in timeline.events if event["kind"] == "stored"} == {"n1", "n2", "n3"}
    assert "n3 stores grün" in str(timeline)
    timeline.save(tmp_path / "color.svg")
    assert "grün" in "".join(ElementTree.parse(tmp_path / "color.svg").getroot().itertext())
    with pytest.raises(ClusterError, match="unused"):
        a3_cluster.timeline("unused")


def test_report_saves_recent_keys_under_safe_names(a3_cluster: Cluster) -> None:
    assert a3_cluster.report().endswith("keys:\n  none")
    store = a3_cluster.connect()
    for key in ("old", "../a", "<%\udcff\n>a", "nul\0", "x" * 1024, "users/ada"):
        store.put(key, "1", consistency="all")
    report = a3_cluster.report()
    paths = [pathlib.Path(path) for path in re.findall(r"^  (/.*\.svg)$", report, re.MULTILINE)]
    assert [path.name for path in paths] == ["1-users-ada.svg", f"2-{'x' * 60}.svg", "3--nul-x00-.svg", "4--xff-n-a-.svg", "5--a.svg"], report
    assert all(ElementTree.parse(path).getroot().tag.endswith("svg") for path in paths)
