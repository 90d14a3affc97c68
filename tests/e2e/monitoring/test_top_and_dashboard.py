"""An operator watches a real run: in a terminal with ``lmres top``, and in Chromium with the keyboard alone."""

import os
import pty
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lmres.observer.client import Observer, RunAddress
from lmres.observer.requests import stop_run
from tests.e2e.kit.browser import browser
from tests.e2e.kit.cluster import Cluster, cluster, free_port, wait_until
from tests.e2e.kit.commands import lmres, value_of
from tests.e2e.kit.metrics import shown_states
from tests.e2e.kit.prefixed import Shell
from tests.e2e.kit.running import running

MAX_TABS = 60


@contextmanager
def command(c: Cluster, log: Path, *argv: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run an ``lmres`` command in a terminal of its own. Its output goes to the log."""
    ours, theirs = pty.openpty()
    where = ["--rdzv-endpoint", c.endpoint, "--rdzv-id", c.run_id]
    env = {**os.environ, "TERM": "xterm", "COLUMNS": "70", "LINES": "30"}
    process = subprocess.Popen(
        [sys.executable, "-m", "lmres.cli.main", *argv, *where], stdin=theirs, stdout=theirs, stderr=theirs, env=env
    )
    os.close(theirs)
    copier = subprocess.Popen(["cat"], stdin=ours, stdout=log.open("wb"), stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        process.kill()
        process.wait(10)
        os.close(ours)
        copier.wait(10)


def address_in(log: Path) -> str:
    wait_until("the dashboard's address", lambda: "Ctrl-C" in log.read_text())
    return next(line for line in log.read_text().split() if line.startswith("http"))


def wait_for_text(page: Any, selector: str, pattern: str) -> None:
    script = "return document.querySelector(arguments[0])?.innerText ?? ''"
    wait_until(f"{pattern!r} in {selector}", lambda: re.search(pattern, page.execute_script(script, selector)), 60)


def tab_to(page: Any, name: str) -> None:
    """Press Tab until the element with this text or label has the focus."""
    for _ in range(MAX_TABS):
        page.switch_to.active_element.send_keys("\ue004")
        focused = page.switch_to.active_element
        if name in f"{focused.text} {focused.get_attribute('aria-label')}":
            return
    raise AssertionError(f"{name!r} can not be reached with Tab:\n{page.find_element('tag name', 'body').text}")


def press(page: Any, keys: str) -> None:
    page.switch_to.active_element.send_keys(keys)


def colour(page: Any) -> str:
    """Return whether the state at the top of the page looks green, amber or red. Empty if there is none yet."""
    script = "const state = document.querySelector('.state'); return state && getComputedStyle(state).color"
    if not (found := page.execute_script(script)):
        return ""
    red, green, _ = map(int, re.findall(r"\d+", found))
    return "green" if green > red else "amber" if green > red / 2 else "red"


def look_late(page: Any, url: str, lost: int) -> None:
    """Open the page after a recovery. The chart has what happened before, and the run lacks nothing."""
    page.get(url)
    wait_until("a green run", lambda: colour(page) == "green")
    costs = rf"\d\d:\d\d:\d\d process crash: (over )?[\d.]+ s, {lost} steps? lost"
    wait_until("the cost of the failure", lambda: re.search(costs, page.find_element("class name", "chart").text))
    boxes = "return [...arguments].map(each => document.querySelector(each).getBoundingClientRect().toJSON())"
    line, band = page.execute_script(boxes, ".plot polyline", ".plot .band")  # at once: the page draws itself anew
    assert line["x"] < band["x"] < line["x"] + line["width"] and line["height"] > band["height"] / 2


def drain_with_the_keyboard(page: Any, url: str) -> None:
    """Find the incident and its cause, then drain a node. The page is opened without the token, so it asks for it."""
    address, token = url.split("#token=")
    page.execute_script("sessionStorage.clear()")
    page.get(address)

    def text() -> str:
        return str(page.find_element("tag name", "body").text)

    wait_until("the question", lambda: "Token required" in text())
    assert "process crash" not in text()
    press(page, f"{token}\ue007")
    wait_until("the incident", lambda: "process crash" in text())
    assert "killed by SIGKILL" in text()
    tab_to(page, "process crash")
    press(page, "\ue007")
    wait_until("the evidence", lambda: "first cause" in text() and "rendezvous" in text())
    assert "The largest part is" in text()
    page.refresh()
    wait_until("the nodes", lambda: "Heartbeat" in text())
    tab_to(page, "Drain b")
    press(page, "\ue007")
    press(page, "new memory\ue007")
    wait_until("the answer", lambda: "standby c takes the place of b" in text())
    wait_until("the drained node", lambda: "drained by the operator: new memory" in text())
    wait_until("the warning", lambda: "there is no standby" in page.find_element("tag name", "header").text)
    assert colour(page) == "amber"
    phone = {"width": 360, "height": 700, "deviceScaleFactor": 1, "mobile": False}
    page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", phone)
    assert page.execute_script("return document.documentElement.scrollWidth") <= phone["width"]


def see_a_nan(page: Any, trigger: Path) -> None:
    """Cause one NaN. The chart of the loss has it as abandoned, within the steps that were repeated."""
    wait_until("a safe step of the new workers", lambda: "no step" not in page.find_element("tag name", "header").text)
    trigger.touch()
    parts = (".plot .mark.repeated", ".plot .dot.gap.abandoned")
    boxes = "return [...arguments].map(each => document.querySelector(each)?.getBoundingClientRect().toJSON())"
    wait_until("the NaN and the repeat in the chart", lambda: all(page.execute_script(boxes, *parts)))
    mark, dot = page.execute_script(boxes, *parts)
    assert mark["left"] < dot["right"] and dot["left"] < mark["right"]
    assert page.execute_script("return document.documentElement.scrollWidth <= innerWidth")


def test_an_operator_watches_a_run(tmp_path: Path) -> None:
    env = {"STEPS": "100000", "NAN_FILE": str(tmp_path / "nan")}
    with cluster(tmp_path, env=env) as c, browser(tmp_path / "browser") as page:
        nodes = c.form("a", "b", "c")
        nodes[0].wait_step(3)
        os.kill(nodes[1].worker_pids(1)[0], signal.SIGKILL)
        lost = max(node.wait_event("recovery_completed", generation=2)["steps_lost"] for node in nodes[:2])
        shown, log = tmp_path / "top", tmp_path / "dashboard"
        with command(c, shown, "top") as top, command(c, log, "dashboard", "--port", "0"):
            url = address_in(log)
            look_late(page, url, lost)
            drain_with_the_keyboard(page, url)
            nodes[2].wait_event("training_resumed", generation=3, rank=1)
            with command(c, tmp_path / "second", "top") as second:
                wait_until("the second view", lambda: "no standby" in (tmp_path / "second").read_text())
                second.send_signal(signal.SIGINT)  # as Ctrl-C does
                assert second.wait(30) == 0
            see_a_nan(page, tmp_path / "nan")
            wait_until("the repeated steps in top", lambda: b"r repeated: step" in shown.read_bytes())
            with Observer(RunAddress(c.endpoint, c.run_id)) as observer:
                history = observer.status().history
                assert [each.kind for each in history.interruptions] == ["process_crash", "drain", "bad_numbers"]
                (started, none), (_, first), *_ = history.points
                assert none == 0 < first and started < history.interruptions[0].time
                assert observer.read_leases()["a"].lease.trail
                stop_run(observer, "seen enough")
            assert top.wait(60) == 0
            wait_until("the last line of top in its log", lambda: b"the run has ended; lmres" in shown.read_bytes())
            text = shown.read_text()
            assert "process_crash" in text and "drained" in text and "seen enough" in text
            wait_until("the end on the page", lambda: "The run is over" in page.find_element("tag name", "main").text)
            state = page.find_element("class name", "state")
            body, shown_as = page.find_element("tag name", "body"), state.value_of_css_property("color")
            assert state.text.endswith("stopped") and shown_as == body.value_of_css_property("color")
            assert "2 of 2" not in body.text


def see_a_frozen_worker(page: Any, c: Cluster) -> None:
    pid = c.nodes["a"].worker_pids(2)[0]
    os.kill(pid, signal.SIGSTOP)
    wait_for_text(page, "header", r"(?s)stalled.*no step has ended for \d+ s")
    status = value_of(c, "status")
    assert (status["state"], status["health"], status["generation"]) == ("stalled", "warning", 2)
    assert status["stalled_s"] >= 3
    os.kill(pid, signal.SIGCONT)
    wait_until("further steps", lambda: value_of(c, "status")["stalled_s"] is None)


def click_twice(page: Any) -> None:
    """The dialog sends one request for a double click. Readmitting an active node changes nothing."""
    page.execute_script("""
        window.posts = 0;
        const send = window.fetch;
        window.fetch = (path, options) => { window.posts += options.method === "POST"; return send(path, options); };
        openDialog({kind: "readmit", node: "a"});
        document.getElementById("ask-go").click();
        document.getElementById("ask-go").click();
    """)
    wait_for_text(page, "#toast", "nothing to do")
    assert page.execute_script("return window.posts") == 1


def test_the_page_never_shows_old_figures_as_live_and_outlasts_its_server_and_its_job(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{durable: {{directory: {files}, interval_steps: 10}}}}\n"
    settings = {"nnodes": "1:1", "policy": policy, "run_id": "job"}
    with browser(tmp_path / "browser") as page:
        with running(tmp_path / "one", "spikes.py", "100000", **settings) as run:
            c = run.cluster
            (node,) = c.form("a")
            run.wait_step(15)
            os.kill(node.worker_pids(1)[0], signal.SIGKILL)
            node.wait_event("recovery_completed")
            with command(c, tmp_path / "first", "dashboard", "--port", "0") as server:
                url = address_in(tmp_path / "first")
                page.get(url)
                wait_for_text(page, "main", r"(?s)Step in files\s+\d.*process crash")
                wait_for_text(page, "h1", "running$")  # one host has only advice, and no warning
                see_a_frozen_worker(page, c)
                click_twice(page)
                server.send_signal(signal.SIGSTOP)
                wait_for_text(page, "h1", "no answer$")
                assert colour(page) == "amber" and " s ago" not in page.find_element("tag name", "main").text
                server.send_signal(signal.SIGCONT)
                wait_for_text(page, "h1", "running")

            port = url.split(":")[2].partition("/")[0]
            with command(c, tmp_path / "second", "dashboard", "--port", port):
                new_url = address_in(tmp_path / "second")
                wait_for_text(page, "dialog[open]", "Token required")
                page.find_element("name", "token").send_keys("cut…\ue007")
                wait_for_text(page, "dialog[open]", "wrong token")
                page.get(new_url)  # only the fragment differs, so the browser does not reload the page
                wait_for_text(page, "h1", "running")
                assert page.execute_script("return window.posts === 1 && !document.querySelector('dialog[open]')")

                os.kill(c.store_pid(), signal.SIGKILL)
                node.kill_node()
                wait_for_text(page, "h1", "gone$")
                assert value_of(c, "status", f"--checkpoints={files}")["state"] == "unknown"

                with running(tmp_path / "two", "spikes.py", "100000", endpoint=c.endpoint, **settings) as second:
                    (node,) = second.cluster.form("a")
                    node.wait_event("training_resumed")
                    wait_for_text(page, "h1", "running")
                    wait_for_text(page, "main", "incident 1:2")
                    wait_for_text(page, "#incident-1\\:3", "(?s)job lost.*(at least|not known)")
                    wait_for_text(
                        page, ".facts", r"at the last attempt, (at least \d+ steps? lost|lost steps not known)"
                    )
                    page.save_screenshot(tmp_path / "next-job.png")
                    assert [each["job"] for each in value_of(c, "incidents")["incidents"]] == [1, 1]
                    second.wait_steps(5)
                    assert not value_of(c, "stop", "--wait")["problem"]
                    assert node.wait_exit() == 77
                    wait_for_text(page, "header", "(?s)stopped.*all files are written")

        with command(c, tmp_path / "third", "dashboard", "--port", "0", f"--checkpoints={files}"):
            page.get(address_in(tmp_path / "third"))
            wait_for_text(page, "main", r"(?s)stopped.*Steps over time.*1:2.*process crash.*incident 1:2.* 20\d\d")


def paste_the_url(page: Any, url: str) -> None:
    page.get(url.partition("#")[0])
    wait_for_text(page, "dialog[open]", "Token required")
    page.find_element("name", "token").send_keys(f" {url}\ue007")
    wait_until("the closed dialog", lambda: not page.find_elements("css selector", "dialog[open]"))


def begin_to_drain(page: Any, node: str) -> Any:
    """Open the dialog for a node, and return its field for the reason."""
    page.execute_script(f"document.querySelector('[data-node={node}]').click()")  # at once: the page draws itself anew
    wait_for_text(page, "dialog[open]", f"Drain {node}")
    return page.find_element("name", "reason")


def times_of_incident(page: Any, name: str) -> set[str]:
    text = page.execute_script("return document.getElementById(arguments[0]).innerText", f"incident-{name}")
    return set(re.findall(r"\d\d:\d\d:\d\d", text))


def test_several_hosts_are_healthy_then_drained_then_hung_and_stopped(tmp_path: Path) -> None:
    """The page, the status and the metrics have the same state. The stop waits, because steps are not saved."""
    policy = (
        f"checkpoint: {{interval_steps: 80, durable: {{directory: {tmp_path}/files}}}}\n"
        f"detection: {{hang_timeout_s: 20}}\nobserve: {{prometheus_port: {free_port()}, log_level: debug}}\n"
    )
    with browser(tmp_path / "browser") as page, running(tmp_path, "spikes.py", "100000", policy=policy) as run:
        c = run.cluster
        nodes = c.form("a", "b", "s")

        def all_show(state: str, headline: str) -> None:
            wait_for_text(page, "h1", f"{headline}$")
            wait_until(f"{state} in the metrics of one node", lambda: shown_states(nodes) == [state])
            assert value_of(c, "status")["state"] == state
            page.save_screenshot(tmp_path / f"{headline}.png")

        with command(c, tmp_path / "dashboard", "dashboard", "--port", "0"):
            paste_the_url(page, address_in(tmp_path / "dashboard"))
            all_show("running", "running")
            assert colour(page) == "green" and not page.find_elements("class name", "warning")
            wait_for_text(page, ".facts", r"A failure loses\s+≈ \d+\s+step")

            begin_to_drain(page, "a").send_keys("the wrong host")
            page.find_element("id", "ask-cancel").click()
            reason = begin_to_drain(page, "b")
            assert reason.get_attribute("value") == ""
            reason.send_keys("new memory\ue007")
            wait_for_text(page, "#node-b", "(?s)drained.*operator: new memory")
            nodes[2].wait_event("recovery_completed")
            all_show("running", "running, 1 warning")

            wait_until("steps after a snapshot", lambda: 5 <= run.steps() % 80 <= 40)
            os.kill(nodes[2].worker_pids(2)[0], signal.SIGSTOP)
            all_show("stalled", "stalled, 1 warning")
            assert not value_of(c, "stop")["problem"]
            assert [node.wait_exit() for node in nodes] == [77] * 3
            wait_for_text(page, "#incident-3", "(?s)hang: the run was stopped.*rank 1 on s")
            page.save_screenshot(tmp_path / "stopped.png")
            on_dashboard = times_of_incident(page, "3")
            assert len(on_dashboard) == 1 and min(on_dashboard) in page.find_element("class name", "costs").text

        from_files = f"--checkpoints={tmp_path}/files"
        (incident,) = value_of(c, "incidents", "3", from_files, f"--html={tmp_path}/page.html")["incidents"]
        assert incident["time"] - incident["failure_time"] >= 20
        page.get(f"file://{tmp_path}/page.html")
        assert times_of_incident(page, "3") == on_dashboard and min(on_dashboard) in lmres(c, "status", from_files)
        (told,) = value_of(c, "incidents", "3", "--events", *(str(node.state_dir) for node in nodes))["incidents"]
        assert (told["failure_class"], told["cause"]) == ("hang", incident["cause"])


def test_the_page_shows_a_lost_replica_and_its_return(tmp_path: Path) -> None:
    with (
        browser(tmp_path / "browser") as page,
        running(tmp_path, "spikes.py", "100000", policy="mode: quorum\n", nnodes="2:2") as run,
    ):
        c = run.cluster
        _, lost = c.form("a", "b")
        with command(c, tmp_path / "dashboard", "dashboard", "--port", "0"):
            page.get(address_in(tmp_path / "dashboard"))
            wait_for_text(page, "h1", "running$")
            wait_for_text(page, ".facts", r"A failure loses\s+no step\s+the other replicas continue")
            page.save_screenshot(tmp_path / "quorum.png")

            lost.kill_node()
            wait_for_text(page, "header", r"(?s)running, \d warnings?.*replica 1: not training")
            wait_for_text(page, ".facts", r"A failure loses\s+≈ \d+\s+step")
            page.save_screenshot(tmp_path / "lost-replica.png")

            c.start("c")
            wait_for_text(page, "#replica-1", r"(?s)training.*\bc$")
            wait_for_text(page, "h1", "running$")
            page.save_screenshot(tmp_path / "healed.png")


def test_the_page_follows_lmres_run_into_its_next_job_on_another_port(tmp_path: Path) -> None:
    line = "lmres run --checkpoints ck -- torchrun --standalone $P/spikes.py 100000"
    with browser(tmp_path / "browser") as page, Shell(tmp_path / "run", STEP_S="0.05") as shell:
        job = shell.start(line)
        shell.wait_protected()
        shell.start("lmres dashboard --port 0")
        shell.wait_for("Ctrl-C")
        page.get(re.findall(r"http://\S+#token=\S+", shell.log)[0])
        wait_for_text(page, "h1", "running$")
        first_endpoint = shell.ask("status")["endpoint"]
        assert shell.run("lmres stop") == [0] and job.wait(120) == 77
        wait_for_text(page, "h1", "stopped$")

        job = shell.start(line)
        wait_until("the next job's first step", lambda: "this job has resumed" in shell.log, 180)
        wait_for_text(page, "h1", "running$")
        status = shell.ask("status")
        assert first_endpoint != status["endpoint"] == page.find_element("tag name", "footer").text
        wait_for_text(page, ".facts", "at the last attempt, 0 steps lost")
        assert status["way_back"]["steps_lost"] == 0
        assert shell.run("lmres stop") == [0] and job.wait(120) == 77
