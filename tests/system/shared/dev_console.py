"""Runs `a3 dev`, and operates its console in a browser."""

import contextlib
import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from typing import Any, TypeAlias

from browser import Browser
from cluster import SETTINGS, Client, Failed, adjacent_ports, check, program, say, spawn, wait_until

# Playwright types.
Page: TypeAlias = Any
Locator: TypeAlias = Any

NODES = 3
# The number of seconds to wait for anything. It allows for an overloaded machine.
DEADLINE = 120
LAPTOP = {"width": 1366, "height": 768}


class Dev:
    """A running `a3 dev`."""

    def __init__(self, port: int, directory: str = "") -> None:
        self.port = port
        self.directory = directory

    def url(self, node: int) -> str:
        return f"http://127.0.0.1:{self.port + node - 1}"

    def ask(self, request: dict[str, object], node: int = 1) -> Any:
        """Sends a request to /dev as the console would. Returns the response, or None if the request fails."""
        with contextlib.closing(Client(self.port + node - 1, DEADLINE)) as client:
            answer = client.ask("POST", "/dev", json.dumps(request), {"Content-Type": "application/json"})
        return answer.json() if answer.ok else None


@contextlib.contextmanager
def dev_cluster(*flags: str, nodes: int = NODES) -> Iterator[Dev]:
    with contextlib.ExitStack() as held:
        folder = held.enter_context(tempfile.TemporaryDirectory(prefix="a3-", ignore_cleanup_errors=True))
        port, log = adjacent_ports(2 * nodes, held), os.path.join(folder, "dev.log")
        ports = ["--base-port", str(port), "--mesh-base-port", str(port + nodes)]
        directory = os.path.join(folder, "cluster")
        options = [*flags, "--nodes", str(nodes), "--dir", directory, *ports]
        env = {name: value for name, value in os.environ.items() if name not in SETTINGS}
        process = spawn([program(), "dev", *options], log, env)
        dev = Dev(port, directory)
        try:
            wait_until("a3 dev is ready", lambda: process.poll() is not None or dev.ask({"do": "words"}), DEADLINE)
            check(process.poll() is None, "a3 dev runs")
            yield dev
        except Failed:
            with open(log, errors="replace") as lines:
                say("".join(f"    | {line}" for line in lines.readlines()[-20:]))
            raise
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(DEADLINE)


def opened(browser: Browser, url: str, **options: Any) -> Page:
    page = browser.page(**{"viewport": LAPTOP, **options})
    page.set_default_timeout(DEADLINE * 1000)
    page.goto(url)
    page.locator("#connection", has_text="live").wait_for()
    return page


def press(within: Page | Locator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


def go(page: Page, view: str) -> None:
    page.locator(f"#tab-{view}").click()
    page.locator(f"#view-{view}").wait_for()


def inject(page: Page, node: int, fault: str) -> None:
    page.get_by_role("combobox", name="Selected node").select_option(str(node))
    press(page, fault)


def drawn(page: Page, sentence: str) -> Locator:
    """Returns the timeline events whose description matches the pattern."""
    return page.locator(".stage:visible [data-event] > title", has_text=re.compile(sentence))


def passes(slide: Locator) -> bool:
    """Runs a lesson step and returns whether it passed."""
    press(slide, "Run")
    slide.locator(".primary:enabled").wait_for()
    has_passed = bool(slide.locator(".primary").inner_text().startswith("Next"))
    if not has_passed:
        say(slide.inner_text())
    return has_passed
