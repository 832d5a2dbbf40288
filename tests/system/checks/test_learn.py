"""The console of an `a3 dev` cluster in headless Chromium: timelines, faults, clients, lessons and challenges.

With `--picture docs/images`, the `views` case first saves learn.png, console.png and console-timeline.png there.

Installs the same tools as the `console` check. Leaves screenshots under target/scripts/.
"""

import argparse
import contextlib
import functools
import os
import pathlib
import re
import shutil
import time
import urllib.parse
from typing import Any

from browser import Browser, browsing, check_accessible, screenshot
from cluster import ROOT, Cluster, adjacent_ports, check, debian, note, program, run, say, spawn, wait_until
from dev_console import DEADLINE, LAPTOP, NODES, Dev, Locator, Page, dev_cluster, drawn, go, inject, opened, passes, press

# A short lesson with a fault and a question.
LESSON = 4
# Scaled to the 830 px of a page on GitHub, the console's 11 px text still measures 10 px.
FIGURE = {"width": 900, "height": 768}
PHONE = {"width": 360, "height": 740}
HOSTILE = "</text><img src=x onerror=window.hurt=1><style>*{display:none}</style>&\"'"
RESPONSE = r"n\d responds \d"
OWN_LESSON = """# My lesson

Another client changes the value.

    $ a3 put mine blue
    $ a3 get mine
    ~ green

Now it is green.
"""


def line(page: Page, verb: str, a: int, b: int) -> Locator:
    return page.get_by_role("button", name=f"{verb} the link between n{a} and n{b}")


def card(page: Page, node: int) -> Locator:
    return page.locator(f".views li[data-key='{node}']")


def healed(page: Page) -> None:
    press(page, "Heal all")
    wait_until("all faults are cleared", lambda: page.locator(".faulty:visible, .line.cut:visible").count() == 0, DEADLINE)


def cut_off(page: Page, node: int) -> None:
    inject(page, node, "Cut off")
    page.get_by_role("button", name="Reconnect").wait_for()


def request(page: Page, method: str, node: int = 1, level: str = "quorum") -> None:
    """Sends a request with the form, and waits until its response is drawn."""
    before = drawn(page, RESPONSE).count()
    page.get_by_role("combobox", name="To node").select_option(str(node))
    page.get_by_role("combobox", name="Level").select_option(level)
    page.get_by_role("button", name=method, exact=True).press("Enter")
    drawn(page, RESPONSE).nth(before).wait_for(state="attached")


def legible(page: Page, name: str) -> None:
    """Checks the current view at phone and laptop sizes, in dark and light mode."""
    for size in (PHONE, LAPTOP):
        page.set_viewport_size(size)
        for scheme in ("dark", "light"):
            page.emulate_media(color_scheme=scheme)
            page.evaluate("scrollTo(0, 0)")
            screenshot(page, f"learn-{name}-{size['width']}-{scheme}.png", full_page=size is PHONE)
            check_accessible(page, f"{name}, {scheme}")


def fits(page: Page, selector: str) -> None:
    box = page.locator(f"{selector}:visible").bounding_box()
    check(box["y"] + box["height"] <= LAPTOP["height"], f"{selector} is visible without scrolling")


def way(page: Page, name: str) -> Locator:
    return page.locator(f".clients tr[data-key='{name}']")


def seconds_until(shown: Locator, began: float) -> float:
    wait_until(f"the page shows {shown}", shown.count, DEADLINE)
    return time.monotonic() - began


def start_clients(page: Page) -> None:
    go(page, "network")
    press(page, "Start the clients")
    way(page, "one").locator("path.answered[d*='M1 ']").wait_for(state="attached")


def has_case(page: Page, kind: str, operations: int) -> bool:
    way(page, "one").locator(f"button.{kind}").click()
    return page.locator(".case .operation").count() == operations


