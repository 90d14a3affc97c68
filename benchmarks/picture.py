"""Make the picture of the README: the dashboard after a real run has lost a worker, and then a node.

    python -m benchmarks.picture [docs/recovery.png]

It needs selenium, chromium and chromium-driver. Run nothing else on the machine: the picture shows measured times. It
ends above the table of the nodes, which has the name of this host.
"""

from __future__ import annotations

import argparse
import base64
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks.products import START_S
from benchmarks.trial import Trial
from lmres.drill.cluster import wait_until
from tests.e2e.kit.browser import browser

TRAIN_S = 10.0
"""Before, between and after the failures."""
WIDTH, SCALE = 1120, 1.5


def train_and_fail(trial: Trial) -> None:
    """Kill the worker of one node, and later that whole node. One of the two standbys is left."""
    _, victim, *_ = trial.form("node-1", "node-2", "node-3", "node-4")
    trial.wait_training(2, START_S)
    for generation, fault in enumerate((lambda: trial.kill_worker(victim), victim.kill_node), 1):
        time.sleep(TRAIN_S)
        wait_until("warm workers", lambda: trial.is_warm(generation), START_S)  # noqa: B023 - it is called at once
        fault()
        trial.agents[0].wait_event("recovery_completed", generation=generation + 1)
    time.sleep(TRAIN_S)


def photograph(page: Any, url: str) -> bytes:
    """Return the page down to the end of its chart, as PNG."""
    screen = {"width": WIDTH, "height": 1000, "deviceScaleFactor": SCALE, "mobile": False}
    page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
    page.execute_cdp_cmd("Emulation.setScrollbarsHidden", {"hidden": True})
    page.get(url)
    wait_until("the speed on the page", lambda: "a second" in page.find_element("tag name", "main").text)
    time.sleep(TRAIN_S)  # the first speed is from only two readings
    bottom = page.execute_script("return document.querySelector('.chart').getBoundingClientRect().bottom")
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": bottom + 16, "scale": 1}
    return base64.b64decode(page.execute_cdp_cmd("Page.captureScreenshot", {"clip": clip})["data"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", nargs="?", type=Path, default=Path(__file__).parents[1] / "docs" / "recovery.png")
    target = parser.parse_args().file
    if not (shutil.which("chromium") and shutil.which("chromedriver")):
        parser.error("found no chromium or no chromedriver on PATH; install chromium and chromium-driver")
    with (
        tempfile.TemporaryDirectory(prefix="lmres-picture-") as top,
        Trial(Path(top), nnodes="2:4", policy="schema_version: 1\n", run_id="my-run") as trial,
    ):
        train_and_fail(trial)
        where = ["--rdzv-endpoint", trial.endpoint, "--rdzv-id", trial.run_id]
        dashboard = trial.run("dashboard", [sys.executable, "-m", "lmres", "dashboard", "--port", "0", *where])
        url = wait_until("the address", lambda: next((x for x in dashboard.log_lines() if x.startswith("http")), None))
        with browser(Path(top, "browser")) as page:
            target.write_bytes(photograph(page, url))
    print(f"{target}: {target.stat().st_size // 1000} kB")


if __name__ == "__main__":
    main()
