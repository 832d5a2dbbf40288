"""Tests of long timelines in reports. `tests/system/run testing long-timelines` runs them."""

import pathlib
import re

from a3_store.testing import Cluster


def test_report_shows_an_early_race_and_saves_all_events(a3_cluster: Cluster) -> None:
    cache = a3_cluster.connect()
    cache.get("price")
    cache.delete("price")  # The invalidation overtakes the refill.
    cache.put("price", "stale")
    for refill in range(6):
        cache.get("price")
        cache.delete("price")
        cache.get("price")
        cache.put("price", f"fresh{refill}")

    paths = re.findall(r"/.*\.svg$", a3_cluster.report(), re.MULTILINE)
    pictures = [pathlib.Path(path).read_text(encoding="utf-8") for path in paths]

    assert ">PUT stale<" in pictures[0]
    assert pictures[0].count(">DELETE<") == 7
    assert ["Not shown" in picture for picture in pictures] == [True, False]