def clients(page: Page) -> None:
    say("Cutting and restoring links")
    start_clients(page)
    way(page, "quorum").locator(".now", has_text="answered").wait_for()
    began = time.monotonic()
    line(page, "Cut", 1, 3).click()
    took = seconds_until(page.locator(".marks text", has_text="cut"), began)
    note(f"clicking a link cuts it, and the table marks the cut after {took:.1f} s")
    began = time.monotonic()
    line(page, "Cut", 2, 3).press("Enter")
    took = seconds_until(way(page, "quorum").locator(".now", has_text=re.compile("refused at .*n3")), began)
    note(f"pressing Enter cuts n3's other link, and the table shows rejected requests after {took:.1f} s")
    card(page, 3).get_by_text("n1 cannot tell a cut from a crash").wait_for()
    check(page.locator("#view-network .host.running").count() == NODES, "the diagram shows n3 running although n1 cannot reach it")
    for kind, operations in (("old", 2), ("lost", 4)):
        wait_until(f"the latest '{kind}' anomaly is shown", functools.partial(has_case, page, kind, operations), DEADLINE)
    note("clicking an anomaly count shows the latest example")
    way(page, "quorum").locator(".latency", has_text=re.compile(r"\d m?s")).wait_for()
    legible(page, "network")
    began = time.monotonic()
    line(page, "Restore", 1, 3).click()
    took = seconds_until(way(page, "quorum").locator(".now", has_text="answered"), began)
    note(f"clicking a link restores it, and the table shows successful requests after {took:.1f} s")
    zeros = [way(page, "quorum").locator("button.old").inner_text(), way(page, "conditional").locator("button.lost").inner_text()]
    check(zeros == ["0", "0"], f"quorum reads were never stale, and conditional writes lost no increments {zeros}")
    check(way(page, "add").locator("button.lost").inner_text() == "0", "no server-side increment was lost")
    press(page, "Stop the clients")


def faults(page: Page) -> None:
    say("Other faults")
    picture = page.locator("#view-network .net")
    for name, shown in (("Fill disk", "disk full"), ("Freeze disk", "disk frozen")):
        inject(page, 3, name)
        wait_until(
            f"n3's card shows '{shown}'",
            lambda shown=shown: page.request.put(page.url.partition("#")[0] + "kv/k") and shown in card(page, 3).inner_text(),
            DEADLINE,
        )
        picture.get_by_text(shown).wait_for()
        screenshot(page, "learn-sick.png")
        inject(page, 3, "Fix disk")
        note(f"{name}: the card shows '{shown}'")
    for name in ("Drop response", "Keep response"):
        inject(page, 3, name)
    for name, shown in (("Slow down", "+200 ms"), ("Clock ahead", "clock +90 s"), ("Pause", "paused")):
        inject(page, 2, name)
        picture.get_by_text(shown).first.wait_for()
        note(f"{name}: the picture shows '{shown}'")
    healed(page)
    note("'Heal all' clears every fault")


def setup(page: Page) -> None:
    say("A first lesson on a cluster with two copies")
    page.locator("#tab-learn").click()
    page.locator(".lessons a").first.click()
    slide = page.locator(".slide")
    slide.get_by_text("This cluster keeps two copies").wait_for()
    check(slide.locator(".guess").count() == 0, "the page offers to add a third replica before it asks a question")
    screenshot(page, "learn-setup.png")
    press(slide, "Change to three copies")
    slide.locator(".guess button").first.click()
    check(passes(slide), "the button adds the replica, and the first step passes")
    screenshot(page, "learn-first-step.png")
    page.get_by_role("link", name="All lessons").click()
    page.locator("#tab-network").click()


def two_copies(page: Page, dev: Dev) -> None:
    say("Clients on a cluster with two copies")
    start_clients(page)
    inject(page, 3, "Kill")
    for name in ("linearizable", "conditional", "add"):
        way(page, name).locator(".now", has_text="refused at n1, n2 and n3").wait_for()

    def counts() -> list[int]:
        return [one["acknowledged"] for one in dev.ask({"do": "ls"})["load"]["ways"]]

    before = counts()
    wait_until(
        "every kind of client keeps making progress",
        lambda: all(now > then + 3 for now, then in zip(counts(), before, strict=True)),
        DEADLINE,
    )
    note("clients that need both replicas fail for some keys and succeed for others")
    screenshot(page, "learn-two-copies.png", full_page=True)
    press(page, "Heal, and keep three copies")
    page.get_by_text("This cluster keeps two copies of each key").wait_for(state="hidden")
    way(page, "add").locator(".now", has_text="answered").wait_for()
    note("the button adds a third replica, and the clients restart")


def stale_read(page: Page) -> None:
    request(page, "Put", level="all")
    cut_off(page, 3)
    request(page, "Put")
    drawn(page, "as a hint for n3").first.wait_for(state="attached")
    request(page, "Get")
    request(page, "Get", 3, "one")


def handoff(page: Page) -> None:
    healed(page)
    drawn(page, "n3 stores green").wait_for(state="attached")


