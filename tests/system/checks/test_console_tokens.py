"""Tests that a page of the console shows only what its token may see, in headless Chromium."""

import contextlib
import json
import urllib.parse
import urllib.request
from collections.abc import Iterator

import pytest
from browser import Browser, browsing, check_accessible, screenshot
from cluster import Client, Cluster, Node, wait_until
from console_page import Page, edit, get, go, put, row
from dev_cluster import dev_cluster

SECRET = "correct horse"


@contextlib.contextmanager
def secured() -> Iterator[tuple[Node, Browser]]:
    """A node with the keys `secret` and `pub/a`."""
    with contextlib.closing(Cluster(count=1, rf=1)) as cluster, browsing() as browser:
        cluster.start_for_load(is_secured=True)
        node = cluster.nodes[0]
        assert node.put("secret", SECRET.encode()).ok
        assert node.put("pub/a", b"public").ok
        yield node, browser


def new_token(node: Node, name: str, **permissions: object) -> str:
    return str(node.ask("POST", "/tokens", json.dumps({"name": name, **permissions}).encode()).json()["token"])


def revoke(node: Node, token: str) -> None:
    assert node.ask("DELETE", f"/tokens/{token}").ok


def sign_in(page: Page, token: str) -> None:
    page.locator("#token").fill(token)
    page.get_by_role("button", name="Unlock").click()
    page.locator("#connection", has_text="live").wait_for()


def open_secret(page: Page, node: Node, token: str) -> Page:
    page.goto(f"{node.url}/#keys")
    sign_in(page, token)
    assert SECRET in get(page, "secret")
    return page


def contents(page: Page) -> str:
    """All that the tab contains, visible or not."""
    return str(page.evaluate("""() => JSON.stringify([document.documentElement.outerHTML, {...sessionStorage}, location.href,
        [...document.querySelectorAll('input, textarea')].map(field => field.value)])"""))


def assert_forgotten(page: Page, token: str) -> None:
    page.locator("#token").wait_for()
    assert SECRET not in contents(page)
    assert token not in contents(page)


@pytest.mark.gate
def test_revoked() -> None:
    """A revoked token goes with all that it has loaded. The draft of a new key stays, because the user typed it."""
    with secured() as (node, browser):
        admin = new_token(node, "boss", admin=True)
        page = open_secret(browser.page(), node, admin)
        edit(page, f"{SECRET} battery")
        page.get_by_role("button", name="New key").click()
        page.locator("#key").fill("pub/new")
        page.locator("#value").fill("typed")

        revoke(node, admin)

        page.locator("#notice", has_text="revoked").wait_for()
        assert_forgotten(page, admin)
        assert "edits of existing keys were discarded" in page.locator("#notice").inner_text()
        screenshot(page, "console-locked.png")

        sign_in(page, new_token(node, "guest", read=["pub/"]))
        page.locator("#result", has_text="may not read this key").wait_for()
        page.locator("#drafts").get_by_role("button", name="pub/new").click()
        assert page.locator("#value").input_value() == "typed"
        assert SECRET not in contents(page)


def test_refused_request() -> None:
    """Any refused request ends the session, even if the stream has not noticed."""
    with secured() as (node, browser):
        admin = new_token(node, "boss", admin=True)
        page = open_secret(browser.page(), node, admin)
        # A hidden tab has no stream.
        page.evaluate("""() => {
            Object.defineProperty(document, 'hidden', { value: true });
            document.dispatchEvent(new Event('visibilitychange'));
        }""")
        revoke(node, admin)

        page.evaluate("document.querySelector('#level')?.dispatchEvent(new Event('change'))")

        assert_forgotten(page, admin)


def test_link() -> None:
    """A link to a key opens it after the sign-in."""
    with secured() as (node, browser):
        page = browser.page()
        page.goto(f"{node.url}/#keys/pub%2Fa")
        page.locator("#notice", has_text="admin.token").wait_for()

        sign_in(page, new_token(node, "guest", read=["pub/"]))

        page.locator("pre.value", has_text="public").wait_for()


def test_sign_out() -> None:
    """The header names the token. A sign-out reaches the other tabs with that token, and the pages behind Back."""
    with secured() as (node, browser):
        admin = new_token(node, "boss", admin=True)
        page = open_secret(browser.page(viewport={"width": 360, "height": 740}), node, admin)
        second = open_secret(page.context.new_page(), node, admin)
        other = open_secret(page.context.new_page(), node, new_token(node, "other", admin=True))
        page.goto(f"{node.url}/livez")
        page.goto(f"{node.url}/#keys/secret")
        page.locator("#token-name", has_text="boss").wait_for()
        screenshot(page, "console-signed-in.png")
        check_accessible(page, "signed in")

        page.get_by_role("button", name="Sign out").click()

        assert_forgotten(page, admin)
        assert page.url.endswith("#keys")
        assert_forgotten(second, admin)
        assert SECRET in contents(other)
        page.go_back()
        page.go_back()
        assert_forgotten(page, admin)


def test_restored_page() -> None:
    """A page from the back/forward cache does not outlive its token. Playwright disables that cache, so this imitates it."""
    with secured() as (node, browser):
        admin = new_token(node, "boss", admin=True)
        page = open_secret(browser.page(), node, admin)

        page.evaluate("sessionStorage.clear(); dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }))")

        assert_forgotten(page, admin)


