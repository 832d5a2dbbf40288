"""Swagger UI sends what it shows, downloads what is stored, and shows only what its token may see."""

import contextlib
import json
import pathlib
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
from browser import browsing, screenshot
from cluster import Cluster, Node, check, create_token, debian
from playwright.sync_api import Page, expect
from swagger import Operation, authorize

TEXT = "text/plain; charset=utf-8"
BINARY = "application/octet-stream"
NUMBERS = '{"id":12345678901234567890,"p":1.10}'
UPLOAD: dict[str, Any] = {"name": "it's a file.bin", "mimeType": BINARY, "buffer": b"\xef\xbb\xbf\xff\0\r\n"}
WINDOW = {"width": 1366, "height": 650}


@pytest.fixture(autouse=True)
def long_deadline() -> None:
    expect.set_options(timeout=30_000)


@pytest.fixture
def node() -> Iterator[Node]:
    with Cluster(1, rf=1, REQUEST_TIMEOUT="10s") as cluster:
        yield cluster.nodes[0]


@pytest.fixture
def page(node: Node) -> Iterator[Page]:
    debian("curl", "curl")
    with browsing(refusing=("/kv/",)) as browser:
        page = browser.page(viewport=WINDOW)
        page.goto(node.url + "/swagger-ui/")
        yield page
        browser.check_quiet(node.url)


def run_curl(operation: Operation, directory: pathlib.Path) -> bytes:
    """Runs the command that the page shows, and returns its output."""
    command = ["sh", "-c", operation.curl.text_content()]
    return subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, timeout=30, check=False).stdout


def test_media_types(page: Page, node: Node) -> None:
    """The field that is visible supplies the body, whatever was entered before."""
    def sent() -> bytes:
        put.execute()
        return node.get("name").body

    with Operation(page, "putValue") as put:
        put.text.fill("typed")
        put.media_type.select_option(BINARY)
        check(sent() == b"", "a file field without a file sends no earlier text")

        put.file.set_input_files(UPLOAD)
        check(sent() == UPLOAD["buffer"], "a file is sent as it is")

        put.media_type.select_option(TEXT)
        check(sent() == put.text.input_value().encode() == b"hello", "a text field sends no earlier file")

        put.media_type.select_option(BINARY)
        put.file.set_input_files(UPLOAD)
        put.block.get_by_role("button", name="Reset").click()
        check(sent() == b"" and not put.file.input_value(), "Reset removes the file")

        put.file.set_input_files(UPLOAD)

    with Operation(page, "putValue") as put:
        check(sent() == put.text.input_value().encode(), "a reopened form sends no earlier file")


def test_uploads(page: Page, node: Node, tmp_path: pathlib.Path) -> None:
    """The page and its curl command store the same bytes."""
    def check_both(operation: Operation, key: str, expected: bytes) -> None:
        node.put(key, b"before")
        operation.execute()
        check(node.get(key).body == expected, f"the page stores {expected!r}")

        node.put(key, b"before")
        run_curl(operation, tmp_path)
        check(node.get(key).body == expected, f"its curl command stores {expected!r}")

    with Operation(page, "putValue") as put:
        for text in (NUMBERS, "@file", "/a b", "-1 2", "_$HOME", "it's\n\\n é😀\n", "\ufeffmark", " ", ""):
            put.text.fill(text)
            check_both(put, "name", text.encode())

        put.media_type.select_option(BINARY)
        for upload in (UPLOAD, {**UPLOAD, "name": "-"}, {**UPLOAD, "name": "empty", "buffer": b""}):
            (tmp_path / upload["name"]).write_bytes(upload["buffer"])
            put.file.set_input_files(upload)
            check_both(put, "name", upload["buffer"])

    with Operation(page, "batch") as batch:
        batch.text.fill(json.dumps({"ops": [{"op": "put", "key": "batched", "value": NUMBERS + "\r\n"}]}))
        check_both(batch, "batched", NUMBERS.encode() + b"\r\n")

    with Operation(page, "importRecords") as importing:
        rows = tmp_path / "rows.csv"
        rows.write_bytes(b'\xef\xbb\xbfkey,value\r\nimported,"a\r\nb"\r\n')
        importing.media_type.select_option("text/csv")
        importing.file.set_input_files(rows)
        check_both(importing, "imported", b"a\r\nb")

        importing.media_type.select_option(TEXT)
        importing.text.fill('{"key":"imported","value":"typed"}\n')
        check_both(importing, "imported", b"typed")