def stepping(page: Page, dev: Dev) -> None:
    say("Stepping through a timeline")
    events = dev.ask({"do": "timeline", "key": "color"})["timeline"]["events"]
    stale = next(index for index, event in enumerate(events) if event.get("anomaly") == "stale-read")
    sentence = page.locator(".sentences [aria-current]:visible")
    page.locator(".stage:visible").press("Home")
    for event in events[: stale + 1]:
        assert event["text"] in sentence.inner_text()
        page.keyboard.press("ArrowRight")
    page.keyboard.press("ArrowLeft")
    check("stale read" in sentence.inner_text().lower(), "the arrow keys step through the events, and the stale read is marked")
    legible(page, "stepping")
    page.keyboard.press("End")
    page.get_by_role("button", name="Live", pressed=True).wait_for()


def conditions(page: Page) -> None:
    say("Conditional writes and a delete")
    condition = page.get_by_role("combobox", name="Condition")
    for label, status in (("if absent", "412"), ("if still green (v2)", "200"), ("if still green (v2)", "412")):
        condition.select_option(label=label)
        request(page, "Put")
        check(status in page.locator(".response:visible").inner_text(), f"{label}: {status}")
    condition.select_option("")
    request(page, "Delete")
    drawn(page, "tombstone").first.wait_for(state="attached")
    with page.expect_download() as saved:
        press(page, "Save as SVG")
    check("<svg" in saved.value.path().read_text(), "the picture can be saved")


def hostile(page: Page, dev: Dev) -> None:
    say("Hostile keys and values")
    values = (HOSTILE.encode(), b"<style>", bytes(range(256)), "\x1b\u202e\uffff".encode(), b"x" * 2**20)
    for key in (HOSTILE.encode(), b"\xff\x01/%", b"k" * 1000):
        path = urllib.parse.quote(key, safe="")
        check(all(page.request.put(f"{dev.url(1)}/kv/{path}", data=value).ok for value in values), "another client stores the values")
        page.get_by_label("Recent keys").select_option(dev.ask({"do": "keys"})[0]["path"])
        wait_until("the other client's writes are drawn", lambda: drawn(page, RESPONSE).count() == len(values), DEADLINE)
        request(page, "Get")
        check(
            page.locator("main :is(img, style, parsererror)").count() == 0 and not page.evaluate("window.hurt"),
            "keys and values are rendered as plain text",
        )
        check_accessible(page, "a hostile key")
    page.get_by_role("textbox", name="Key", exact=True).fill("unknown")
    page.keyboard.press("Enter")
    page.locator("#view-timeline").get_by_text("Nothing is recorded yet").wait_for()


def glossary(page: Page, dev: Dev) -> None:
    say("Glossary")
    known = {name for entry in dev.ask({"do": "words"}) for name in (entry["word"], *entry["also"])}
    used = set(page.locator(".term").evaluate_all("terms => terms.map(term => term.dataset.word)"))
    check(used and used <= known, f"the glossary defines all {len(used)} terms on the page {used - known or ''}".rstrip())
    way(page, "quorum").locator(".term").focus()
    check("quorum" in page.get_by_role("tooltip").inner_text(), "a term shows its tooltip on keyboard focus")


def lesson(page: Page, dev: Dev) -> None:
    say("A lesson")
    text = dev.ask({"do": "lessons"})[LESSON - 1]
    page.locator("#tab-learn").click()
    page.get_by_role("link", name=text["title"]).click()
    slide = page.locator(".slide")
    for number, step in enumerate(text["steps"], 1):
        page.get_by_text(f"Step {number} of").wait_for()
        question = step["question"]
        if question:
            check(
                slide.get_by_role("button", name="Run", exact=True).is_disabled(),
                f"step {number} cannot run until its question is answered",
            )
            wrong = (question["answer"] + 1) % len(question["options"])
            slide.locator(".guess button").nth(wrong).click()
        check(passes(slide), f"step {number} passes")
        if question:
            is_marked = slide.locator(".guess button").nth(question["answer"]).get_attribute("class") == "right"
            check(is_marked and "Not quite" in slide.inner_text(), "a wrong guess is corrected")
            screenshot(page, "learn-lesson.png", full_page=True)
        if number < len(text["steps"]):
            page.keyboard.press("Enter")
            check(page.evaluate("!!document.activeElement.closest('.slide')"), "Next keeps the focus in the lesson")
    drawn(page, "stores").first.wait_for(state="attached")
    legible(page, "lesson")
    check(any(step["question"] for step in text["steps"]), f"lesson {LESSON} included a question")


