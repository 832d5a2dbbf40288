"""Tests the console of a three-node cluster in headless Chromium: the views, key editing, and a node failure and recovery.

Installs Debian's chromium and axe-core (npm). Leaves screenshots under target/scripts/: light, dark, and
360 pixels wide.
"""

import datetime
import json
import re
import time
from typing import Any

import nginx
import pytest
from browser import Browser, browsing, check_accessible, screenshot
from cluster import Cluster, Node, check, note, say, wait_until
from console_page import Locator, Page, answer, delete, edit, find, get, go, opened, press, put, row, set_hidden, shown_value
from load import Load

VIEWS = ("cluster", "keys", "healing", "events")
# The number of seconds within which the console must show a dead node.
DEAD_WITHIN = 60
# The number of keys in the large folder.
FOLDER = 100_000
# A key or value that must never run as a script, or become part of the page.
HOSTILE = "<script>window.hurt = 1</script><img src=x onerror='window.hurt = 2'>"
# All elements that the keyboard can reach.
REACHABLE = "a[href], button:not(:disabled), input, select, textarea, [tabindex='0']"


def card(page: Page, node: Node) -> Locator:
    return page.locator(f"article[aria-label='Node {node.name}']")


def state_of(page: Page, node: Node) -> str | None:
    return card(page, node).get_attribute("data-state")


# --- keys ------------------------------------------------------------------------------------------------------------


def keys(page: Page, cluster: Cluster) -> None:
    say("Keys")
    go(page, "keys")
    key = "from/the console"
    result = put(page, key, '{"b":[1,2]}', kind="application/json")
    check("stored" in result and "ON DISK AT" in result.upper(), "the form shows the receipt of a new key")
    check(all(node.get(key).body == b'{"b":[1,2]}' for node in cluster.nodes), "every node reads what was stored")
    result = press(page, "Show the record")
    check(result.count("this version") == 2, "the record view shows the copy on each home replica")
    check(shown_value(page, "Text") == '{"b":[1,2]}', "the value can be viewed as text")
    check(shown_value(page, "JSON") == '{\n  "b": [\n    1,\n    2\n  ]\n}', "the value can be viewed as JSON")
    check(shown_value(page, "Hex").startswith("000000  7b 22 62 22"), "the value can be viewed in hexadecimal")
    cluster.nodes[0].put("digits", b'{"id":1161888007138312193, "text":"a, {b}"}')
    get(page, "digits")
    check(shown_value(page, "JSON") == '{\n  "id": 1161888007138312193,\n  "text": "a, {b}"\n}', "the JSON view preserves large integers")
    cluster.nodes[0].put("bytes", bytes(range(256)))
    get(page, "bytes")
    check(page.locator("pre.value").text_content().count("\n") == 15, "a binary value is shown as a hex dump")
    check(page.get_by_role("button", name="Edit", exact=True).is_disabled(), "a binary value cannot be edited as text")
    live(page, cluster.nodes[1])
    addresses(page)
    hostile(page)
    conditions(page, cluster)
    edits(page, cluster)
    dots(page, cluster)
    get(page, key)
    check("deleted" in delete(page), "a deletion shows its receipt")
    check("no such key" in get(page, key), "the key is then reported as missing")
    page.locator("#result", has_text="Home replicas").wait_for()
    folders(page, cluster)


def live(page: Page, other: Node) -> None:
    for key in ("live/a", "live/b"):
        other.put(key, b"old")
    find(page, "live/")
    answer(page, row(page, "b").get_by_role("button").click)
    other.put("live/c", b"new")
    row(page, "c").wait_for()
    check(not page.locator(".outdated").count(), "the list shows a key that another client has added")
    other.ask("DELETE", "/kv/live/a")
    other.put("live/b", b"newer")
    row(page, "b").filter(has_text="5 B").wait_for()
    row(page, "a").wait_for(state="detached")
    check(page.evaluate("document.activeElement.textContent") == "b", "the list reflects updates and deletions without losing focus")
    check("newer" in press(page, "Read it again"), "the open record is marked as changed")


# Maps what a user types after `#keys/` to the key that it refers to.
ADDRESSES = {"a/b": "a/b", "a%2Fb": "a/b", "a%20b": "a b", "a b": "a b", "100%": "100%", "100%25": "100%", "é?#&+": "é?#&+", "..": ".."}


