"""Drives Swagger UI like a visitor: stores a first value, and runs every example unmodified."""

import json
import pathlib
import re
from typing import Any, Self

from browser import screenshot
from cluster import Failed, Node, check, debian, run

# These operations need an ID from an earlier response. They have no example, so Swagger UI prompts for one.
BY_HAND = {"getOperation", "abortOperation", "getOperationEvents", "getTrace", "revokeToken"}
GUARDED = {"leaveCluster", "changeMember", "changeReplicationFactor", "abortChange", "recoverCluster"}
FIRST_VALUE = b"typed by the visitor"


class Operation:
    """An operation on the page. Use it as a context manager to expand it."""

    def __init__(self, page: Any, name: str) -> None:
        self.page, self.block = page, page.locator(f'.opblock[id$="-{name}"]')
        self.button = self.block.get_by_role("button", name="Execute")
        self.status = self.block.locator(".live-responses-table tbody .response-col_status")
        self.body = self.block.locator(".live-responses-table .microlight").first
        self.text = self.block.locator("textarea")
        self.file = self.block.locator("input[type=file]")
        self.media_type = self.block.get_by_label("Request content type")
        self.curl = self.block.locator(".curl")

    def __enter__(self) -> Self:
        self.block.locator(".opblock-summary-control").click()
        self.block.locator(".more").wait_for()
        return self

    def __exit__(self, *_: object) -> None:
        self.block.locator(".opblock-summary-control").click()

    def execute(self) -> int:
        self.send()
        return int(self.status.inner_text().split()[0])

    def send(self) -> None:
        """Removes the previous response first, so that it cannot be mistaken for the new one."""
        if self.status.count():
            self.block.get_by_role("button", name="Clear").click()
        self.button.click()

    def parameter(self, name: str) -> Any:
        return self.block.locator(f'tr[data-param-name="{name}"] :is(input, select)')

    def download(self) -> tuple[str, bytes]:
        """Returns the file name and the contents of the response's download."""
        with self.page.expect_download() as started:
            self.block.locator(".live-responses-table").get_by_text(re.compile("^Download")).click()
        return started.value.suggested_filename, pathlib.Path(started.value.path()).read_bytes()

    def fits(self, *parts: Any) -> bool:
        """Whether these parts are on the screen together with the heading of the operation."""
        top = self.block.bounding_box()["y"]
        return all(box["y"] + box["height"] - top <= self.page.viewport_size["height"] for box in (part.bounding_box() for part in parts))


def authorize(page: Any, token: str | None) -> None:
    """Logs out if necessary, and enters the token if there is one."""
    page.locator(".auth-wrapper > .authorize").click()
    dialog = page.locator(".auth-container")
    dialog.wait_for()
    if dialog.get_by_text("Logout").count():
        dialog.get_by_text("Logout").click()
    if token:
        dialog.locator("input").fill(token)
        dialog.locator("button.authorize").click()
    dialog.locator(".btn-done").click()


def operations(page: Any) -> list[str]:
    page.locator(".opblock").first.wait_for()
    return [str(block.get_attribute("id")).rpartition("-")[2] for block in page.locator(".opblock").all()]


def first_value(page: Any, node: Node) -> None:
    check(operations(page)[:3] == ["putValue", "getValue", "deleteValue"], "PUT, GET and DELETE of a key come first")
    check(page.title() == "a3.store API" and not page.locator(".topbar, .authorization__btn, .auth-wrapper").count(),
          "the page is titled a3.store API, and shows no padlock when authentication is off")
    screenshot(page, "swagger-ui.png")
    key, value = "from/swagger ui", "tried out"
    with Operation(page, "putValue") as put:
        fields = put.block.locator('tr[data-param-name="key"] input'), put.block.locator("textarea")
        for field, text in zip(fields, (key, value), strict=True):
            field.fill(text)
        check(put.execute() == 201 and '"stored"' in put.body.inner_text(), "PUT shows the receipt")
        check(put.fits(*fields, put.button, put.body), "the key, value, Execute button and receipt fit on one screen")
        put.block.evaluate("block => block.scrollIntoView()")
        screenshot(page, "swagger-ui-put.png")
        put.block.locator(".more").click()
        check(put.block.locator('tr[data-param-name="If-Match"]').is_visible(), "the other parameters can be expanded")
    check(node.get(key).body == value.encode(), "the node has stored the value")
    node.put("name", b"by curl")
    for name, shown in ((key, value), ("name", "by curl")):
        with Operation(page, "getValue") as get:
            get.block.locator('tr[data-param-name="key"] input').fill(name)
            get.execute()
            get.body.filter(has_text=shown).wait_for()
            check(get.fits(get.button, get.body), f"GET shows {shown!r} on one screen")
        page.reload()


