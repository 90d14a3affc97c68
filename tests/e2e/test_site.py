"""The manual as a site, in a real browser."""

import functools
import subprocess
import sys
import threading
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.e2e.browser import browser
from tests.e2e.cluster import wait_until
from tests.support.repository import ROOT

LOADED = "return performance.getEntriesByType('resource').map(each => each.name)"
FOUND = "return [...document.querySelectorAll('a.md-search-result__link')].map(each => each.href)"


def test_the_site_is_searched_and_loads_nothing_from_other_hosts(tmp_path: Path) -> None:
    site = tmp_path / "site"
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", site], cwd=ROOT, timeout=300, check=True)
    with ThreadingHTTPServer(("127.0.0.1", 0), functools.partial(SimpleHTTPRequestHandler, directory=site)) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            with browser(tmp_path / "browser") as page:
                home = f"http://127.0.0.1:{server.server_port}/"
                for word, place in (("keep_every", "reference/policy.html"), ("add_state", "reference/api.html")):
                    page.get(f"{home}guides/loop.html")
                    page.find_element("name", "query").send_keys(word)
                    wait_until(word, lambda: [url for url in page.execute_script(FOUND) if place in url])  # noqa: B023
                    assert {url[: len(home)] for url in page.execute_script(LOADED)} == {home}
                page.get(f"{home}guides/loop.html")
                page.find_element("link text", "The program").click()
                wait_until("the example", lambda: "class CharModel" in page.find_element("tag name", "body").text)
        finally:
            server.shutdown()
            thread.join(10)
