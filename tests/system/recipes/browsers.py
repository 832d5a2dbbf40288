"""Tests video playback and cached Basic credentials in Chromium."""

import contextlib
import http.client
import http.server
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

from browser import STRANGER, browsing
from cluster import Failed, Node, check, wait_until

VIDEO = "artifacts/talk.mp4"
POSITION_SECONDS = 50
HAS_LENGTH = "document.querySelector('video')?.readyState >= 1"
SEEK = f"{{ const video = document.querySelector('video'); video.pause(); video.currentTime = {POSITION_SECONDS}; }}"
PLAYER = "document.querySelector('video')"
HAS_ARRIVED = f"(video => !video.seeking && video.readyState >= 2 && video.currentTime == {POSITION_SECONDS})({PLAYER})"
STATE = f"(video => video && {{network: video.networkState, ready: video.readyState, error: video.error?.message}})({PLAYER})"
REQUESTS = """async url => {
    const options = {mode: 'no-cors', credentials: 'include', cache: 'no-store'};
    await fetch(url + '/kv/flags/private', options).catch(() => {});
    await fetch(url + '/tfstate/terraform/private', {...options, method: 'POST', body: '{"serial":2}'}).catch(() => {});
    await new Promise(done => Object.assign(new Image(), {onload: done, onerror: done, src: url + '/kv/flags/private?v=2'}));
}"""
FORM = """([method, action]) => {
    const form = Object.assign(document.createElement('form'), {method, action, enctype: 'text/plain'});
    document.body.appendChild(form).submit();
}"""


class Handler(http.server.BaseHTTPRequestHandler):
    def respond(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)


@contextlib.contextmanager
def serving(handler: type[Handler]) -> Iterator[int]:
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


@contextlib.contextmanager
def other_site(html: str) -> Iterator[str]:
    class Site(Handler):
        def do_GET(self) -> None:
            self.respond(200, [("Content-Type", "text/html")], f"<!doctype html><body>{html}".encode())

    with serving(Site) as port:
        yield f"http://{STRANGER}:{port}/"


def seek(page: Any, url: str, how: str) -> None:
    statuses: list[int] = []
    page.on("response", lambda response: statuses.append(response.status))
    failures: list[str] = []
    page.on("requestfailed", lambda request: failures.append(request.failure))
    page.goto(url)
    try:
        wait_until(f"a video that is {how} loads", lambda: page.evaluate(HAS_LENGTH), 30)
        page.evaluate(SEEK)
        wait_until(f"seeking finishes in a video that is {how}", lambda: page.evaluate(HAS_ARRIVED), 30)
    except Failed as problem:
        raise Failed(f"{problem}; statuses {statuses}, failed requests {failures}, video {page.evaluate(STATE)}") from None
    check(206 in statuses, f"Chromium seeks in a video that is {how}")
    page.close()


def video(node: Node, html: str) -> None:
    # The test browser cannot resolve host names, not even localhost.
    with browsing() as browser, other_site(html.replace("localhost", "127.0.0.1")) as site:
        seek(browser.page(), site, "embedded on another site")
        seek(browser.page(), f"{node.url}/kv/{VIDEO}", "opened directly")


class Seen(NamedTuple):
    method: str
    has_basic: bool
    status: int
    has_challenge: bool


def remembered_basic(node: Node, token: str) -> None:
    """Nodes never prompt a browser for a password, so a proxy prompts once and forwards all other requests unchanged."""
    seen: list[Seen] = []

    class Proxy(Handler):
        def do_GET(self) -> None:
            has_basic = self.headers.get("Authorization", "").startswith("Basic ")
            if self.path in ("/login", "/favicon.ico"):
                self.respond(200 if has_basic else 401, [("WWW-Authenticate", 'Basic realm="proxy"'), ("Content-Type", "text/html")], b"ok")
                return
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", node.http, timeout=10)) as connection:
                connection.request(self.command, self.path, body or None, dict(self.headers))
                response = connection.getresponse()
                seen.append(Seen(self.command, has_basic, response.status, "basic" in response.getheader("WWW-Authenticate", "").lower()))
                self.respond(response.status, response.getheaders(), response.read())

        do_POST = do_GET

    for key in ("flags/private", "terraform/private"):
        node.put(key, b'{"serial":1}', {"Content-Type": "text/plain"})
    with browsing() as browser, serving(Proxy) as port, other_site("") as site:
        url, page = f"http://127.0.0.1:{port}", browser.page()
        page.goto(f"{url}/kv/flags/private")
        check(seen == [Seen("GET", False, 401, False)], "Chromium is not asked for a password")
        page.goto(f"http://me:{token}@127.0.0.1:{port}/login")
        check(page.goto(f"{url}/kv/flags/private").status == 200, "Chromium reads a value with the password that it cached for the proxy")
        page.goto(site)
        seen.clear()
        page.evaluate(REQUESTS, url)
        # Chromium omits the password from the requests above, but sends it with a form. It forgets the password after a 401.
        for method in ("POST", "GET"):
            page.goto(site)
            with page.expect_navigation():
                page.evaluate(FORM, [method, f"{url}/tfstate/terraform/private"])
        check(
            {request.method for request in seen if request.has_basic} == {"GET", "POST"}, "Chromium sends the password across sites"
        )
        statuses = [request.status for request in seen]
        check(len(statuses) == 5 and set(statuses) <= {401, 403}, f"the node rejects all cross-site requests: {statuses}")
    check(node.get("terraform/private").body == b'{"serial":1}', "the state is unchanged")