def test_downloads(page: Page, node: Node, tmp_path: pathlib.Path) -> None:
    """A value is shown and downloaded as it is stored, whatever its type."""
    values = [
        ("application/json", NUMBERS.encode(), True),
        ("application/json", b"not JSON", True),
        ("text/plain", b"\xef\xbb\xbfa\r\nb\r\n", True),
        ("application/xml", b"<a><b>1</b>  </a>", True),
        ("text/html", b"<b>bold</b>", True),
        ("text/plain; charset=iso-8859-1", b"caf\xe9", False),
        (BINARY, bytes(range(256)), False),
    ]
    with Operation(page, "getValue") as get:
        get.parameter("key").fill("docs/é 100%.v1")
        for content_type, value, is_text in values:
            node.put("docs/é 100%.v1", value, {"Content-Type": content_type})
            get.execute()

            check(not is_text or get.body.text_content() == value.decode(), f"{value[:40]!r} is shown as it is stored")
            check(get.download() == ("docs_é 100%.v1", value), f"{content_type} is downloaded unchanged, and named after its key")
            check(run_curl(get, tmp_path) == value, "the curl command gets the same bytes")

    with Operation(page, "touchValue") as patch:
        patch.parameter("add").fill("9007199254740993")
        patch.execute()
        check('"value": 9007199254740993' in patch.body.inner_text(), "a counter keeps its digits")
        screenshot(page, "swagger-ui-counter.png")

    with Operation(page, "exportRecords") as export:
        export.execute()
        check(export.download() == ("export.ndjson", run_curl(export, tmp_path)), "an export is downloaded unchanged")


def test_keys(page: Page, node: Node, tmp_path: pathlib.Path) -> None:
    """A key is typed as it is spelled."""
    keys = ["a/b", "a/b/", "/a", "a//b", "a/../b", "a/.", "100%", "%41", "%2F", " a b ", "é/日本", "a+b?c#d&e", "{key}[1]$&'"]
    with Operation(page, "putValue") as put:
        put.block.locator(".more").click()
        check("percent" not in put.block.inner_text(), "the help does not ask for percent-encoding")

        for key in keys:
            put.parameter("key").fill(key)
            put.execute()
            check(json.loads(put.body.inner_text())["key"] == key, f"the page stores {key!r}")
            check(json.loads(run_curl(put, tmp_path))["key"] == key, f"its curl command stores {key!r}")

    with Operation(page, "listKeys") as listing:
        listing.block.locator(".more").click()
        check("percent" not in listing.block.inner_text(), "the help of a prefix does not ask for percent-encoding")

        for prefix in ("%4", "a+b?", " a", "é/"):
            listing.parameter("prefix").fill(prefix)
            listing.execute()
            listed = [item["key"] for item in json.loads(listing.body.inner_text())["items"]]
            check(listed == [key for key in keys if key.startswith(prefix)], f"the prefix {prefix!r} is sent as typed")

    with Operation(page, "getValue") as get:
        for key in (".", ".."):
            get.parameter("key").fill(key)
            get.send()
            expect(get.block.locator(".live-responses-table")).to_contain_text("Use POST /batch")


def test_dead_node(node: Node) -> None:
    """A write without a response has an unknown outcome."""
    with browsing() as browser:
        page = browser.page()
        page.goto(node.url + "/swagger-ui/")
        with Operation(page, "putValue") as put:
            node.kill()
            put.send()

            expect(put.block).to_contain_text("it may have been applied")


def test_tokens() -> None:
    """When the token changes or is refused, what it has loaded goes."""
    cluster = Cluster(1, rf=1, REQUEST_TIMEOUT="10s")
    node = cluster.nodes[0]
    with contextlib.closing(cluster), browsing() as browser:
        ca = cluster.start_for_load(is_secured=True)
        admin = create_token(node, ca, "admin", "--admin")
        reader = create_token(node, ca, "reader", "--read", "name")
        node.put("name", b"the secret")
        page = browser.page(viewport=WINDOW, ignore_https_errors=True)
        page.goto(f"https://127.0.0.1:{node.http}/swagger-ui/")
        everything = page.locator("body")

        def read_secret(token: str) -> None:
            authorize(page, token)
            get.execute()
            expect(everything).to_contain_text("the secret")

        def check_gone(token: str) -> None:
            expect(everything).not_to_contain_text("the secret")
            expect(everything).not_to_contain_text(token)

        with Operation(page, "getValue") as get:
            read_secret(admin)
            authorize(page, None)
            check_gone(admin)
            expect(page.locator(".scheme-container")).to_contain_text(re.compile("Press Authorize.*admin.token"))
            expect(get.block.get_by_label("authorization button unlocked")).to_be_visible()
            screenshot(page, "swagger-ui-authorize.png")

            # This response is still on its way when the token changes.
            read_secret(admin)
            page.route("**/kv/name", lambda _: None, times=1)
            get.send()
            authorize(page, None)
            expect(get.block).to_contain_text("The access token changed")
            check_gone(admin)

            read_secret(reader)
            [revoked] = [token["id"] for token in node.ask("GET", "/tokens").json()["tokens"] if token["name"] == "reader"]
            node.ask("DELETE", f"/tokens/{revoked}")
            with Operation(page, "getCluster") as other:
                check(other.execute() == 401, "the revoked token is refused")
                expect(other.block).to_contain_text("Press Authorize")
                check_gone(reader)
                screenshot(page, "swagger-ui-refused.png")