def own_node(page: Page, dev: Dev) -> None:
    say("Killing the node that serves the page")
    go(page, "network")
    inject(page, 1, "Kill")
    page.wait_for_url(f"{dev.url(2)}/#network")
    page.locator("#view-network .host.dead", has_text="n1").wait_for()
    note("the button kills n1, and the page continues on n2")
    dev.ask({"do": "kill", "node": 2}, node=3)
    page.wait_for_url(f"{dev.url(3)}/#network")
    page.locator("#view-network .host.dead", has_text="n2").wait_for()
    note("another client kills n2, and the page continues on n3")
    inject(page, 3, "Kill")
    page.get_by_text("n3 is the last node").wait_for()
    inject(page, 1, "Start")
    page.locator("#view-network .host.running", has_text="n1").wait_for()
    note("the page refuses to kill the last node, and can start another one")


def plain_node(browser: Browser) -> None:
    say("A node started with a3 serve")
    with Cluster(count=1, rf=1) as cluster:
        node, before = cluster.nodes[0], len(browser.asked)
        page = opened(browser, f"{node.url}/#learn")
        page.locator("article[aria-label='Node n1']").wait_for()
        tabs, dev_requests = page.get_by_role("tab").all_inner_texts(), [url for url in browser.asked[before:] if "/dev" in url]
        check(
            tabs == ["Cluster", "Keys", "Healing", "Events"] and not dev_requests,
            f"the console shows no dev tabs and loads no dev files {dev_requests or ''}".rstrip(),
        )
        paths = ["/dev", *(f"/console/dev/{name}" for name in os.listdir(os.path.join(ROOT, "console", "dev")))]
        statuses = {node.ask("GET", path, timeout=DEADLINE).status for path in paths}
        statuses.add(node.ask("POST", "/dev", b'{"do":"heal"}', {"Content-Type": "application/json"}, DEADLINE).status)
        check(statuses == {404}, f"/dev and its {len(paths) - 1} files return 404 {statuses}")
        page.context.close()


def console_picture(page: Page, folder: str) -> None:
    start_clients(page)
    page.locator("#tab-cluster").click()
    page.wait_for_timeout(45_000)
    shutil.copy(screenshot(page, "console.png", full_page=True), folder)


def picture(page: Page, folder: str) -> None:
    """Takes the screenshot learn.png, pausing between faults so that the chart fills with data."""
    start_clients(page)
    page.wait_for_timeout(12_000)
    inject(page, 3, "Cut off")
    page.wait_for_timeout(13_000)
    press(page, "Heal all")
    page.wait_for_timeout(17_000)
    inject(page, 3, "Cut off")
    page.mouse.move(0, 0)
    page.wait_for_timeout(16_000)
    box = page.locator(".panel", has=page.locator(".clients")).bounding_box()
    clip = {"x": 0, "y": 0, "width": FIGURE["width"], "height": box["y"] + box["height"] + 15}
    shutil.copy(screenshot(page, "learn.png", clip=clip, full_page=True), folder)


def test_node_names() -> None:
    """The lesson on Paxos names the key's real proposer in its text and in its commands."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#learn/17")
        proposer, _, acceptor = page.request.get(f"{dev.url(1)}/cluster/placement?key=tickets").json()["home_replicas"]
        slide = page.locator(".slide")

        check(passes(slide), "the first step passes")
        check(f"the first one, {proposer}," in slide.inner_text(), f"the step's explanation names {proposer}")

        press(slide, "Next")
        page.reload()
        slide.get_by_text(f"--host {proposer}").wait_for()
        slide.get_by_text(f"grep {acceptor}").wait_for()
        check(passes(slide), f"after a reload, the next step runs with {proposer} and {acceptor}")


def test_verdict() -> None:
    """In a short window, a long step does not push the timeline's requests and their verdicts under the header."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#learn/8", viewport={"width": 1366, "height": 680})
        slide = page.locator(".slide")

        for step in dev.ask({"do": "lessons"})[7]["steps"]:
            if step.get("question"):
                slide.locator(".guess button").first.click()
            check(passes(slide), "the step passes")

            if step.get("question"):
                screenshot(page, "learn-verdict.png")
                header = page.locator(".top").bounding_box()
                check(page.locator(".beside .stage").bounding_box()["y"] >= header["height"], "the timeline is below the header")
            slide.locator(".primary").click()