def test_missing_rights() -> None:
    """Each refusal names what the token may not do."""
    with secured() as (node, browser):
        page = browser.page()
        page.goto(f"{node.url}/#keys")
        page.locator("#token").fill(new_token(node, "scraper", metrics=True))
        page.keyboard.press("Enter")
        page.locator("#notice", has_text="requires the read, write or admin permission").wait_for()

        sign_in(page, new_token(node, "guest", read=["pub/"]))
        row(page, "pub/").wait_for()
        assert "may not write this key" in put(page, "pub/b", "v")
        page.locator("#find").fill("sec")
        page.get_by_text("may not read all keys with this prefix").wait_for()
        go(page, "healing")
        page.get_by_role("button", name="Repair now").click()
        page.get_by_text("requires the admin permission").wait_for()


def test_refused_abort() -> None:
    """A refused abort says why, and leaves its button usable."""
    with secured() as (node, browser):
        token = new_token(node, "guest", read=["pub/"])
        assert node.ask("POST", "/repair").ok
        headers = {"Accept": "text/event-stream", "Authorization": f"Bearer {token}"}
        with urllib.request.urlopen(urllib.request.Request(f"{node.url}/cluster/events", headers=headers), timeout=30) as stream:
            snapshot = json.loads(next(line for line in stream if line.startswith(b"data: ")).removeprefix(b"data: "))
        # The repair of a single node finishes at once.
        snapshot["operations"][0]["state"] = "running"
        page = browser.page()
        page.goto(f"{node.url}/#healing")
        page.locator("#token").fill(token)
        page.route("**/cluster/events", lambda route: route.fulfill(body=f"event: cluster\ndata: {json.dumps(snapshot)}\n\n"))
        page.keyboard.press("Enter")

        page.get_by_role("button", name="Abort").click()

        page.get_by_text("requires the admin permission").wait_for()
        assert page.get_by_role("button", name="Abort").is_enabled()


def test_move() -> None:
    """A page that moves leaves no token behind, and shows its draft after the sign-in at the next node."""
    with dev_cluster("--secure", "--nodes", "2") as cluster, browsing() as browser:
        admin = (cluster.directory / "admin.token").read_text().strip()
        first = f"http://127.0.0.1:{cluster.port}/#keys"
        page = browser.page()
        page.goto(first)
        sign_in(page, admin)
        page.locator("#tab-learn").wait_for()
        page.get_by_role("button", name="New key").click()
        page.locator("#value").fill("typed")

        cluster.dev("kill", "1")

        sign_in(page, admin)
        page.locator("#value").wait_for()
        assert page.locator("#value").input_value() == "typed"

        page.get_by_role("button", name="Cancel").click()
        cluster.dev("start", "1")
        page.goto(first)
        assert_forgotten(page, admin)


@pytest.mark.parametrize("is_changed", [False, True])
def test_move_with_edit(is_changed: bool) -> None:
    """A value that a token has loaded never travels in an address, where the locked page and the history would keep it."""
    with dev_cluster("--secure", "--nodes", "2") as cluster, browsing() as browser:
        Client.token = admin = (cluster.directory / "admin.token").read_text().strip()
        assert cluster.ask("n1", "PUT", "/kv/secret", SECRET).ok
        page = browser.page()
        page.goto(f"http://127.0.0.1:{cluster.port}/#keys")
        sign_in(page, admin)
        page.locator("#tab-learn").wait_for()
        get(page, "secret")
        page.get_by_role("button", name="Edit", exact=True).click()
        if is_changed:
            page.locator("#value").fill(f"{SECRET} battery")

        cluster.dev("kill", "1")

        page.locator("#token").or_(page.get_by_text("the page stays here")).wait_for()
        assert SECRET not in urllib.parse.unquote(page.url)
        assert page.locator("#token").is_visible() != is_changed
        if is_changed:
            with page.context.expect_page() as opened:
                page.locator("#notice").get_by_role("link", name="n2").click()
            sign_in(opened.value, admin)
            opened.value.locator("#value").wait_for()
            assert opened.value.locator("#value").input_value() == f"{SECRET} battery"


def test_dev_reader() -> None:
    """Under `a3 dev`, a read-only token starts at a view that works, and gets no drafts that it may not read."""
    with dev_cluster("--secure", "--nodes", "1", "--rf", "1") as cluster, browsing() as browser:
        Client.token = (cluster.directory / "admin.token").read_text().strip()
        token = cluster.ask("n1", "POST", "/tokens", json.dumps({"name": "guest", "read": ["pub/"]})).json()["token"]
        url = f"http://127.0.0.1:{cluster.port}/"
        page = browser.page()
        page.goto(url)

        sign_in(page, token)

        page.locator("#tab-learn").wait_for()
        wait_until("Cluster is shown", lambda: page.locator("#view-cluster").is_visible(), 10)
        go(page, "learn")
        page.locator("#view-learn", has_text="requires the admin permission").wait_for()
        screenshot(page, "console-denied.png")

        drafts = [[name, {"edited": {"name": name}, "key": name, "value": value}] for name, value in (("secret", SECRET), ("pub%2Fa", "v"))]
        moved = {"from": 2, "why": "kill", "views": ["keys"], "drafts": drafts, "open": "secret"}
        page = page.context.new_page()
        page.goto(f"{url}#moved/{urllib.parse.quote(json.dumps(moved))}")
        sign_in(page, token)
        page.locator("#drafts", has_text="pub").wait_for()
        assert SECRET not in contents(page)
