"""A headless Chromium for the checks: installed, driven by Playwright, and watched.

Debian's chromium and Playwright (PyPI). Whatever a page asks of another host, and every error on its console, is noted.
"""

import contextlib
import os
import urllib.parse

from playwright.sync_api import Error, sync_playwright

from cluster import ROOT, WORK, Failed, check, debian, npm_with, say

# Chromium would contact Google for updates and components at every start. These flags prevent that,
# and every other name lookup fails at once. One invented name leads to this machine, inside the
# browser only.
STRANGER = "evil.example"
FLAGS = [
    *(["--no-sandbox"] if os.geteuid() == 0 else []),  # Chromium has no sandbox for root.
    "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking",
    "--disable-component-update", "--disable-sync", "--disable-dev-shm-usage",
    f"--host-resolver-rules=MAP {STRANGER} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def install_chromium():
    """A case that leaves the network calls this first."""
    debian("chromium", "/usr/bin/chromium")
    debian("fonts-dejavu-core", "/usr/share/fonts/truetype/dejavu")
    debian("fonts-liberation", "/usr/share/fonts/truetype/liberation")


class Browser:
    """Pages, and what they did: `asked` are the URLs of all requests, `problems` the errors of their consoles.

    Chromium calls each answer of 400 or more an error of the page that asked; for paths that begin with `refusing` a
    script expects such answers.
    """

    def __init__(self, chromium, refusing):
        self.chromium, self.refusing, self.asked, self.problems = chromium, refusing, [], []

    def page(self, **options):
        """A page in a context of its own; the words are Playwright's for a context."""
        context = self.chromium.new_context(**{"viewport": {"width": 1280, "height": 900}, **options})
        context.on("request", lambda request: self.asked.append(request.url))
        page = context.new_page()
        page.on("pageerror", lambda error: self.problems.append(str(error)))
        page.on("console", self.note)
        return page

    def note(self, message):
        refused = "the server responded with a status of 4" in message.text
        path = urllib.parse.urlsplit(message.location.get("url", "")).path
        if message.type == "error" and not (refused and self.refusing and path.startswith(self.refusing)):
            self.problems.append(f"{message.text} ({path})")

    def check_quiet(self, *origins):
        """No request left for anywhere but these, and no page complained."""
        homes = tuple(origin + "/" for origin in origins) + ("data:", "blob:")
        away = [url for url in self.asked if not url.startswith(homes)]
        check(self.asked and not away, f"of {len(self.asked)} requests none left for elsewhere {away or ''}".rstrip())
        check(not self.problems, f"no error on a page's console {self.problems or ''}".rstrip())


@contextlib.contextmanager
def browsing(refusing=None):
    install_chromium()
    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path="/usr/bin/chromium", headless=True, args=FLAGS)
        try:
            yield Browser(chromium, refusing)
        except (Error, AssertionError) as problem:  # Playwright's errors have many lines, which say what was not found.
            raise Failed(f"{type(problem).__name__}: {problem}") from None
        finally:
            chromium.close()


def check_accessible(page, what):
    """axe-core finds nothing in what the page shows, and nothing sticks out of the window."""
    if not page.evaluate("'axe' in window"):
        with open(os.path.join(npm_with("axe", "axe-core@4.14.1"), "node_modules", "axe-core", "axe.min.js")) as source:
            page.evaluate(source.read())
    rules = page.evaluate("axe.run({preload: false}).then(result => result.violations)")
    found = [f"{rule['id']}: {node['html'][:120]}" for rule in rules for node in rule["nodes"]]
    check(not found, f"{what}: axe-core finds nothing {found or ''}".rstrip())
    wide, width = page.evaluate("document.documentElement.scrollWidth"), page.viewport_size["width"]
    check(wide <= width, f"{what}: nothing sticks out ({wide} of {width} pixels)")


def screenshot(page, name, **options):
    """Saves what the page shows under target/scripts/; returns the path."""
    picture = os.path.join(WORK, name)
    page.screenshot(path=picture, **options)
    say(f"      screenshot: {os.path.relpath(picture, ROOT)}")
    return picture