def addresses(page: Page) -> None:
    """Typed URLs resolve to the right keys, and a key survives being encoded in a URL."""
    resolved = page.evaluate("""addresses => import('/console/names.js').then(names =>
        addresses.map(address => names.member(names.nameIn(address)).key))""", list(ADDRESSES))
    check(resolved == list(ADDRESSES.values()), f"{len(resolved)} typed URLs resolve to their keys {resolved}")
    binary = page.evaluate("""() => import('/console/names.js').then(names => {
        const key = btoa(String.fromCharCode(...Array(256).keys()));
        const name = names.nameOf('', key);
        return [names.nameIn(name) === name, names.member(name).key_base64 === key];
    })""")
    check(binary == [True, True], "a key that contains every byte value survives encoding and decoding")


def hostile(page: Page) -> None:
    """User-supplied text is never interpreted as markup, wherever it is shown."""
    key = f"<b>{HOSTILE}</b>"
    put(page, key, HOSTILE, kind="text/html")
    get(page, key)
    check(page.locator("pre.value").text_content() == HOSTILE, "a value that contains markup is shown as text")
    find(page, "<b>")
    page.get_by_role("button", name="Delete all of these").click()
    page.locator(".question", has_text="deleted permanently").wait_for()
    page.get_by_role("button", name="Cancel", exact=True).last.click()
    side_effects = page.evaluate("[window.hurt, document.querySelectorAll('main script, main img, main b:not([aria-hidden])').length]")
    check(side_effects == [None, 0], f"the markup was neither executed nor inserted into the page {side_effects}")


def conditions(page: Page, cluster: Cluster) -> None:
    key = "once"
    check("stored" in put(page, key, "first", condition="absent"), "a put with 'if absent' stores a new key")
    result = put(page, key, "second", condition="absent")
    check(
        "precondition failed" in result and "Nothing was written" in result,
        "a second put with 'if absent' is rejected and writes nothing",
    )
    check(page.locator("#value").input_value() == "second", "the form keeps the user's input")
    get(page, key)
    edit(page, "dropped")
    answer(page, page.locator("#form").get_by_role("button", name="Cancel", exact=True).click)
    check(page.locator("pre.value").text_content() == "first", "canceling an edit shows the record again")
    edit(page, "mine")
    cluster.nodes[1].put(key, b"theirs")
    result = press(page, "Store")
    check(
        "precondition failed" in result and cluster.nodes[1].get(key).body == b"theirs",
        "an edit does not overwrite another client's write",
    )
    result = press(page, "Show the current value")
    check(page.locator("pre.value").text_content() == "theirs" and page.locator("#value").input_value() == "mine", "both values are shown")
    check("stored" in press(page, "Store") and cluster.nodes[1].get(key).body == b"mine", "the edit can then be stored")


def edits(page: Page, cluster: Cluster) -> None:
    """An edit changes only the value, and preserves its content type, expiry time and line endings."""
    node, key = cluster.nodes[2], "brief"
    check("stored" in put(page, key, "a\nb", ttl="1h", kind="text/csv"), "a value with a time to live is stored")
    before = node.get(key).headers
    check("EXPIRES" in get(page, key).upper(), "a record shows when it expires")
    edit(page, "c\nd")
    press(page, "Store")
    after = node.get(key)
    expiries = [datetime.datetime.fromisoformat(headers["A3-Expires-At"]) for headers in (before, after.headers)]
    check(after.body == b"c\nd" and after.headers["Content-Type"] == "text/csv", "an edited value keeps its type")
    check(abs((expiries[1] - expiries[0]).total_seconds()) < 5, f"an edited value keeps its expiry time {[str(time) for time in expiries]}")
    node.put("lines", b"a\r\nb\r\n", {"Content-Type": "text/plain"})
    get(page, "lines")
    edit(page, "a\nc\n")
    press(page, "Store")
    check(node.get("lines").body == b"a\r\nc\r\n", "edited text keeps its line endings")
    node.put("lines", b"a\r\nb\n", {"Content-Type": "text/plain"})
    get(page, "lines")
    check(page.get_by_role("button", name="Edit", exact=True).is_disabled(), "text with mixed line endings cannot be edited")


