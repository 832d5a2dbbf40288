"""The console and Swagger UI behind nginx and Apache with their default settings, which replace the `Host` header.

The browser uses plain HTTP and a name other than localhost, so it sends no `Sec-Fetch-Site` header. Needs root.
"""

import pathlib

import proxies
import pytest
from browser import STRANGER, browsing, install_chromium
from cluster import Cluster, check
from faults.network import Network
from playwright.sync_api import expect
from swagger import Operation


@pytest.mark.parametrize("proxy", ["nginx", "apache"])
def test_pages(proxy: str, tmp_path: pathlib.Path) -> None:
    """Both pages load and read. A write is refused with the name of the setting that allows it."""
    proxies.install(proxy)
    install_chromium()
    with Network(), Cluster(1, rf=1, REQUEST_TIMEOUT="10s") as cluster, browsing() as browser:
        node = cluster.nodes[0]
        node.put("a/b", b"kept")
        with proxies.before(proxy, node.http, tmp_path) as port:
            origin = f"http://{STRANGER}:{port}"
            console = browser.page()
            console.goto(f"{origin}/#keys")
            console.locator("#connection", has_text="live").wait_for()
            console.get_by_role("button", name="New key").click()
            console.get_by_label("Key", exact=True).fill("new")
            console.get_by_role("button", name="Store").click()
            expect(console.locator("#view-keys")).to_contain_text("CORS_ORIGINS", timeout=30_000)
            console.close()

            page = browser.page()
            page.goto(f"{origin}/docs")
            with Operation(page, "getValue") as get:
                get.parameter("key").fill("a/b")
                check(get.execute() == 200, "Swagger UI reads a key with a slash")

            with Operation(page, "putValue") as put:
                check(put.execute() == 403, "a write is refused")
                check("CORS_ORIGINS" in put.body.inner_text(), "the refusal names the setting")

                node.stop()
                node.settings["CORS_ORIGINS"] = origin
                node.start()
                node.wait_ready()
                check(put.execute() == 201, "with that setting, the write succeeds")
