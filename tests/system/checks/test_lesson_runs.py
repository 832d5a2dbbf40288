"""A lesson survives the browser: Back, reloads, other tabs, a terminal beside the page, and nodes that die.

Installs the same tools as the `console` check. Leaves screenshots under target/scripts/.
"""

import contextlib
import json
import pathlib
import subprocess
from collections.abc import Iterator

from browser import browsing, check_accessible, screenshot
from cluster import Client, program, wait_until
from dev_cluster import dev_cluster as secured_cluster
from dev_console import DEADLINE, NODES, Dev, Page, dev_cluster, go, inject, opened, passes, press
from test_console_tokens import sign_in

ENDED = "This run of the lesson has ended"
# The second step waits until the test writes `open`.
WAITING_LESSON = """# Waiting

<!-- timeline: gate -->

Close the gate.

? What is stored?
- `shut`
- Nothing

```console
$ a3 put gate shut --consistency all
$ a3 get gate
> shut
```

The gate is shut.

Wait for the gate.

```console
$ a3 dev slow 3 1ms
$ a3 get gate --host n3
~ open
```

The gate is open.
"""


@contextlib.contextmanager
def cluster_with_lesson(directory: pathlib.Path) -> Iterator[Dev]:
    (directory / "waiting.md").write_text(WAITING_LESSON)
    with dev_cluster("--rf", str(NODES), "--lesson", str(directory / "waiting.md")) as dev:
        yield dev


def run_first_step(page: Page, title: str = "Waiting") -> None:
    page.get_by_role("link", name=title).click()
    page.locator(".guess button").first.click()
    assert passes(page.locator(".slide"))


def start_waiting(page: Page) -> None:
    run_first_step(page)
    press(page, "Next")
    press(page, "Run")
    page.get_by_text("trying again").wait_for()


def has_delay(dev: Dev) -> bool:
    return bool(dev.ask({"do": "ls"})["faults"]["slow_ms"])


def test_back_after_move() -> None:
    """After a lesson has killed n1, Back and Forward stay on a live node, and the usual address works again."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#cluster")
        go(page, "learn")
        run_first_step(page, "As if there were one copy")
        press(page, "Next")
        page.get_by_text("Step 2 of").wait_for()
        page.locator(".guess button").first.click()

        press(page, "Run")
        page.wait_for_url(f"{dev.url(2)}/**")
        page.get_by_role("button", name="Next lesson").wait_for()
        screenshot(page, "runs-finished.png", full_page=True)

        for shown in (page.get_by_text("You cut n3 off"), page.locator(".lessons").first, page.locator("#view-cluster")):
            page.go_back()
            assert page.url.startswith(dev.url(2))
            shown.wait_for()
        for _ in range(3):
            page.go_forward()
        page.get_by_text("n1 was started again").wait_for()
        wait_until("n1 responds", lambda: dev.ask({"do": "ls"}), DEADLINE)


def test_selection() -> None:
    """The fault buttons apply to the same node after the page has moved, and Forward stays on a live node."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#network")
        go(page, "timeline")
        page.go_back()
        page.locator("#view-network").wait_for()

        inject(page, 1, "Kill")
        page.get_by_text("this page has moved to n2").wait_for()

        assert page.get_by_role("combobox", name="Selected node").input_value() == "1"
        page.go_forward()
        assert page.url == f"{dev.url(2)}/#network"


def test_back_without_navigation_api() -> None:
    """Back stays on a live node in a browser that cannot list its history, such as Firefox 140, also after a reload."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = browser.page()
        page.set_default_timeout(DEADLINE * 1000)
        page.add_init_script("Object.defineProperty(window, 'navigation', { value: undefined })")
        page.goto(f"{dev.url(1)}/#cluster")
        go(page, "events")
        page.reload()
        go(page, "network")

        inject(page, 1, "Kill")
        page.get_by_text("this page has moved to n2").wait_for()

        for expected in (f"{dev.url(2)}/#events", f"{dev.url(2)}/#cluster", "about:blank"):
            page.go_back()
            assert page.url == expected


def test_back_after_link() -> None:
    """After following the notice's link away from a paused node, Back stays on a live one."""
    with dev_cluster("--rf", str(NODES)) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#network")
        go(page, "timeline")
        dev.ask({"do": "pause", "node": 1}, node=2)

        page.locator("#notice").get_by_role("link", name="n2").click()
        page.wait_for_url(f"{dev.url(2)}/#timeline")
        page.go_back()

        assert page.url == f"{dev.url(2)}/#network"


