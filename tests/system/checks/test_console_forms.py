"""Tests that the console's form sends what it shows, and shows a value as it is stored, in headless Chromium."""

import contextlib
import pathlib
from collections.abc import Iterator
from typing import Any

import pytest
from browser import browsing, screenshot
from cluster import Cluster, Node, wait_until
from console_page import Page, answer, delete, edit, find, get, opened, press, put, row
from dev_cluster import dev_cluster

WINDOWS = {"laptop": {"width": 1366, "height": 650}, "phone": {"width": 360, "height": 640}}
# Values that a text field or a JSON parser could change.
TEXTS = (b'{"id":12345678901234567890,"p":1.10}', b"\xef\xbb\xbfmark", b"a\r\nb\r\n", b"a\rb\r", b"\na\n\n", b" \x00\t\xe2\x80\xa8 ", b"")
NOT_EDITABLE = (bytes(range(256)), b"\xc3(", b"\xed\xa0\x80", b"a\r\nb\nc\r")
ODD_KEYS = ("a b", " a ", "a//b/../c", "100%", "%41", "a+b", "?prefix=a#b&c", "\ufeffé", "line\nbreak", "folder/")


@contextlib.contextmanager
def keys_view(**options: Any) -> Iterator[tuple[Node, Page]]:
    with Cluster(count=1, rf=1) as cluster, browsing() as browser:
        yield cluster.nodes[0], opened(browser, cluster.nodes[0], "keys", **options)


def follow_link(page: Page, key: str) -> None:
    answer(page, lambda: page.evaluate("key => { location.hash = `keys/${encodeURIComponent(key)}`; }", key))


def lose_response(route: Any) -> None:
    route.fetch()
    route.fulfill(status=502, body="Bad Gateway")


@pytest.mark.gate
def test_concurrent_change() -> None:
    """Only "Show the current value" takes another client's version into the form."""
    with keys_view() as (node, page):
        node.put("shared", b"old")
        get(page, "shared")
        edit(page, "mine")
        node.put("shared", b"theirs")

        with page.expect_response(lambda response: "/kv" in response.url):
            page.locator("#level").select_option("linearizable")
        assert "precondition failed" in press(page, "Store")
        assert node.get("shared").body == b"theirs"

        press(page, "Show the current value")
        node.put("shared", b"newest")
        assert "newest" in press(page, "Read it again")
        assert "precondition failed" in press(page, "Store")

        node.ask("DELETE", "/kv/shared")
        press(page, "Show the current value")
        assert "stored" in press(page, "Store")
        assert node.get("shared").body == b"mine"


def test_dropped_response() -> None:
    """The browser resends a write whose response was dropped, and the page reports that it was stored."""
    with dev_cluster("--nodes", "1", "--rf", "1") as cluster, browsing() as browser:
        page = browser.page()
        page.goto(f"http://127.0.0.1:{cluster.port}/#keys")
        page.locator("#tab-learn").wait_for()
        cluster.dev("drop", "1")

        result = put(page, "once", "v", condition="absent")
        if "may or may not" in result:  # The browser resends only on a connection that it has used before.
            result = press(page, "Store")

        assert "stored" in result
        assert "Nothing was written" not in result


def test_retried_write() -> None:
    """After an unknown outcome, Store finds out what happened. A write without a condition keeps its level."""
    with keys_view() as (_, page):
        page.route("**/batch", lose_response, times=1)
        assert "may or may not" in put(page, "once", "v", condition="absent")
        assert "stored" in press(page, "Store")

        assert "precondition failed" in put(page, "once", "v", condition="absent")
        assert "quorum" in put(page, "plain", "v")


@pytest.mark.parametrize("meanwhile", ["delete", "delete-all", "cancel"])
def test_abandoned_write(meanwhile: str) -> None:
    """The same value, stored again later, is a new write. A replay would report it without storing it."""
    with keys_view() as (node, page):
        page.route("**/batch", lose_response, times=1)
        assert "may or may not" in put(page, "once", "v", condition="absent")

        if meanwhile == "delete":
            get(page, "once")
            delete(page)
        elif meanwhile == "delete-all":
            find(page, "on")
            page.get_by_role("button", name="Delete all of these").click()
            page.get_by_role("button", name="Delete 1 key").click()
            page.get_by_text("Deleted 1 key").wait_for()
        else:
            press(page, "Cancel")
            node.ask("DELETE", "/kv/once")

        assert "stored" in put(page, "once", "v", condition="absent")
        assert node.get("once").body == b"v"


def test_exact_bytes() -> None:
    """A download has the stored bytes, and an edit changes nothing that the user has not changed."""
    with keys_view() as (node, page):
        keys = [*ODD_KEYS, "last"]
        for key, value in zip(keys, TEXTS + NOT_EDITABLE, strict=True):
            node.put(key, value, {"Content-Type": "application/json"})
            follow_link(page, key)
            with page.expect_download() as download:
                page.get_by_role("button", name="Download").click()
            assert pathlib.Path(download.value.path()).read_bytes() == value, key

            button = page.get_by_role("button", name="Edit", exact=True)
            assert button.is_enabled() == (value in TEXTS), value
            if value in TEXTS:
                button.click()
                page.keyboard.press("Control+End")
                page.keyboard.type("!")
                assert "stored" in press(page, "Store")
                assert node.get(key).body == value + b"!", key

        assert "stored" in put(page, "empty", "")
        assert node.get("empty").body == b""
        assert "stored" not in put(page, "k" * 1025, "v")


