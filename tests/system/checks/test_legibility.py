"""Lessons and timelines in the console say what their source says, in any font and at any scroll position.

Leaves screenshots under target/scripts/.
"""

import pathlib

import pytest
from browser import browsing, check_accessible, screenshot
from cluster import wait_until
from dev_cluster import dev_cluster
from dev_console import DEADLINE, drawn, opened, passes

ONLY_DEJAVU = "<fontconfig><dir>/usr/share/fonts/truetype/dejavu</dir><cachedir>{cache}</cachedir></fontconfig>"

# Returns each text of a picture with its left edge, its right edge and its baseline.
TEXTS = """texts => texts.filter(text => text.textContent).map(text => ({
  text: text.textContent,
  left: text.getStartPositionOfChar(0).x,
  right: text.getEndPositionOfChar(text.getNumberOfChars() - 1).x,
  y: text.y.baseVal[0].value,
}))"""

# Scrolls through a timeline. Returns each label below a name, with the number of bands that are visible in its lane.
VIEWS = """stage => {
  const views = [];
  for (let left = 0; left < stage.scrollWidth; left += 40) {
    stage.scrollLeft = left;
    stage.dispatchEvent(new Event("scroll"));
    const start = stage.querySelector(".names rect").getBoundingClientRect().right, end = stage.getBoundingClientRect().right;
    const bands = [...stage.querySelectorAll("rect[height='26']:not([opacity])")].map(band => band.getBoundingClientRect());
    for (const label of stage.querySelectorAll(".held text:not(:empty)")) {
      const { top, right } = label.getBoundingClientRect();
      const visible = bands.filter(band => Math.abs(band.bottom - top) < 15 && band.right > start + 5 && band.left < end - 5);
      views.push({ left, label: label.textContent, bands: visible.length, fits: right <= start });
    }
  }
  return views;
}"""

LESSON = """# Formatted

## Goals

1. Compute 2 * 3 * 4 at a *quorum*, **boldly** and *really*.
    - Read [the paper](https://example.com/paper).
2. Ignore [this link](javascript:window.hurt=1) and <img src=x onerror=window.hurt=1>.

> A quote

? Which *value*?
- `blue`
- `green`

    $ echo blue
    > blue
    > green
"""


def test_commonmark(tmp_path: pathlib.Path) -> None:
    """A lesson's prose is formatted but stays text, and a check that fails names its line."""
    (tmp_path / "own.md").write_text(LESSON)
    with dev_cluster("--rf", "3", "--lesson", str(tmp_path / "own.md")) as dev, browsing() as browser:
        origin = f"http://127.0.0.1:{dev.port}"
        page = opened(browser, f"{origin}/#learn")
        page.get_by_role("link", name="Formatted").click()
        slide = page.locator(".slide")
        slide.locator(".guess button").first.click()
        assert not passes(slide)
        screenshot(page, "legibility-commonmark.png")

        assert slide.get_by_role("heading", name="Goals").count() == 1
        assert slide.locator("ol > li > ul > li").all_inner_texts() == ["Read the paper."]
        assert slide.locator("li strong, li em").all_inner_texts() == ["boldly", "really"]
        assert slide.locator("li a").evaluate_all("links => links.map(link => link.href)") == ["https://example.com/paper"]
        for text in ("2 * 3 * 4", "this link and <img src=x onerror=window.hurt=1>", '"green" on line 17'):
            assert text in slide.inner_text()

        slide.locator(".term", has_text="quorum").focus()
        assert "A majority of a key's group" in page.get_by_role("tooltip").inner_text()
        check_accessible(page, "a formatted lesson")
        browser.check_quiet(origin)


def test_fonts(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without Helvetica, Arial or their substitutes, the texts of a timeline keep their places."""
    (tmp_path / "fonts.conf").write_text(ONLY_DEJAVU.format(cache=tmp_path))
    monkeypatch.setenv("FONTCONFIG_FILE", str(tmp_path / "fonts.conf"))

    with dev_cluster("--rf", "3") as dev, browsing() as browser:
        assert dev.ask("n1", "PUT", "/kv/color?consistency=all&ttl=1h", "midnight   blue").ok
        dev.dev("cut", "n3")
        assert dev.ask("n1", "PUT", "/kv/color", "green").ok
        assert dev.ask("n3", "GET", "/kv/color?consistency=one").ok
        page = browser.page()
        page.set_content(dev.dev("timeline", "color", "-o", "svg"))
        screenshot(page, "legibility-fonts.png")

        texts = page.locator("text").evaluate_all(TEXTS)
        for text in texts:
            row = [other for other in texts if abs(other["y"] - text["y"]) < 6]
            assert not [other for other in row if text["left"] < other["left"] < text["right"]], text

        page.locator("svg").evaluate("picture => picture.setAttribute('font-family', 'DejaVu Sans Mono')")
        ends = [text["right"] for text in page.locator("text").evaluate_all(TEXTS)]
        assert ends == pytest.approx([text["right"] for text in texts], abs=1)


def test_lane_labels() -> None:
    """A value stands below a node's name only if the node holds it throughout the visible part of the timeline."""
    with dev_cluster("--rf", "3") as dev, browsing() as browser:
        page = opened(browser, f"http://127.0.0.1:{dev.port}/#timeline/lock", viewport={"width": 700, "height": 900})

        def poll() -> None:
            """Makes the picture wider than the window."""
            for _ in range(8):
                dev.ask("n1", "GET", "/kv/lock?consistency=all")

        assert dev.ask("n1", "DELETE", "/kv/lock?consistency=all").ok
        poll()
        assert dev.ask("n1", "PUT", "/kv/lock?consistency=all", "WWWWWW").ok
        poll()
        assert dev.ask("n1", "PUT", "/kv/lock?consistency=all&ttl=1s", "ana").ok
        wait_until("the value expires", lambda: dev.ask("n1", "GET", "/kv/lock").status == 404, DEADLINE, every=0.5)
        poll()
        assert dev.ask("n1", "PUT", "/kv/lock?consistency=all", "ben").ok
        with page.expect_response(lambda response: '"all":true' in (response.request.post_data or "")):
            page.get_by_role("button", name="All events").click()
        drawn(page, "responds 20.: ben").wait_for(state="attached")

        views = page.locator(".stage:visible").evaluate(VIEWS)

        for view in views:
            assert view["bands"] == 1, view
            assert view["fits"], view
        assert {"deleted", "WWWWWW v2", "expired"} <= {view["label"] for view in views}
