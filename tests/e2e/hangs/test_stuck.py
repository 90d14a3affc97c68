"""With the default policy, a stuck rank or GPU has the short limit, and rare work has the long one.

The long limit stays at ten minutes, which no test waits for. With ``LMRES_REAL_LIMITS=1`` the short one is not
shortened either, and rare work takes five minutes.
"""

import os
import re
from pathlib import Path

import pytest

from tests.device import kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import PROGRAMS, running

IS_REAL = bool(os.environ.get("LMRES_REAL_LIMITS"))
PAUSE_S, HANG_S = (300, 150) if IS_REAL else (5, 60)
CASES = {  # device, ranks, steps between two reads of the loss, rare work, the hang
    "helper": ("cpu", 2, 1, "6:0:callback", "12:1:event"),
    "alone": ("cpu", 1, 1, "6:0:evaluation", "12:0:socket"),
    "backward": ("cpu", 2, 1, "6:01:input", "12:1:hook"),
    "threads": ("cpu", 2, 1, "6:1:spin", "12:1:locks"),
    "forward": ("cpu", 2, 1, "6:01:forwards", "12:1:forward"),
    "inline": ("cpu", 2, 1, "6:0:inline_pause", "12:1:inline_sleep"),
    "end": ("cpu", 2, 1, "end:0:evaluation", ""),
    "gpu-seldom-read": ("cuda", 2, 7, "6:01:callback", "12:1:device"),
    "gpu-alone": ("cuda", 1, 1, "6:0:evaluation", "12:0:device"),
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize("case", CASES)
def test_rare_work_is_left_alone_and_a_later_hang_is_found(tmp_path: Path, case: str) -> None:
    device, ranks, log_every, rare, hang = CASES[case]
    env = {"STALLS": f"{rare} {hang}", "PAUSE_S": str(PAUSE_S), "LOG_EVERY": str(log_every)}
    (policy := tmp_path / "default.yaml").write_text("schema_version: 1\n")
    settings = {"policy": policy, "imported": () if IS_REAL else ("tests.e2e.kit.short_minute",)}
    program = (PROGRAMS / "scout/stalls.py", device)
    with kit.running(tmp_path, *program, nnodes="1:1", nproc=ranks, env=env, **settings) as run:
        (node,) = run.cluster.form("a")

        def faults() -> list[dict[str, object]]:
            return [each for each in node.events("fault_detected") if each["failure_class"] != "straggler"]

        wait_until("the rare work", lambda: run.steps() >= 5)
        if hang:
            wait_until("the end of the rare work", lambda: run.steps() >= 11 or faults(), PAUSE_S + 60)
            assert run.steps() >= 11, faults()
            wait_until("a step after the hang", lambda: node.events("training_resumed", generation=2), HANG_S)
        node.wait_exit(PAUSE_S + 60)
        run.assert_bitwise()
        found = [(each["failure_class"], each["verdict"], each["suspects"]) for each in faults()]
        suspect = {"node_id": "a", "rank": ranks - 1}
        assert found == ([("hang", "attributed", [suspect])] if hang else []), run.logs()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["ddp", "pipeline"])
def test_a_host_that_deadlocks_twice_is_replaced_and_raises_no_timeout(tmp_path: Path, kind: str) -> None:
    settings = {"nnodes": "3:4", "imported": () if IS_REAL else ("tests.e2e.kit.short_minute",)}
    with running(tmp_path, "scout/faulty_host.py", kind, env={"STEP_S": "0.05"}, **settings) as run:
        a, *_ = run.cluster.form("a", "b", "c", "standby")
        wait_until("steps after the first hang", lambda: run.steps() >= 40, HANG_S + 60)
        shown = re.findall(r"if stuck, ([\d.]+) s .*?; if working, 10 min \(the default\)", run.cluster.status_text())
        assert shown and max(map(float, shown)) < (600 if IS_REAL else 30), "ten times the hang; load adds less"
        a.wait_exit(HANG_S + 120)
        run.assert_bitwise()
        hangs = a.events("fault_detected", failure_class="hang")
        found = [(each["verdict"], [suspect["node_id"] for suspect in each["suspects"]]) for each in hangs]
        assert found == [("attributed", ["b"])] * 2, run.logs()
        assert all("read_batch" in each["detail"] for each in hangs)
        assert (run.plan(3)["action"], run.plan(3)["quarantined"]) == ("replace", ["b"])


@pytest.mark.timeout(900)
def test_ranks_that_all_block_in_a_launch_with_the_gil_have_the_short_timeout(tmp_path: Path) -> None:
    settings = {"nnodes": "1:1", "nproc": 2, "imported": () if IS_REAL else ("tests.e2e.kit.short_minute",)}
    with kit.running(tmp_path, PROGRAMS / "scout/stalls.py", "cuda", env={"STALLS": "12:01:launch"}, **settings) as run:
        (node,) = run.cluster.form("a")
        wait_until("the step before the hang", lambda: run.steps() >= 11)
        wait_until("a step after the hang", lambda: node.events("training_resumed", generation=2), HANG_S)
        run.assert_bitwise()
        (hang,) = node.events("fault_detected", failure_class="hang")
        assert (hang["verdict"], hang["suspects"]) == ("inconclusive", [])
        assert "block_with_the_gil" in hang["detail"]


def test_a_group_timeout_of_years_is_limited_and_logged(tmp_path: Path) -> None:
    env = {"STALLS": "12:1:no_input", "GROUP_TIMEOUT_S": "180000000"}
    settings = {"nnodes": "1:1", "nproc": 2, "imported": ("tests.e2e.kit.short_group_limit",)}
    with running(tmp_path, "scout/stalls.py", "cpu", env=env, **settings) as run:
        (node,) = run.cluster.form("a")
        run.assert_bitwise()
        (hang,) = node.events("fault_detected", failure_class="hang")
        assert hang["suspects"] == [{"node_id": "a", "rank": 1}]
        before_hang, _, _ = node.log.partition("no progress on")
        assert "6 s (the limit for the program's process group timeout of 2083.3 days)" in before_hang