def dots(page: Page, cluster: Cluster) -> None:
    """Tests the keys `.` and `..`, which browsers remove from URLs even if they are escaped."""
    for key in (".", ".."):
        put(page, key, f"at {key}")
        get(page, key)
        shown = page.locator("pre.value").text_content()
        request = json.dumps({"ops": [{"op": "get", "key": key}]}).encode()
        result = cluster.nodes[1].ask("POST", "/batch", request).json()["results"][0]
        check(shown == f"at {key}" == result["record"]["value"], f"the key {key} is stored and read back unchanged")
        check("deleted" in delete(page), f"the key {key} can be deleted")


def folders(page: Page, cluster: Cluster) -> None:
    """Browses, searches and deletes keys in a large folder."""
    for begin in range(0, FOLDER, 1000):
        ops = [{"op": "put", "key": f"many/{n:06}", "value": "v", "consistency": "one"} for n in range(begin, begin + 1000)]
        stored = cluster.nodes[begin // 1000 % 3].ask("POST", "/batch?timeout=60s", json.dumps({"ops": ops}).encode(), timeout=60)
        if not stored.ok or stored.json()["failed"]:
            check(False, f"storing {FOLDER} keys: {stored}")
    cluster.nodes[0].ask("PUT", "/kv/%FFbytes", b"v")
    get(page, "nothing here")
    find(page, "")
    row(page, "many/").wait_for()
    check("folder" in row(page, "many/").inner_text(), "keys with a slash are grouped into folders")
    page.get_by_role("button", name="%FFbytes", exact=True).click()
    page.locator("#result code", has_text="bytes").first.wait_for()
    note("a binary key can be opened")
    page.get_by_role("button", name="many/", exact=True).click()
    row(page, "000000").wait_for()
    page.get_by_role("button", name="More", exact=True).click()
    row(page, "000150").wait_for()
    cluster.nodes[1].put("many/000150", b"longer")
    row(page, "000150").filter(has_text="6 B").wait_for()
    note("the second page stays visible and also updates live")
    wanted = f"{FOLDER - 1:06}"
    began = time.monotonic()
    find(page, f"many/{wanted[:-1]}")
    result = answer(page, page.get_by_role("button", name=wanted, exact=True).click)
    took = time.monotonic() - began
    check(result.count("this version") == 2, f"a key is found among {FOLDER} in {took:.1f} s, and its replicas are shown")
    check("1 B" in row(page, wanted).inner_text(), "the list shows the size of the value")
    find(page, "many/0000")
    page.get_by_role("button", name="Delete all of these").click()
    page.get_by_role("button", name="Delete 100 keys").click()
    page.locator(".question", has_text="Deleted 100 keys").wait_for()
    remaining = cluster.nodes[1].ask("GET", "/kv?prefix=many%2F&limit=1").json()["items"]
    check(remaining[0]["key"] == "many/000100", "after confirmation, exactly the keys with the prefix are deleted")
    page.get_by_role("button", name="Close", exact=True).click()


def hidden_tabs(browser: Browser, node: Node) -> None:
    """Hidden tabs must disconnect, because a browser shares six connections per node among all of its tabs."""
    say("Many tabs")
    first = opened(browser, node)
    pages = [first]
    for _ in range(7):
        set_hidden(pages[-1], True)
        page = first.context.new_page()
        page.goto(f"{node.url}/#cluster")
        page.locator("#connection", has_text="live").wait_for()
        pages.append(page)
    note(f"{len(pages)} tabs are open, and the last one is live")
    set_hidden(first, False)
    first.locator("#connection", has_text="live").wait_for()
    note("a tab reconnects when it becomes visible again")
    first.context.close()


def behind_nginx(browser: Browser) -> None:
    """A single node sends small snapshots, which a buffering proxy would delay."""
    say("Behind nginx")
    with Cluster(count=1, rf=1) as cluster:
        page = browser.page()
        page.goto(f"http://127.0.0.1:{nginx.before(cluster, cluster.nodes[0])}/")
        page.locator("#connection", has_text="live").wait_for()
        states = set()
        for _ in range(40):
            page.wait_for_timeout(250)
            states.add(page.locator("#connection").inner_text())
        check(len(states) == 1, f"for 10 s, the console is {' and '.join(sorted(states))}")
        page.context.close()


# --- navigation ------------------------------------------------------------------------------------------------------


def homes(cluster: Cluster, key: str) -> list[str]:
    """The names of the key's home replicas."""
    return cluster.nodes[0].ask("GET", f"/cluster/placement?key={key}").json()["home_replicas"]


def cluster_view(page: Page, cluster: Cluster) -> None:
    say("Cluster")
    for node in cluster.nodes:
        card(page, node).wait_for()
        wait_until(f"{node.name} is shown as serving", lambda node=node: state_of(page, node) == "serving", 60)
    page.locator(".ring path[data-node]").first.wait_for()
    owners = page.evaluate("[...new Set([...document.querySelectorAll('.ring path[data-node]')].map(p => p.dataset.node))].sort()")
    check(owners == [node.name for node in cluster.nodes], f"every node has a card and owns slots on the ring: {owners}")
    shown = card(page, cluster.nodes[0]).inner_text()
    check(
        all(word in shown for word in ("Ops/s", "p99", "Keys", "Bytes", "Hints waiting", "zone east", "version")),
        "a node's card shows all expected fields",
    )
    page.get_by_label("Where does a key live?").fill("name")
    page.get_by_role("button", name="Find").click()
    page.get_by_text("In slot").wait_for()
    found = homes(cluster, "name")
    check(all(home in page.locator(".legend").first.inner_text() for home in found), f"a key is found on the ring: {found}")


def keyboard(page: Page) -> None:
    say("Keyboard")
    go(page, "cluster")
    for view in (*VIEWS[1:], VIEWS[0]):
        page.keyboard.press("ArrowRight")
        page.locator(f"#view-{view}").wait_for()
    note("the arrow keys cycle through the views and wrap around")
    page.locator("svg.ring").press("Home")
    page.keyboard.press("ArrowRight")
    page.keyboard.press("PageUp")
    slot_label = page.locator("svg.ring").get_attribute("aria-valuetext")
    check(slot_label and slot_label.startswith("slot 11: n"), f"the arrow keys move between slots: {slot_label}")
    for view in VIEWS:
        go(page, view)
        wanted = page.evaluate(f"""[...document.querySelectorAll(`{REACHABLE}`)]
            .filter(e => e.tabIndex === 0 && e.checkVisibility()).length""")
        page.locator(".skip").focus()
        stops, without_outline = set(), []
        for _ in range(wanted):
            index, outlined, html = page.evaluate(f"""() => {{ const e = document.activeElement;
                return [[...document.querySelectorAll(`{REACHABLE}`)].indexOf(e),
                    e.matches('.skip') || getComputedStyle(e).outlineStyle !== 'none', e.outerHTML.slice(0, 80)]; }}""")
            stops.add(index)
            if not outlined:
                without_outline.append(html)
            page.keyboard.press("Tab")
        check(
            len(stops) == wanted and not without_outline,
            f"{view}: Tab visibly focuses {len(stops)} of {wanted} controls {without_outline or ''}".rstrip(),
        )


# --- a node dies -----------------------------------------------------------------------------------------------------


def death_and_return(page: Page, cluster: Cluster) -> None:
    say("Node failure and recovery")
    victim = cluster.nodes[2]
    go(page, "cluster")
    victim.kill()
    began = time.monotonic()
    wait_until("the node's card shows the failure", lambda: state_of(page, victim) in ("down", "unreachable"), DEAD_WITHIN)
    note(f"after kill -9, the node's card showed the failure within {time.monotonic() - began:.1f} s")
    page.locator(".word", has_text="Degraded").wait_for(timeout=DEAD_WITHIN * 1000)
    wait_until("the node is shown as down", lambda: state_of(page, victim) == "down", 20)
    check("(1 down)" in page.title(), "the page title reports that one node is down")
    page.get_by_text("Conditional and linearizable writes fail").wait_for()
    hinted = [f"hinted/{n}" for n in range(40)]
    check(all(cluster.nodes[0].put(key, b"v").ok for key in hinted), "writes still succeed")
    wait_until("the node's card shows pending hints", lambda: int(card(page, victim).locator(".owed").inner_text().split()[-1]) > 0, 15)
    screenshot(page, "console-cluster-down.png", full_page=True)
    go(page, "keys")
    key = next(key for key in (f"fresh/{n}" for n in range(100)) if victim.name in homes(cluster, key))
    result = put(page, key, "v", condition="absent")
    check("unavailable" in result and "Nothing was written" in result, "a conditional write fails if one of the key's replicas is down")
    result = press(page, "Store without the condition")
    check(f"stores it for {victim.name}" in result, "an unconditional write succeeds and leaves a hint for the dead node")
    check("v" == cluster.nodes[1].get(key).body.decode(), "another node can read the value")
    go(page, "healing")
    page.locator("#view-healing tbody tr", has_text="n3").first.wait_for()
    page.get_by_text("not fully compared").first.wait_for(timeout=20_000)
    check(page.locator(".map .cell.unknown").count() == 32, "the map marks chunks that could not be compared as unknown")
    page.get_by_role("button", name="List the keys that differ").click()
    page.get_by_text("n1–n3 and n2–n3 could not be compared").wait_for()
    check(page.get_by_text("no key differs").count() == 0, "pairs that were not compared do not count as equal")
    check_accessible(page, "healing with a dead node")
    screenshot(page, "console-healing-down.png", full_page=True)
    victim.start()
    go(page, "cluster")
    wait_until("the node is shown as serving again", lambda: state_of(page, victim) == "serving", 30)
    wait_until("all hints are delivered", lambda: cluster.nodes[0].hints() == 0, 30)
    go(page, "events")
    for message in ("is down", "is up, at"):
        page.locator(".log li", has_text="n3").filter(has_text=message).first.wait_for()
    page.locator(".log li", has_text="hints to n3").first.wait_for(timeout=20_000)
    note("the event log shows the node's return and the hinted handoff")
    page.get_by_label("membership").uncheck()
    check(not page.locator(".log li", has_text="is down").first.is_visible(), "events can be filtered by kind")
    page.get_by_label("membership").check()


def healing(page: Page) -> None:
    say("Healing")
    go(page, "healing")
    page.get_by_role("button", name="Count differences").click()
    page.locator(".operations li", has_text="done").first.wait_for(timeout=30_000)
    page.get_by_role("button", name="Repair now").click()
    page.locator(".operations li:nth-child(2)", has_text="done").wait_for(timeout=30_000)
    check(page.locator(".operations li").count() == 2, "a dry run and a repair started from the page both finish")

    def equal() -> bool:
        page.get_by_role("button", name="Compare now").click()
        return page.get_by_text("all copies are equal").count() == 1

    wait_until("all copies are equal", equal, 30, every=0.5)
    check(page.locator(".map .cell.equal").count() == 48, "the map shows 16 equal chunks for each of the three pairs of nodes")
    page.get_by_role("button", name="List the keys that differ").click()
    page.get_by_text("no key differs").wait_for(timeout=20_000)


# --- pictures --------------------------------------------------------------------------------------------------------


def pictures(browser: Browser, node: Node) -> None:
    say("Light, dark, and 360 pixels wide")
    sizes = (("light", "light", 1280, 860), ("dark", "dark", 1280, 860), ("360", "light", 360, 740), ("360-dark", "dark", 360, 740))
    for name, scheme, width, height in sizes:
        page = opened(browser, node, color_scheme=scheme, viewport={"width": width, "height": height})
        page.wait_for_timeout(20_000 if name == "light" else 2_000)  # The charts start when the page is opened.
        for view in VIEWS:
            go(page, view)
            if view == "keys":
                get(page, "hinted/1")
            if view == "healing":
                page.locator(".map").wait_for()
            page.evaluate("scrollTo(0, 0)")
            screenshot(page, f"console-{view}-{name}.png", full_page=width < 1000)
            check_accessible(page, f"{view}, {name}")
        page.context.close()


def lost(browser: Browser, cluster: Cluster) -> None:
    """Kills the node that serves the page, so errors in the browser's log are expected."""
    page = opened(browser, cluster.nodes[0])
    card(page, cluster.nodes[2]).wait_for()
    cluster.nodes[0].kill()
    page.get_by_text("n1 does not respond").wait_for(timeout=10_000)
    other = cluster.nodes[1]
    link = page.locator("#notice a").first.get_attribute("href")
    check(link.startswith(f"//127.0.0.1:{other.http}/"), "the page reports that its node is down and links to another one")
    cluster.nodes[0].start()
    page.locator("#connection", has_text="live").wait_for(timeout=30_000)
    # The node may be live before it is ready, and the notice says so.
    page.locator("#notice").wait_for(state="hidden", timeout=30_000)
    note("the page reconnects when its node is back")


def many_nodes(browser: Browser) -> None:
    with Cluster(10, rf=3, ZONE="east") as cluster:
        page = opened(browser, cluster.nodes[0])
        cluster.nodes[9].kill()
        rows = page.locator("#view-cluster tbody tr")
        rows.filter(has_text=re.compile("unreachable|down")).wait_for()
        check(rows.count() == 10 and page.locator(".card").count() == 0, "ten nodes are shown as a table, and the dead node is marked")
        screenshot(page, "console-many.png")
        page.close()


@pytest.mark.gate
def test_first_page() -> None:
    """The console shows its cluster, loads no external resources, and logs no errors."""
    with Cluster(rf=2, ZONE="east", REQUEST_TIMEOUT="10s") as cluster, browsing() as browser:
        cluster_view(opened(browser, cluster.nodes[0]), cluster)
        browser.check_quiet(cluster.nodes[0].url)


def test_renewed_ttl() -> None:
    """An edit keeps the expiry time that another client has set in the meantime."""
    with Cluster(count=1, rf=1) as cluster, browsing(refusing="/kv") as browser:
        node = cluster.nodes[0]
        page = opened(browser, node, "keys")

        for condition in ("version", "present", ""):
            key = f"lease-{condition}"
            node.put(key, b"theirs", ttl="10m")
            get(page, key)
            edit(page, "mine")
            node.put(key, b"theirs", ttl="5h")
            renewed = datetime.datetime.fromisoformat(node.get(key).headers["A3-Expires-At"])

            assert "precondition failed" in press(page, "Store")
            if condition == "version":
                press(page, "Show the current value")
            page.locator("#condition").select_option(condition)
            press(page, "Store")

            stored = node.get(key)
            expiry = datetime.datetime.fromisoformat(stored.headers["A3-Expires-At"])
            assert stored.body == b"mine"
            assert abs(expiry - renewed) < datetime.timedelta(minutes=1), condition


def test_corrected_write() -> None:
    """After a 503, "Store without the condition" stores what the form shows by then."""
    with Cluster(rf=2) as cluster, browsing() as browser:
        node, victim = cluster.nodes[0], cluster.nodes[2]
        key = next(key for key in (f"typo{n}" for n in range(100)) if victim.name in homes(cluster, key))
        page = opened(browser, node, "keys")
        victim.kill()
        wait_until("the write is refused", lambda: "Store without the condition" in put(page, key, "wrong", "absent"), DEAD_WITHIN)

        page.locator("#key").fill("corrected")
        page.locator("#value").fill("right")
        press(page, "Store without the condition")

        assert node.get("corrected").body == b"right"
        assert node.get(key).status == 404


def test_drafts() -> None:
    """Typed text survives other keys, other edits, a slow write and an attempt to leave the page."""
    with Cluster(count=1, rf=1) as cluster, browsing() as browser:
        node = cluster.nodes[0]
        page = opened(browser, node, "keys")
        for key in ("first", "second"):
            node.put(key, b"old")

        page.get_by_role("button", name="New key").click()
        page.locator("#key").fill("third")
        page.locator("#value").fill("draft of third")
        for key in ("first", "second"):
            get(page, key)
            edit(page, f"draft of {key}")
        get(page, "first")
        screenshot(page, "console-drafts.png")

        page.get_by_role("button", name="Edit", exact=True).click()
        assert page.locator("#value").input_value() == "draft of first"
        check_accessible(page, "drafts")
        with page.expect_event("dialog") as question:
            page.evaluate("setTimeout(() => location.reload())")
        question.value.dismiss()

        press(page, "Store")
        page.locator("#drafts").get_by_role("button", name="second").click()
        press(page, "Store")
        assert [node.get(key).body for key in ("first", "second")] == [b"draft of first", b"draft of second"]

        held: list[Any] = []
        page.route("**/batch", lambda route: held.append(route))
        page.locator("#drafts").get_by_role("button", name="third").click()
        page.get_by_role("button", name="Store", exact=True).click()
        page.locator("#value").fill("typed meanwhile")
        wait_until("the write is on its way", lambda: page.evaluate("true") and held, 10)
        answer(page, held[0].continue_)
        assert node.get("third").body == b"draft of third"
        assert page.locator("#value:visible").input_value() == "typed meanwhile"
        assert not page.locator("#drafts").is_visible()


def test_expired_edit() -> None:
    """If a key expires during its edit, the form asks for a new expiry time."""
    with Cluster(count=1, rf=1) as cluster, browsing() as browser:
        node = cluster.nodes[0]
        page = opened(browser, node, "keys")
        node.put("brief", b"old", ttl="5s")
        get(page, "brief")
        edit(page, "new")
        wait_until("the key expires", lambda: node.get("brief").status == 404, 30)

        page.locator("#condition").select_option("")
        page.get_by_role("button", name="Store", exact=True).click()
        page.locator("#expiry", has_text="The key has expired").wait_for()
        screenshot(page, "console-expired.png")
        assert page.locator("#ttl:invalid").count() == 1

        page.locator("#ttl").fill("1h")
        press(page, "Store")
        assert node.get("brief").body == b"new"


def test_never_expires() -> None:
    """The field for the expiry accepts the word that it shows."""
    with Cluster(count=1, rf=1) as cluster, browsing() as browser:
        node = cluster.nodes[0]
        page = opened(browser, node, "keys")

        put(page, "lasting", "v", ttl="never")

        assert node.get("lasting").body == b"v"
        assert "A3-Expires-At" not in node.get("lasting").headers


def test_repeated_press() -> None:
    """Neither a double click, a double tap nor a held key confirms a deletion."""
    with Cluster(count=1, rf=1) as cluster, browsing() as browser:
        node = cluster.nodes[0]
        page = opened(browser, node, "keys", has_touch=True)
        node.put("kept", b"v")
        button = page.locator("#result button.danger")

        def double_tap() -> None:
            box = button.bounding_box()
            touch = ("touchStart", [{"x": box["x"] + 10, "y": box["y"] + 10}])
            session, began = page.context.new_cdp_session(page), time.time()
            # Fixed timestamps keep the taps together on a busy machine.
            for number, (kind, points) in enumerate([touch, ("touchEnd", [])] * 2):
                session.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points, "timestamp": began + number * 0.06})

        def hold_enter() -> None:
            button.focus()
            for _ in range(3):
                page.keyboard.down("Enter")
            page.keyboard.up("Enter")

        for repeat in (button.dblclick, double_tap, hold_enter):
            get(page, "kept")
            repeat()
            assert button.inner_text() == "Press again to delete"
            assert not [url for url in browser.asked if url.endswith("/batch")], repeat

        assert "deleted" in press(page, "Press again to delete")


