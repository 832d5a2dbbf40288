"""What the console shows as current is current: through faults, topology changes and the loss of its own node.

Installs the same tools as the `console` check. Leaves screenshots under target/scripts/.
"""

import json
import re
from typing import Any

from browser import Browser, browsing, check_accessible, screenshot
from cluster import Client, Cluster, wait_until
from console_page import Page, go, set_hidden
from dev_cluster import DevCluster, dev_cluster
from playwright.sync_api import expect

# The number of seconds to wait for anything. It allows for an overloaded machine.
DEADLINE = 60
SMALL_LAPTOP = {"width": 1366, "height": 650}
PHONE = {"width": 360, "height": 740}


def opened(browser: Browser, port: int, view: str) -> Page:
    expect.set_options(timeout=DEADLINE * 1000)
    page = browser.page(viewport=SMALL_LAPTOP)
    page.set_default_timeout(DEADLINE * 1000)
    page.goto(f"http://127.0.0.1:{port}/#{view}")
    return page


def order(dev: DevCluster, **request: object) -> Any:
    """Sends a request to `a3 dev`. Unlike a command, it does not wait for the nodes to notice."""
    answer = dev.ask("n1", "POST", "/dev", json.dumps(request), {"Content-Type": "application/json"})
    assert answer.ok, answer
    return answer.json()


def events(dev: DevCluster, node: str) -> list[str]:
    return [f"{event['node']} {event['text']}" for event in dev.ask(node, "GET", "/cluster/events").json()["events"]]


def test_faults() -> None:
    """Every view without fault buttons names the injected faults, and can heal them."""
    with dev_cluster() as dev, browsing() as browser:
        page = opened(browser, dev.port, "cluster")
        bar = page.get_by_role("complementary", name="Injected faults")
        expect(page.locator("#health")).to_contain_text("healthy")

        order(dev, do="clock", node=2, ms=-1000)
        expect(page.locator("#health")).to_contain_text("1 fault injected")
        expect(page.locator(".hero .word")).to_contain_text("1 fault injected")

        order(dev, do="disk", node=3, fault="full")
        expect(page.locator(".hero .said")).to_contain_text(re.compile(r"n3[^:]*full\."))
        for view in ("learn", "keys", "healing", "events", "cluster"):
            page.locator(f"#tab-{view}").click()
            expect(bar).to_contain_text("the clock of n2 is 1s behind; the disk of n3 is full")
            expect(bar).to_be_in_viewport(ratio=0.9)
        for size in (PHONE, SMALL_LAPTOP):
            page.set_viewport_size(size)
            screenshot(page, f"current-faults-{size['width']}.png")
            check_accessible(page, "the bar of faults")

        bar.get_by_role("button", name="Heal the faults").click()
        expect(bar).to_be_hidden()
        expect(page.locator("#health")).to_contain_text("healthy")


def test_read_only_token() -> None:
    """A token that cannot heal sees the faults, but no button."""
    with dev_cluster("--secure", "--nodes", "2") as dev, browsing() as browser:
        Client.token = (dev.directory / "admin.token").read_text().strip()
        token = dev.ask("n1", "POST", "/tokens", json.dumps({"name": "guest", "read": ["pub/"]})).json()["token"]
        dev.dev("slow", "n2", "20ms")

        page = opened(browser, dev.port, "cluster")
        page.locator("#token").fill(token)
        page.keyboard.press("Enter")

        bar = page.get_by_role("complementary", name="Injected faults")
        expect(bar).to_contain_text("messages to and from n2 take 20ms longer")
        expect(bar.get_by_text("requires an admin token")).to_be_visible()
        expect(bar.get_by_role("button")).to_have_count(0)


def test_verdict() -> None:
    """Healing withdraws its verdict as soon as a node goes or returns."""
    with dev_cluster() as dev, browsing() as browser:
        page = opened(browser, dev.port, "healing")
        view = page.locator("#view-healing")
        expect(view).to_contain_text("all copies are equal")
        # With a slow clock, the periodic comparison comes after the deadline.
        page.evaluate("() => { const real = Date.now, start = real(); Date.now = () => start + (real() - start) / 10; }")

        order(dev, do="kill", node=3)
        for number in range(10):
            dev.ask("n1", "PUT", f"/kv/k{number}", "v")
        expect(view.get_by_text("No hints are waiting")).to_be_hidden()
        assert "all copies are equal" not in view.inner_text()
        expect(view.locator(".map")).to_contain_text("unreachable")
        expect(page.locator(".injected")).to_contain_text("n3 is down")
        screenshot(page, "current-verdict.png")

        order(dev, do="start", node=3)
        expect(page.locator("#health")).to_contain_text("healthy")
        expect(view.get_by_text("No hints are waiting")).to_be_visible()
        expect(view.locator(".map")).not_to_contain_text(re.compile("unreachable|comparing"))


