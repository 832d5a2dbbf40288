"""Swagger UI in a headless Chromium: a PUT, a GET and every example at node 1, and no request leaves the host. Then what a page
of another site can do to a node of `a3 dev`: nothing.

Installs Debian's chromium. Leaves a screenshot under target/scripts/.
"""

import http.server
import os
import threading

import swagger
from browser import STRANGER, browsing
from cluster import Cluster, Node, check, free_ports, program, say, spawn, wait_until


def drive(browser, node):
    page = browser.page()
    page.goto(node.url + "/docs")
    swagger.first_value(page, node)
    extra = [url for url in browser.asked if "/kv/" in url and "?" in url]
    check(not extra, f"what was not filled in is not sent {extra or ''}".rstrip())
    for visit in (swagger.accented_text, swagger.mistyped_parameter, swagger.folded_condition, swagger.merge_patch,
                  swagger.curl_of_head, swagger.documented_responses, swagger.examples):
        page.goto(node.url + "/swagger-ui/")
        visit(page, node)
    browser.check_quiet(node.url)


# Sends a request from the page, and returns its status or the name of the error.
TRY = """async ([url, options]) => {
    try { return (await fetch(url, options)).status; } catch (error) { return error.name; }
}"""
# Pages of every kind that a node serves.
PAGES = ("/", "/swagger-ui/", "/problems/unavailable", "/cluster", "/kv/page", "/kv/none", "/console/app.js")


def strangers(browser, folder):
    say("Pages of another site, and a node of a3 dev")
    ports = free_ports(2)
    command = [program(), "dev", "--nodes", "1", "--rf", "1", "--dir", os.path.join(folder, "dev")]
    node = Node(1, *ports, folder, {})
    node.process = spawn([*command, "--base-port", str(ports[0]), "--mesh-base-port", str(ports[1])], node.log, node.environment())
    node.wait_ready(30)
    node.put("secret", b"kept")
    node.put("page", b"<p>a stored page</p>", {"Content-Type": "text/html"})
    page = browser.chromium.new_context().new_page()  # This page is expected to report errors.

    status = page.goto(f"http://{STRANGER}:{node.http}/").status
    check(status == 421, f"a name that is rebound to 127.0.0.1 shows nothing: {status}")
    tried = [page.evaluate(TRY, [path, {"method": method}]) for method, path in
             (("GET", "/kv/secret"), ("PUT", "/kv/secret"), ("DELETE", "/kv/secret"), ("POST", "/backup"))]
    check(tried == [421] * 4, f"its scripts can neither read nor write, nor take a backup: {tried}")

    class Page(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(b"<!doctype html><title>a stranger</title>")

        def log_message(self, *_):
            pass

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Page)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    page.goto(f"http://{STRANGER}:{server.server_port}/")
    seen = [page.evaluate(TRY, [node.url + path, {"method": method, "mode": mode}]) for method, path, mode in
            (("GET", "/kv/secret", "cors"), ("PUT", "/kv/secret", "cors"), ("POST", "/backup", "no-cors"), ("GET", "/export", "no-cors"))]
    check(seen == ["TypeError", "TypeError", 0, 0], f"a page at its own port sees nothing of the answers: {seen}")
    check(node.get("secret").body == b"kept", "the value is as it was")
    page.evaluate("""urls => Promise.all(urls.map(url => new Promise(done => {
        const frame = document.createElement('iframe');
        frame.onload = done;
        frame.src = url;
        document.body.append(frame);
    })))""", [node.url + path for path in PAGES])
    # Playwright learns of loaded frames only during a call, so each check calls it.
    wait_until("every frame has arrived", lambda: page.evaluate("true") and all(frame.url for frame in page.frames), 10)
    shown = [frame.url for frame in page.frames[1:] if not frame.url.startswith("chrome-error:")]
    check(len(page.frames) == len(PAGES) + 1 and not shown, f"none of {len(PAGES)} pages can be framed {shown or ''}".rstrip())


def stored_scripts(browser, node):
    say("Values that contain scripts")
    script = "document.documentElement.setAttribute('data-ran', 'yes')"
    node.put("script", script.encode(), {"Content-Type": "text/javascript"})
    documents = {
        "text/html": f'<script>{script}</script><script src="/kv/script"></script>',
        "image/svg+xml": f'<svg xmlns="http://www.w3.org/2000/svg"><script>{script}</script></svg>',
    }
    page = browser.chromium.new_context().new_page()  # This page is expected to report errors.
    for kind, document in documents.items():
        node.put("document", document.encode(), {"Content-Type": kind})
        page.goto(f"{node.url}/kv/document")
        check(page.locator("script").count() and not page.locator("[data-ran]").count(), f"a value of {kind} runs no script")


def test_swagger():
    with Cluster(rf=2) as cluster, browsing(refusing=("/cluster/change", "/kv/name", "/kv/settings")) as browser:
        drive(browser, cluster.nodes[0])
        stored_scripts(browser, cluster.nodes[0])
        strangers(browser, cluster.folder)