def test_narrowed_list() -> None:
    """The question about a prefix closes with its list."""
    with keys_view() as (node, page):
        for key in ("top1", "top2"):
            node.put(key, b"v")
        find(page, "top")
        page.get_by_role("button", name="Delete all of these").click()
        page.get_by_role("button", name="Delete 2 keys").wait_for()

        find(page, "top1")

        assert page.locator(".question").count() == 0


@pytest.mark.parametrize("window", WINDOWS)
def test_error_in_sight(window: str) -> None:
    """Store shows that it is busy, and then the reason why it has failed."""
    with keys_view(viewport=WINDOWS[window]) as (node, page):
        node.put("taken", b"v")
        put(page, "taken", "v", condition="absent")

        screenshot(page, f"console-refused-{window}.png")
        header = page.locator("header.top").bounding_box()
        for part in (page.locator("#result h3"), page.get_by_role("button", name="Show the current value")):
            box = part.bounding_box()
            assert box["y"] >= header["height"]
            assert box["y"] + box["height"] <= WINDOWS[window]["height"]

        held: list[Any] = []
        page.route("**/batch", lambda route: held.append(route))
        page.get_by_role("button", name="Store", exact=True).click()
        page.get_by_role("button", name="Storing").wait_for()
        wait_until("the write is on its way", lambda: page.evaluate("true") and held, 10)
        answer(page, held[0].continue_)
        assert page.get_by_role("button", name="Store", exact=True).is_enabled()


def test_nothing_to_keep() -> None:
    """A new key with the expiry `keep` gets a message, and the form goes on working."""
    with keys_view() as (node, page):
        page.get_by_role("button", name="New key").click()
        page.locator("#key").fill("new")
        page.locator("#ttl").fill("keep")

        page.get_by_role("button", name="Store", exact=True).click()

        page.locator("#expiry", has_text="no expiry time to keep").wait_for()
        page.locator("#ttl").fill("1h")
        assert "stored" in press(page, "Store")
        assert node.get("new").ok


def test_condition_at_any_level() -> None:
    """A conditional write is linearizable, whichever level is selected."""
    with keys_view() as (_, page):
        for level in ("one", "all"):
            page.locator("#level").select_option(level)

            result = put(page, level, "v", condition="absent")

            assert "stored" in result
            assert "linearizable" in result


def test_list_at_one() -> None:
    """At the level `one`, a single replica is enough for the list."""
    with Cluster(rf=3) as cluster, browsing() as browser:
        assert cluster.nodes[0].put("kept", b"v", consistency="all").ok
        for node in cluster.nodes[1:]:
            node.kill()
        page = opened(browser, cluster.nodes[0], "keys")
        page.get_by_text("Keys are missing here").wait_for()

        page.locator("#level").select_option("one")

        row(page, "kept").wait_for()


def test_draft_follows_link() -> None:
    """The notice's link to another node takes the draft along, outside of the address."""
    with Cluster(rf=3) as cluster, browsing() as browser:
        cluster.nodes[0].put("shared", b"old", consistency="all")
        page = opened(browser, cluster.nodes[0], "keys")
        get(page, "shared")
        edit(page, "mine")
        cluster.nodes[0].kill()

        with page.expect_popup() as popup:
            page.locator("#notice a").first.click()

        popup.value.locator("#value").wait_for()
        assert popup.value.locator("#value").input_value() == "mine"
        assert "mine" not in popup.value.url
        assert "stored" in press(popup.value, "Store")
        assert cluster.nodes[1].get("shared").body == b"mine"


def test_focus() -> None:
    """The focus stays in its panel when the pressed button goes away."""
    with keys_view() as (node, page):
        node.put("folder/a", b"v")

        def assert_focus_in(title: str) -> None:
            assert page.evaluate("document.activeElement.closest('.panel')?.querySelector('h2').textContent") == title

        row(page, "folder/").get_by_role("button").press("Enter")
        row(page, "a").wait_for()
        assert_focus_in("Keys")

        page.get_by_role("button", name="One folder up").press("Enter")
        row(page, "folder/").wait_for()
        assert_focus_in("Keys")

        put(page, "new", "v")
        assert_focus_in("Record")
        press(page, "Show the record")
        assert_focus_in("Record")
        delete(page)
        assert_focus_in("Record")


def test_reload_in_folder() -> None:
    """The address names the listed folder, with or without an open key."""
    with keys_view() as (node, page):
        for key in ("top", "folder/a"):
            node.put(key, key.encode())

        row(page, "folder/").get_by_role("button").click()
        page.reload()
        row(page, "a").wait_for()

        get(page, "top")
        find(page, "folder/")
        page.reload()
        row(page, "a").wait_for()
        page.locator("pre.value", has_text="top").wait_for()