def accented_text(page: Any, node: Node) -> None:
    with Operation(page, "putValue") as put:
        put.block.locator("textarea").fill("héllo")
        put.execute()

    page.goto(node.url + "/kv/name")
    check(page.inner_text("body") == "héllo", "a browser shows accented text as it was typed")


def mistyped_parameter(page: Any, _: Node) -> None:
    with Operation(page, "putValue") as put:
        put.block.locator(".more").click()
        put.block.locator('tr[data-param-name="ttl"] input').fill("60")

        check(put.execute() == 400, "a TTL without a unit reaches the node")
        check("such as 60s" in put.body.inner_text(), "the node's explanation is shown")


def folded_condition(page: Any, _: Node) -> None:
    with Operation(page, "putValue") as put:
        condition, level, ttl = (put.block.locator(f'tr[data-param-name="{name}"]') for name in ("If-Match", "consistency", "ttl"))
        put.block.locator(".more").click()
        condition.locator("input").fill('"0000000000000001-1-0"')
        level.locator("select").select_option("linearizable")
        check(put.execute() == 412, "a condition is sent")

    with Operation(page, "putValue"):
        check(condition.is_visible() and level.is_visible(), "parameters with a value stay visible after collapsing")
        check(not ttl.is_visible(), "empty parameters are folded again")
        screenshot(page, "swagger-ui-condition.png")


def merge_patch(page: Any, node: Node) -> None:
    node.put("settings", b'{"size":12}', {"Content-Type": "application/json"})
    with Operation(page, "touchValue") as patch:
        patch.block.locator('tr[data-param-name="key"] input').fill("settings")
        patch.block.locator('tr[data-param-name="add"] input').clear()
        check(patch.execute() == 415, "without add, the prefilled null is rejected")

        patch.block.get_by_role("button", name="Clear").click()
        patch.block.locator(".examples-select select").select_option("merge")
        patch.execute()

    check(node.get("settings").json() == {"size": 12, "dark": True}, "the second example of PATCH merges")


def curl_of_head(page: Any, node: Node) -> None:
    debian("curl", "curl")
    node.put("name", FIRST_VALUE)
    with Operation(page, "headValue") as head:
        head.execute()
        command = head.block.locator(".curl").inner_text()

    check("200 OK" in run("sh", "-c", f"{command} --max-time 20"), "the curl command of HEAD prints the headers and exits")


def documented_responses(page: Any, _: Node) -> None:
    with Operation(page, "listKeys") as listing:
        success = listing.block.locator('.response[data-code="200"]')
        error = listing.block.locator('.response[data-code="503"]')
        success.wait_for(state="attached")
        check(not error.count(), "folded error responses are not rendered")

        listing.block.locator(".more").click()
        check('"detail"' in error.inner_text(), "an expanded error response has an example")

        success.get_by_role("tab", name="Schema").click()
        cursor = success.locator(".property-row").filter(has_text=re.compile("^next"))
        check(cursor.locator(".prop-type").inner_text() == "string", "a nullable field shows its type")
        check("nullable: true" in cursor.inner_text(), "a nullable field is marked")


def examples(page: Any, node: Node) -> None:
    """Executes every operation with its prefilled values."""
    def topology() -> Any:
        return node.ask("GET", "/cluster").json()["epoch"]

    before, names = topology(), operations(page)
    for name in names:
        node.put("name", FIRST_VALUE)
        with Operation(page, name) as operation:
            if operation.block.locator(".opblock-description").first.inner_text().strip().endswith(":"):
                raise Failed(f"the collapsed description of {name} is cut off just before a list")
            if name == "watchKeys":
                check("curl -N" in operation.block.inner_text() and not operation.button.count(), "watchKeys recommends using curl")
            elif name in GUARDED:
                is_offered = operation.button.is_visible()
                operation.block.locator(".more").click()
                check(not is_offered and operation.button.is_visible(), f"{name} needs a second click")
            elif name in BY_HAND:
                operation.button.click()
                operation.block.locator(".validation-errors").wait_for()
            else:
                judge(name, operation.execute(), operation.block.locator(".live-responses-table").inner_text())
        if name not in ("putValue", "deleteValue") and node.get("name").body != FIRST_VALUE:
            raise Failed(f"the example of {name} changes the visitor's first value")
    check(topology() == before, f"the examples of {len(names)} operations work, and none changes the topology")


def judge(name: str, status: int, shown: str) -> None:
    # getChange is expected to report that no topology change is in progress.
    if status // 100 != (4 if name == "getChange" else 2) or "can't parse" in shown:
        raise Failed(f"the example of {name} returns {status}: {shown[:600]}")
    if name in ("batch", "importRecords"):
        result = json.JSONDecoder().raw_decode(shown[shown.index("{"):])[0]
        check(result.get("ok") or result.get("stored") == 2, f"{name} stores its example")
    if name == "touchValue":
        check('"value": 1' in shown, "PATCH increments a counter")
    if name == "exportRecords":
        check('"key":"name"' in shown, "the export is shown")