def test_views(options: argparse.Namespace) -> None:
    """Faults, clients, a lesson, and the page's failover to another node."""
    if options.picture:
        debian("fonts-roboto-unhinted", "/usr/share/fonts/truetype/roboto")
        with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
            page = opened(browser, dev.url(1))
            stale_read(page)
            handoff(page)
            page.set_viewport_size(FIGURE)
            shutil.copy(screenshot(page, "console-timeline.png"), options.picture)
            picture(page, options.picture)
        with dev_cluster() as dev, browsing() as browser:
            console_picture(opened(browser, dev.url(1), viewport=FIGURE), options.picture)
    with dev_cluster() as dev, browsing() as browser:
        two_copies(opened(browser, dev.url(1)), dev)
    with browsing(refusing="/dev") as browser:
        with dev_cluster() as dev:
            page = opened(browser, dev.url(1))
            setup(page)
            clients(page)
            glossary(page, dev)
            faults(page)
            lesson(page, dev)
            browser.check_quiet(dev.url(1))
            own_node(page, dev)
            page.context.close()
        plain_node(browser)


def test_timeline() -> None:
    """The main view: requests, faults, stepping, and hostile keys."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing(refusing="/dev") as browser:
        page = opened(browser, dev.url(1))
        page.get_by_text("Home replicas: ").wait_for()
        legible(page, "empty")
        stale_read(page)
        handoff(page)
        legible(page, "timeline")
        fits(page, ".workbench")
        stepping(page, dev)
        conditions(page)
        hostile(page, dev)
        browser.check_quiet(dev.url(1))


def test_first_experiment() -> None:
    """With two copies, the preselected node has one. Once it is cut off, Healing claims nothing about its rows."""
    with dev_cluster("--rf", "2") as dev, browsing() as browser:
        page = opened(browser, dev.url(1))

        def homes(key: str) -> list[str]:
            return sorted(page.request.get(f"{dev.url(1)}/cluster/placement?key={key}").json()["home_replicas"])

        key = next(key for key in map(str, range(1000)) if homes(key) == ["n1", "n2"])
        page.get_by_role("textbox", name="Key", exact=True).fill(key)
        page.keyboard.press("Enter")
        picker = page.get_by_role("combobox", name="Selected node")
        wait_until("a home replica is preselected", lambda: picker.input_value() == "2", DEADLINE)

        press(page, "Cut off")
        page.get_by_role("button", name="Reconnect").wait_for()
        request(page, "Put")
        drawn(page, "as a hint for n2").first.wait_for(state="attached")
        screenshot(page, "first-experiment.png")

        go(page, "healing")
        page.get_by_text(re.compile("last verified: .* n2 unknown +n3 (?!unknown)")).wait_for()
        screenshot(page, "first-experiment-healing.png")


def test_long_timeline() -> None:
    """A long timeline stays legible, can jump to an anomaly that is out of view, and can show all events."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing(refusing="/dev") as browser:
        page = opened(browser, dev.url(1), viewport={"width": 1100, "height": 768})
        stale_read(page)
        handoff(page)
        for number in range(30):
            assert page.request.put(f"{dev.url(1)}/kv/color", data=f"shade {number}").ok
        drawn(page, "responds 200: shade 29").wait_for(state="attached")

        sizes = page.locator(".stage:visible text").evaluate_all(
            "labels => labels.map(label => parseFloat(getComputedStyle(label).fontSize) * label.getScreenCTM().a)"
        )
        check(min(sizes) >= 10, f"the smallest text is {min(sizes):.1f} px high")

        footnote = page.locator(".stage:visible text", has_text="was acknowledged before")
        footnote.wait_for(state="hidden")
        screenshot(page, "learn-long-live.png")
        press(page, "Show stale read")
        footnote.wait_for()
        legible(page, "long")

        check(drawn(page, "sends PUT shade").count() == 30, "every write is drawn")
        press(page, "All events")
        wait_until("older messages are drawn", lambda: drawn(page, "gets an acknowledgment").count() >= 30, DEADLINE)
        browser.check_quiet(dev.url(1))


def test_seven_nodes() -> None:
    """With seven nodes, the views stay legible and their results fit on a laptop screen."""
    with dev_cluster("--rf", "5", nodes=7) as dev, browsing(refusing="/dev") as browser:
        page = opened(browser, dev.url(1))
        request(page, "Put")
        for node, fault in ((2, "Slow down"), (2, "Clock behind"), (5, "Kill")):
            inject(page, node, fault)
        cut_off(page, 3)
        for method, node in (("Put", 4), ("Get", 6), ("Get", 7)):
            request(page, method, node)
        legible(page, "timeline-7")
        fits(page, ".sentences [aria-current]")
        start_clients(page)
        legible(page, "network-7")
        fits(page, ".clients table")
        browser.check_quiet(dev.url(1))