def test_two_tabs(tmp_path: pathlib.Path) -> None:
    """Tabs show the same run. A tab whose run was replaced says so, and leaves the new one alone."""
    with cluster_with_lesson(tmp_path) as dev, browsing() as browser:
        first = opened(browser, f"{dev.url(1)}/#learn")
        run_first_step(first, "As if there were one copy")
        press(first, "Next")

        second = opened(browser, f"{dev.url(2)}/#learn")
        start_waiting(second)
        first.get_by_text(ENDED).wait_for()
        screenshot(first, "runs-replaced.png")
        check_accessible(first, "a replaced run")

        press(first, "Start again")
        first.get_by_text("Step 1 of").wait_for()
        assert has_delay(dev)

        second.context.close()
        first.get_by_role("link", name="Continue it").click()
        first.get_by_text("trying again").wait_for()
        first.request.put(f"{dev.url(1)}/kv/gate", data="open")
        first.get_by_text("The gate is open.").wait_for()

        press(first, "All lessons")
        wait_until("leaving heals the lesson's fault", lambda: first.evaluate("true") and not has_delay(dev), DEADLINE)


def test_start_again(tmp_path: pathlib.Path) -> None:
    """Starting again cancels a step that cannot succeed, and heals its faults."""
    with cluster_with_lesson(tmp_path) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#learn")
        start_waiting(page)

        press(page, "Start again")
        page.get_by_text("Step 1 of").wait_for()

        assert dev.ask({"do": "ls"})["step"] is None
        assert not has_delay(dev)
        page.locator(".guess button").first.click()
        assert passes(page.locator(".slide"))


def test_interruptions(tmp_path: pathlib.Path) -> None:
    """A step goes on through a reload, Back and Forward, and the death of the page's node."""
    with cluster_with_lesson(tmp_path) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#learn")
        start_waiting(page)

        page.reload()
        page.get_by_text("trying again").wait_for()
        page.go_back()
        assert "#learn/all" not in page.url
        page.get_by_text("You guessed right.").wait_for()
        page.go_forward()
        page.get_by_text("trying again").wait_for()

        dev.ask({"do": "kill", "node": 1}, node=2)
        page.wait_for_url(f"{dev.url(2)}/**")
        page.get_by_text("trying again").wait_for()
        page.request.put(f"{dev.url(2)}/kv/gate", data="open")
        page.get_by_text("The gate is open.").wait_for()


def test_new_token(tmp_path: pathlib.Path) -> None:
    """A lesson disappears when its token is revoked, and goes on with the next token."""
    lesson = tmp_path / "waiting.md"
    lesson.write_text(WAITING_LESSON)
    with secured_cluster("--secure", "--rf", str(NODES), "--lesson", str(lesson)) as cluster, browsing() as browser:
        admin = Client.token = (cluster.directory / "admin.token").read_text().strip()
        token = cluster.ask("n1", "POST", "/tokens", json.dumps({"name": "teacher", "admin": True})).json()["token"]
        page = browser.page()
        page.set_default_timeout(DEADLINE * 1000)
        page.goto(f"http://127.0.0.1:{cluster.port}/#learn")
        sign_in(page, token)
        start_waiting(page)

        assert cluster.ask("n1", "DELETE", f"/tokens/{token}").ok
        page.locator("#token").wait_for()
        assert "trying again" not in page.content()

        sign_in(page, admin)
        page.get_by_text("trying again").wait_for()
        assert cluster.ask("n1", "PUT", "/kv/gate", "open").ok
        page.get_by_text("The gate is open.").wait_for()


def test_terminal(tmp_path: pathlib.Path) -> None:
    """`a3 learn` and the page each notice that the other has begun a lesson, and quitting leaves the page's faults."""
    with cluster_with_lesson(tmp_path) as dev, browsing() as browser:
        page = opened(browser, f"{dev.url(1)}/#learn")
        start_waiting(page)

        output = tmp_path / "output"
        command = [program(), "learn", "--dir", dev.directory, str(tmp_path / "waiting.md")]
        with output.open("w") as file, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, text=True) as terminal:
            wait_until("the terminal asks its question", lambda: "What is stored?" in output.read_text(), DEADLINE)
            assert dev.ask({"do": "ls"})["step"] is None
            page.get_by_text(ENDED).wait_for()

            page.get_by_role("link", name="All lessons").click()
            start_waiting(page)
            terminal.communicate("1\n", DEADLINE)

        assert "This lesson has ended" in output.read_text()
        assert has_delay(dev)


def test_replaced_check(tmp_path: pathlib.Path) -> None:
    """`a3 learn --check` injects no more faults once another lesson has begun."""
    lesson = tmp_path / "late.md"
    lesson.write_text("# Late\n\n```\n$ a3 put gate shut\n$ a3 get gate\n~ open\n$ a3 dev slow 3 1ms\n```\n")
    with dev_cluster("--rf", str(NODES)) as dev, contextlib.closing(Client(dev.port)) as client:
        command = [program(), "learn", "--check", "--dir", dev.directory, str(lesson)]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as terminal:
            wait_until("the check waits", lambda: client.ask("GET", "/kv/gate").ok, DEADLINE)

            assert dev.ask({"do": "end-lesson"})
            assert client.ask("PUT", "/kv/gate", "open").ok
            _, errors = terminal.communicate(timeout=DEADLINE)

        assert not has_delay(dev)
        assert "another lesson was started" in errors
