"""Uses the console as a person would: opens its views, and reads and writes keys."""

from collections.abc import Callable
from typing import Any, TypeAlias

from browser import Browser
from cluster import Node

# Playwright types.
Page: TypeAlias = Any
Locator: TypeAlias = Any


def opened(browser: Browser, node: Node, view: str = "cluster", **options: Any) -> Page:
    page = browser.page(**options)
    page.goto(f"{node.url}/#{view}")
    page.locator("#connection", has_text="live").wait_for()
    return page


def go(page: Page, view: str) -> None:
    page.locator(f"#tab-{view}").click()
    page.locator(f"#view-{view}").wait_for()


def set_hidden(page: Page, is_hidden: bool) -> None:
    """Simulates switching tabs, because a headless browser treats every tab as visible."""
    page.evaluate("""hidden => {
        Object.defineProperty(document, 'hidden', { value: hidden, configurable: true });
        document.dispatchEvent(new Event('visibilitychange'));
    }""", is_hidden)


def answer(page: Page, action: Callable[[], None]) -> str:
    """Performs an action, waits for a new result to appear, and returns its text."""
    page.evaluate("document.querySelector('#result > *')?.setAttribute('data-old', '')")
    action()
    page.locator("#result > .result:not([data-old])").wait_for()
    return page.locator("#result").inner_text()


def press(page: Page, name: str) -> str:
    """Clicks a button in the record or the form, and returns the text of the result."""
    return answer(page, page.locator("#result, #form").get_by_role("button", name=name, exact=True).click)


def find(page: Page, beginning: str) -> None:
    """Types a key prefix and waits for the listing."""
    with page.expect_response(lambda response: "/kv?" in response.url):
        page.locator("#find").fill(beginning)


def get(page: Page, key: str) -> str:
    find(page, key)
    return answer(page, page.get_by_role("button", name="Open", exact=True).click)


def row(page: Page, name: str) -> Locator:
    """The row of a key or folder in the list."""
    return page.locator("#view-keys tr").filter(has=page.get_by_role("button", name=name, exact=True))


def put(page: Page, key: str, value: str, condition: str = "", ttl: str = "", kind: str = "text/plain; charset=utf-8") -> str:
    """Stores a value using the "New key" form."""
    page.get_by_role("button", name="New key").click()
    page.locator("#key").fill(key)
    page.locator("#value").fill(value)
    page.locator("#type").fill(kind)
    page.locator("#ttl").fill(ttl)
    page.locator("#condition").select_option(condition)
    return press(page, "Store")


def edit(page: Page, value: str) -> None:
    page.get_by_role("button", name="Edit", exact=True).click()
    page.locator("#value").fill(value)


def delete(page: Page) -> str:
    page.locator("#result").get_by_role("button", name="Delete", exact=True).click()
    return press(page, "Press again to delete")


def shown_value(page: Page, view: str) -> str:
    page.get_by_role("group", name="View of the value").get_by_role("button", name=view).click()
    return page.locator("pre.value").text_content()
