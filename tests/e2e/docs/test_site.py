"""The manual as a site, in a real browser. The build is strict, so a broken link or anchor fails these tests."""

import functools
import itertools
import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.kit.browser import browser
from tests.e2e.kit.cluster import wait_until
from tests.support.repository import ROOT

LOADED = "return performance.getEntriesByType('resource').map(each => each.name)"
FOUND = "return [...document.querySelectorAll('a.md-search-result__link')].map(each => each.href)"
OVERFLOW = "return document.documentElement.scrollWidth - document.documentElement.clientWidth"
IMAGES = "return [...document.querySelectorAll('article img')].map(each => [each.src, each.naturalWidth && each.width])"
LABELS = """
const inside = (box, x, y) => box.x <= x && x <= box.x + box.width && box.y <= y && y <= box.y + box.height;
const boxAt = (x, y) => [...document.querySelectorAll('rect')].findLast(each => inside(each.getBBox(), x, y));
const luminance = element => {
    const [r, g, b] = getComputedStyle(element).fill.match(/[0-9]+/g).map(value => (value / 255) ** 2.2);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
return [...document.querySelectorAll('text')].map(text => {
    const {x, y, width, height} = text.getBBox();
    const behind = boxAt(x + width / 2, y + height / 2);
    return {
        text: text.textContent,
        fits: boxAt(x, y) === behind && boxAt(x + width, y + height) === behind,
        size: parseFloat(getComputedStyle(text).fontSize) / document.documentElement.viewBox.baseVal.width,
        contrast: (luminance(behind) + 0.05) / (luminance(text) + 0.05),
    };
});
"""
"""Measures each label of an SVG. ``size`` is relative to the image's width; ``contrast`` is above 1 for dark text."""
MIN_FONT_PX = 11
MIN_CONTRAST = 4.5


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Build and serve the site, and yield its URL."""
    site = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", site], cwd=ROOT, timeout=300, check=True)
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=site)) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join(10)


def emulate(page: Any, width: int, scheme: str) -> None:
    """Give the browser a screen of this width, and a light or dark system theme."""
    screen = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": True}
    page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
    theme = {"name": "prefers-color-scheme", "value": scheme}
    page.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [theme]})


def test_the_site_is_searched_and_loads_nothing_from_other_hosts(home: str, tmp_path: Path) -> None:
    with browser(tmp_path) as page:
        for word, place in (("keep_every", "reference/policy.html"), ("add_state", "reference/api.html")):
            page.get(f"{home}guides/loop.html")
            page.find_element("name", "query").send_keys(word)
            wait_until(word, lambda: [url for url in page.execute_script(FOUND) if place in url])  # noqa: B023
            assert {url[: len(home)] for url in page.execute_script(LOADED)} == {home}
        page.get(f"{home}guides/loop.html")
        page.find_element("css selector", "article a[href*='char_lm.py']").click()
        wait_until("the example", lambda: "class CharModel" in page.find_element("tag name", "body").text)


def test_the_site_is_legible_wide_and_narrow_light_and_dark(home: str, tmp_path: Path) -> None:
    with browser(tmp_path) as page:
        for width, scheme in itertools.product((1400, 360), ("light", "dark")):
            emulate(page, width, scheme)
            for name in ("index", "troubleshooting", "how-it-works"):
                page.get(f"{home}{name}.html")
                assert page.execute_script(OVERFLOW) == 0, (name, width)
            palette = page.find_element("tag name", "body").get_attribute("data-md-color-scheme")
            assert palette == {"light": "default", "dark": "slate"}[scheme]

            diagrams = page.execute_script(IMAGES)
            assert diagrams
            for url, shown_width in diagrams:
                page.get(url)
                assert all(loaded.startswith(home) for loaded in page.execute_script(LOADED))
                labels = page.execute_script(LABELS)
                assert labels
                for label in labels:
                    contrast = label["contrast"] if scheme == "light" else 1 / label["contrast"]
                    assert contrast >= MIN_CONTRAST, (scheme, label)
                    assert label["size"] * shown_width >= MIN_FONT_PX, (width, label)
                    assert label["fits"], label