def test_aborted_join() -> None:
    """A join shows its progress and whom it waits for, and each member logs its start and its abort."""
    with dev_cluster("--rf", "3") as dev, browsing() as browser:
        page = opened(browser, dev.port, "cluster")
        change = page.get_by_role("region", name="Topology change")
        dev.dev("pause", "n3")
        order(dev, do="add")

        expect(change).to_contain_text("n4 joins")
        expect(change).to_contain_text(re.compile(r"\d+ of \d+ transferred, no report from n3"))
        expect(change).to_contain_text("Waits for n3: ")
        screenshot(page, "current-join.png")
        check_accessible(page, "a join")

        assert dev.a3("n1", "change", "--abort").returncode == 0
        expect(change).to_be_hidden()
        for node in ("n1", "n2"):
            wait_until(f"{node} logs the abort", lambda node=node: any("aborted" in line for line in events(dev, node)), DEADLINE)
            assert any(line.startswith("n4 started joining") for line in events(dev, node))
            assert not any("became a member" in line for line in events(dev, node))


def test_own_node_leaves() -> None:
    """The page says that its node has left, and links to the others."""
    with Cluster() as cluster, browsing() as browser:
        page = opened(browser, cluster.nodes[0].http, "cluster")
        expect(page.locator("#health")).to_contain_text("healthy")

        assert cluster.nodes[1].ask("POST", "/cluster/members/n1/leave").ok

        expect(page.locator("#notice")).to_contain_text("n1 has left the cluster")
        expect(page.locator("#connection")).to_contain_text("no connection")
        expect(page.locator("#notice a")).to_have_text(["n2", "n3"])
        expect(page.locator("#health")).to_contain_text("not a member")
        assert "moving" not in page.locator("#view-cluster").inner_text()
        screenshot(page, "current-left.png")


def test_own_dev_node_leaves() -> None:
    """Under `a3 dev` the page moves on, and the faults of the node leave with it."""
    with dev_cluster() as dev, browsing() as browser:
        page = opened(browser, dev.port, "events")
        order(dev, do="slow", node=1, ms=1)
        expect(page.locator("#health")).to_contain_text("1 fault injected")

        assert dev.ask("n2", "POST", "/cluster/members/n1/leave").ok

        expect(page.locator(".toast")).to_contain_text("n1 has left the cluster, so this page has moved")
        expect(page.locator(".log")).to_contain_text(re.compile(r"finished leaving.*has left the cluster.*started leaving"))
        expect(page.locator("#health")).to_contain_text("healthy")
        screenshot(page, "current-events.png")


def test_own_dev_node_leaves_unseen() -> None:
    """A tab that was hidden while its node left learns the reason from the next node."""
    with dev_cluster() as dev, browsing() as browser:
        page = opened(browser, dev.port, "network")
        expect(page.locator("#view-network")).to_be_visible()
        set_hidden(page, True)

        assert dev.ask("n2", "POST", "/cluster/members/n1/leave").ok

        def has_left() -> bool:
            state = dev.ask("n2", "POST", "/dev", json.dumps({"do": "ls"}), {"Content-Type": "application/json"}).json()
            return bool(state["nodes"][0]["left"])

        wait_until("n1 has left", has_left, DEADLINE)
        set_hidden(page, False)

        toast = page.locator(".toast", has_text="so this page has moved")
        assert "n1 has left the cluster" in toast.inner_text()


def test_load_curves() -> None:
    """A curve goes on while another view is open, and starts again after a time without snapshots."""
    with Cluster(1, rf=1) as cluster, browsing() as browser:
        page = opened(browser, cluster.nodes[0].http, "cluster")
        curve = page.locator(".curve polyline")

        def samples() -> int:
            return len(curve.get_attribute("points").split())

        before = samples()
        go(page, "events")
        # Waits for five snapshots.
        page.evaluate("""async () => {
            const injected = await import('./console/injected.js');
            let calls = 0;
            await new Promise(resolve => injected.subscribe(() => ++calls > 5 && resolve()));
        }""")
        go(page, "cluster")
        assert samples() >= before + 5

        set_hidden(page, True)
        set_hidden(page, False)
        wait_until("the curve starts again", lambda: samples() < 5, DEADLINE)


def test_workload() -> None:
    """The clients' table has the totals of `a3 dev load`, and marks only the faults that took effect."""
    with dev_cluster("--rf", "3") as dev, browsing() as browser:
        page = opened(browser, dev.port, "network")
        dev.dev("load", "on")

        order(dev, do="heal")
        order(dev, do="drop", node=2)
        order(dev, do="cut", node=3)
        marks = order(dev, do="cut", node=3)["load"]["marks"]
        assert [mark["text"] for mark in marks] == ["cut n3"]

        def results() -> Any:
            return order(dev, do="ls")["load"]["ways"][-1]

        wait_until("a write has an unknown outcome", lambda: results()["unknown"], DEADLINE)
        dev.dev("load", "off")

        def shows_results() -> bool:
            add, row = results(), page.locator(".clients tr[data-key='add']").inner_text()
            return f"({add['unknown']:,} unknown)" in row and f"0 of {add['acknowledged']:,}" in row

        wait_until("the table shows unknown outcomes and totals", shows_results, DEADLINE)
        for size in (PHONE, SMALL_LAPTOP):
            page.set_viewport_size(size)
            screenshot(page, f"current-workload-{size['width']}.png", full_page=True)
            check_accessible(page, "the clients")