def test_challenge(tmp_path: pathlib.Path) -> None:
    """A user's own lesson runs, and a challenge is solved by clicking."""
    (tmp_path / "own.md").write_text(OWN_LESSON)
    with dev_cluster("--rf", str(NODES), "--lesson", str(tmp_path / "own.md")) as dev, browsing(refusing="/dev") as browser:
        page = opened(browser, f"{dev.url(1)}/#learn")
        slide = page.locator(".slide")
        page.get_by_role("link", name="My lesson").wait_for()
        legible(page, "contents")
        page.get_by_role("link", name="My lesson").click()
        press(slide, "Run")
        slide.get_by_text("trying again").wait_for()
        page.request.put(f"{dev.url(1)}/kv/mine", data="green")
        slide.get_by_role("button", name="All lessons").wait_for()
        check(re.search(r"tr(y|ies):\nblue\n# after .*\ngreen", slide.inner_text()), "every attempt of a retried command is shown")
        drawn(page, "stores green").first.wait_for(state="attached")
        press(slide, "All lessons")
        page.get_by_role("link", name=next(one["title"] for one in dev.ask({"do": "lessons"}) if one["challenge"])).click()
        check(passes(slide), "the challenge is set up")
        for name in ("Next", "Check"):
            press(slide, name)
        slide.get_by_text("The last check failed.").wait_for()
        page.reload()
        slide.get_by_text("The last check failed.").wait_for()
        press(slide, "Hint")
        check(slide.locator(".hint").count() == 1, "an empty attempt fails, and hints come one at a time")
        drawn(page, RESPONSE).first.wait_for(state="attached")
        stale_read(page)
        legible(page, "challenge")
        press(slide, "Check")
        slide.get_by_text("Check passed.").wait_for()
        browser.check_quiet(dev.url(1))


def value_of(page: Page, dev: Dev, key: str, node: int = 1) -> str | None:
    response = page.request.get(f"{dev.url(node)}/kv/{key}")
    return str(response.text()) if response.ok else None


def test_tap() -> None:
    """A tap on Put or Delete goes to the key in the field, even if Enter was not pressed."""
    with dev_cluster() as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#timeline/first", has_touch=True, is_mobile=True, viewport=PHONE)
        field = page.get_by_role("textbox", name="Key", exact=True)
        for key in ("first", "third"):
            page.request.put(f"{dev.url(1)}/kv/{key}", data="kept")

        page.get_by_role("textbox", name="Value").fill("tapped")
        for key, method in (("second", "Put"), ("third", "Delete")):
            field.fill(key)
            with page.expect_request(lambda request: '"do":"send"' in (request.post_data or "")) as sent:
                page.get_by_role("button", name=method, exact=True).tap()
            assert sent.value.post_data_json["key"] == key
            page.locator(".response:visible", has_text=re.compile(RESPONSE)).wait_for()
        assert [value_of(page, dev, key) for key in ("first", "second", "third")] == ["kept", "tapped", None]

        field.fill("")
        page.get_by_role("button", name="Put", exact=True).tap()
        assert page.locator(".chooser input:invalid:focus").count() == 1
        assert value_of(page, dev, "third") is None


def test_move_with_drafts() -> None:
    """If its node is killed, the page takes the text of its forms along, and says why it has moved."""
    with dev_cluster("--rf", "5", nodes=5) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#timeline/color")
        request(page, "Put", level="all")
        page.get_by_role("textbox", name="Value").fill("typed")
        page.get_by_role("combobox", name="Level").select_option("one")
        page.get_by_role("combobox", name="Condition").select_option(label="if still blue (v1)")

        go(page, "keys")
        page.get_by_role("button", name="New key").click()
        page.locator("#key").fill("fresh")
        page.locator("#value").fill("a new key")
        press(page.locator("#view-keys table"), "color")
        press(page, "Edit")
        text = f"{HOSTILE} #é%\nsecond line"
        page.locator("#value").fill(text)

        dev.ask({"do": "kill", "node": 1}, node=2)
        page.wait_for_url(f"{dev.url(2)}/#keys/color")
        page.get_by_text("n1 stopped responding, so this page has moved to n2.").wait_for()
        assert page.locator("#value:visible").input_value() == text
        screenshot(page, "learn-moved.png")

        page.goto(f"{dev.url(2)}/#timeline/color")
        drawn(page, RESPONSE).first.wait_for(state="attached")
        shown = [page.locator(f"#view-timeline [name={name}]").input_value() for name in ("node", "level", "value")]
        assert shown == ["2", "one", "typed"]
        assert page.locator("#view-timeline [name=condition] :checked").inner_text() == "if still blue (v1)"

        inject(page, 2, "Kill")
        page.get_by_text("n2 was killed, so this page has moved to n3.").wait_for()
        assert page.get_by_role("combobox", name="To node").input_value() == "3"
        assert page.get_by_role("textbox", name="Value").input_value() == "typed"

        go(page, "keys")
        press(page, "Store")
        page.locator("#result h3", has_text=re.compile("stored.*color")).wait_for()
        press(page.locator("#drafts"), "fresh")
        press(page, "Store")
        page.locator("#result h3", has_text=re.compile("stored.*fresh")).wait_for()
        assert [value_of(page, dev, key, 3) for key in ("color", "fresh")] == [text, "a new key"]