def test_enter_on_prefix() -> None:
    """Enter lists the keys with a prefix, and opens a key that is also the prefix of others."""
    with Cluster(count=1, rf=1) as cluster, browsing() as browser:
        node = cluster.nodes[0]
        for key in ("users/ada", "users/adam"):
            node.put(key, key.encode())
        page = opened(browser, node, "keys")

        find(page, "users/")
        page.keyboard.press("Enter")
        row(page, "ada").locator("button:focus").wait_for()
        assert "no such key" not in page.locator("#result").inner_text()

        get(page, "users/ada")
        assert page.locator("pre.value").text_content() == "users/ada"


def test_finished_change() -> None:
    """Healing stops reporting a topology change once it has finished."""
    with Cluster(rf=2) as cluster, browsing() as browser:
        node, absent = cluster.nodes[0], cluster.nodes[2]
        for number in range(20):
            assert node.ask("DELETE", f"/kv/{number}").ok
        page = opened(browser, node, "healing")
        obstacle = page.get_by_text("the topology is changing")

        # The change cannot finish without this node.
        absent.kill()
        assert node.ask("PUT", "/cluster/replication-factor", b'{"rf":3}', {"Content-Type": "application/json"}).ok
        obstacle.wait_for(timeout=120_000)
        absent.start()
        wait_until("the change finishes", lambda: node.ask("GET", "/cluster/change").status == 404, 60)

        obstacle.wait_for(state="hidden", timeout=8_000)


def test_all_views() -> None:
    with Cluster(rf=2, ZONE="east") as cluster, browsing(refusing="/kv") as browser:
        node = cluster.nodes[0]
        page = opened(browser, node)
        keys(page, cluster)
        hidden_tabs(browser, node)
        keyboard(page)
        death_and_return(page, cluster)
        healing(page)
        with Load(cluster.nodes, keys=120, threads=1):
            pictures(browser, node)
        browser.check_quiet(node.url)
        lost(browser, cluster)
        behind_nginx(browser)
        many_nodes(browser)