def test_large_draft() -> None:
    """The page stays on its dead node rather than leave a draft behind."""
    with dev_cluster() as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#keys")
        page.locator("#tab-network").wait_for()
        page.get_by_role("button", name="New key").click()
        text = "é" * 200_000
        page.locator("#value").fill(text)

        dev.ask({"do": "kill", "node": 1}, node=2)

        page.get_by_text("so the page stays here").wait_for()
        assert page.locator("#value").input_value() == text


def test_double_click() -> None:
    """A double click adds one node."""
    with dev_cluster(nodes=1) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#network")
        # The ports of another node are not reserved, so the orders are only counted.
        orders: list[str] = []
        page.route("**/dev", lambda route: orders.append(route.request.post_data_json["do"]))

        page.get_by_role("button", name="Add a node").dblclick()
        press(page, "Heal all")

        wait_until("the last order is sent", lambda: page.evaluate("true") and "heal" in orders, DEADLINE)
        assert orders.count("add") == 1


def test_stale_example() -> None:
    """The example of a stale read shows two different values, although both sides of a cut count at the same pace."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, dev.url(1))
        start_clients(page)
        cut_off(page, 3)
        count = way(page, "one").locator("button.old")

        for _ in range(5):
            before = count.inner_text()
            count.filter(has_not_text=re.compile(f"^{before}$")).click()
            example = page.locator(".case").inner_text()
            values = re.findall(r"(?:writes|reads) (\d+(?: \(addition \d+\))?)", example)
            assert len(set(values)) == 2, example
        screenshot(page, "learn-stale-example.png", full_page=True)


def test_response_line() -> None:
    """The line below the form has the result of the form's own request."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, dev.url(1))
        response = page.locator(".response:visible")
        request(page, "Put")
        response.filter(has_text="n1 responds 201").wait_for()

        page.request.get(f"{dev.url(2)}/kv/color")
        drawn(page, "n2 responds 200").wait_for(state="attached")
        assert "n1 responds 201" in response.inner_text()

        page.get_by_role("combobox", name="To node").select_option("3")
        for fault, state in (("pause", "n3 is paused"), ("kill", "n3 is not running")):
            dev.ask({"do": fault, "node": 3})
            wait_until(f"{fault} takes effect", lambda: dev.ask({"do": "ls"})["nodes"][2]["state"] != "running", DEADLINE)
            press(page, "Get")
            response.filter(has_text=f"The GET was not sent: {state}").wait_for()
            assert not page.locator(".toast").is_visible()
        screenshot(page, "learn-response.png")

        request(page, "Get", 2)
        response.filter(has_text="n2 responds 200").wait_for()


def test_former_member() -> None:
    """A node's lane ends when it leaves, and later timelines have none for it."""
    with dev_cluster("--rf", str(NODES), nodes=4) as dev, browsing() as browser:
        page = opened(browser, dev.url(1))
        lanes = page.locator(".stage:visible .names > text")
        keys = (f"k{number}" for number in range(1000))
        key = next(key for key in keys if "n4" in page.request.get(f"{dev.url(1)}/cluster/placement?key={key}").json()["home_replicas"])
        page.goto(f"{dev.url(1)}/#timeline/{key}")
        request(page, "Put", level="all")

        run(program(), "leave", "n4", "--yes", "--wait", "--host", str(dev.port))
        since_ms = int(time.time() * 1000) + 1
        drawn(page, "n4 leaves the cluster").wait_for(state="attached")
        request(page, "Put", level="all")
        screenshot(page, "learn-former-member.png")

        later = dev.ask({"do": "timeline", "key": key, "since_ms": since_ms})["timeline"]
        assert later["nodes"] == ["n1", "n2", "n3"]
        assert "n4" not in {event["node"] for event in later["events"]}

        page.goto(f"{dev.url(1)}/#timeline/later")
        page.locator("#view-timeline").get_by_text("Nothing is recorded yet").wait_for()
        request(page, "Put")
        assert lanes.all_text_contents() == ["clients", "n1", "n2", "n3"]


def stays_on_its_node(page: Page, dev: Dev) -> None:
    """Tries every action that would navigate to another node, on a page that can reach only n1."""
    origin = page.url.partition("#")[0]
    page.locator("#tab-network").wait_for()
    go(page, "cluster")
    page.locator("article[aria-label='Node n2'] a").click()
    page.get_by_text(f"{dev.port + 1} is down, or your browser cannot reach it").wait_for()

    go(page, "network")
    card(page, 3).get_by_role("link").click()
    page.get_by_text(f"{dev.port + 2} is down, or your browser cannot reach it").wait_for()
    for fault in ("Kill", "Pause"):
        inject(page, 1, fault)
        page.get_by_text("n1 serves this page").wait_for()
    screenshot(page, "learn-forwarded-kill.png")

    # The second step of this lesson kills n1.
    page.goto(f"{origin}#learn/16")
    slide = page.locator(".slide")
    slide.locator(".guess button").first.click()
    check(passes(slide), "the first step passes")
    press(slide, "Next")
    slide.locator(".guess button").first.click()
    press(slide, "Run")
    page.locator("#notice", has_text="a3 dev start n1").wait_for()
    screenshot(page, "learn-forwarded-lesson.png")

    wait_until("the step finishes", lambda: not dev.ask({"do": "ls"}, node=2)["step"]["running"], DEADLINE)
    dev.ask({"do": "start", "node": 1}, node=2)
    slide.get_by_role("button", name="Next lesson").wait_for()
    check(page.url.startswith(origin) and len(page.context.pages) == 1, "the page stays on n1, and the lesson continues")
    page.context.close()


def test_strangers() -> None:
    """The page does not move to another server that answers on a node's port."""
    readable = {"Access-Control-Allow-Origin": "*", "Access-Control-Expose-Headers": "*"}
    strangers = {"A web server": readable, "A node of another cluster": {**readable, "A3-Cluster": "0" * 32}}

    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        for name, headers in strangers.items():
            say(name)
            page = opened(browser, f"{dev.url(1)}/#network")
            for node in (2, 3):
                page.context.route(f"{dev.url(node)}/**", functools.partial(answer_as_stranger, headers))

            card(page, 3).get_by_role("link").click()
            page.get_by_text(f"{dev.port + 2} is down, or your browser cannot reach it").wait_for()
            inject(page, 1, "Kill")
            page.get_by_text("n1 serves this page").wait_for()

            page.context.unroute_all()
            go(page, "cluster")
            page.locator("article[aria-label='Node n3'] a").click()
            page.wait_for_url(f"{dev.url(3)}/**")
            page.context.close()


def answer_as_stranger(headers: dict[str, str], route: Any) -> None:
    route.fulfill(headers=headers, json={"live": True})


def opened_remotely(browser: Browser, url: str, dev: Dev) -> Page:
    """Opens the console as if the cluster were on another machine, where the ports of n2 and n3 are out of reach."""
    page = opened(browser, url)
    for node in (2, 3):
        page.context.route(f"{dev.url(node)}/**", lambda route: route.abort("connectionrefused"))
    return page


def test_forwarded(tmp_path: pathlib.Path) -> None:
    """With only one port forwarded, no link, button or lesson leaves the page."""
    debian("socat", "socat")
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser, contextlib.ExitStack() as held:
        say("One port forwarded to a different port number")
        port = adjacent_ports(1, held)
        tunnel = spawn(["socat", f"TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr,fork", f"TCP:127.0.0.1:{dev.port}"], tmp_path / "log")
        held.callback(tunnel.terminate)
        wait_until("the tunnel is open", lambda: Dev(port).ask({"do": "ls"}), DEADLINE)
        stays_on_its_node(opened_remotely(browser, Dev(port).url(1), dev), dev)

        say("One port forwarded to the same port number")
        stays_on_its_node(opened_remotely(browser, dev.url(1), dev), dev)

        say("All ports reachable")
        page = opened(browser, f"{dev.url(2)}/#cluster")
        page.locator("#tab-network").wait_for()
        page.locator("article[aria-label='Node n1'] a").click()
        page.wait_for_url(f"{dev.url(1)}/**")
        own_node(page, dev)
