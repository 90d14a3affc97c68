"""Under ``detection.action: report`` each fault is reported, and only crashes and lost hosts are recovered."""

import os
import signal
import time

import pytest

from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.prefixed import Shell
from tests.support.repository import ROOT

POLICY = """
checkpoint: {{interval_steps: 2}}
recovery: {{node_strikes: 99, on_spike: skip}}
detection:
  action: report
  hang_timeout_s: 3
  straggler: {{action: replace}}
  health: {{interval_s: 0.3, command: "! test -e {folder}/sick-$LMRES_NODE_ID"}}
"""


class Drill:
    def __init__(self, run, folder):
        self.run = run
        self.folder = folder
        self.nodes = run.form("a", "b", "c", "s")
        self.trains()

    def generation(self):
        return self.nodes[0].events("generation_started")[-1]["generation"]

    def victim(self):
        return self.nodes[1].worker_pids(self.generation())[0]

    def trains(self):
        before = self.nodes[0].log.count("\nstep ")
        wait_until("eight more steps", lambda: self.nodes[0].log.count("\nstep ") > before + 8)

    def inject(self, kind):
        (self.folder / "fault-1").write_text(kind)

    def reports(self, failure_class):
        return self.nodes[0].events("fault_detected", failure_class=failure_class, generation=self.generation())

    def reported(self, failure_class, would_have):
        event = wait_until(f"a report of {failure_class}", lambda: self.reports(failure_class))[-1]
        assert event["reaction"] == "report" and event["would_have"].startswith(would_have), event
        wait_until("the log line", lambda: f"lmres would have {would_have}" in self.nodes[0].log)
        return event

    def plans(self):
        return [plan["failure_class"] for plan in self.nodes[0].events("plan_committed")[1:]]


@pytest.fixture
def drill(tmp_path):
    env = {"DRILL_FOLDER": str(tmp_path), "DRILL_STEP_S": "0.06"}
    settings = {"nnodes": "3:4", "env": env, "policy": POLICY.format(folder=tmp_path), "max_restarts": 9}
    with cluster(tmp_path / "run", program=[str(ROOT / "lmres" / "drill" / "training.py")], **settings) as run:
        yield Drill(run, tmp_path)


def test_findings_are_reported_and_training_goes_on(drill):
    victim = drill.victim()

    def throttle():
        os.kill(victim, signal.SIGSTOP)
        time.sleep(0.15)
        os.kill(victim, signal.SIGCONT)
        time.sleep(0.03)
        return drill.reports("straggler")

    wait_until("a report of the straggler", throttle)
    drill.reported("straggler", "replaced the node")

    os.kill(victim, signal.SIGSTOP)
    assert [each["rank"] for each in drill.reported("hang", "restarted the workers")["suspects"]] == [1]
    time.sleep(2)
    os.kill(victim, signal.SIGCONT)
    drill.trains()

    (drill.folder / "sick-b").touch()
    drill.reported("node_unhealthy", "replaced the node")
    drill.inject("flip_bit")
    drill.reported("silent_corruption", "rolled back")
    drill.inject("nan")
    drill.reported("bad_numbers", "rolled back")
    drill.trains()
    assert drill.plans() == []

    drill.nodes[2].kill_node()
    wait_until("the recovery", lambda: drill.generation() == 2)
    assert drill.plans() == ["node_lost"]


def test_a_hang_lasts_until_a_worker_is_killed(drill):
    kinds = ["hang", "hang_in_c", "hang_in_loader", "hang_in_save"]
    for generation, kind in enumerate(kinds, 1):
        drill.inject(kind)
        drill.reported("hang", "restarted the workers")
        time.sleep(1.5)
        assert drill.generation() == generation
        os.kill(drill.victim(), signal.SIGKILL)
        wait_until("the recovery", lambda: drill.generation() > generation)  # noqa: B023
        drill.trains()
    assert drill.plans() == ["process_crash"] * len(kinds)


def test_the_option_of_lmres_run_sets_the_action(tmp_path):
    with Shell(tmp_path / "run", is_forked=True) as shell:
        assert shell.run("lmres run --report-only -- torchrun $P/diverges.py last") == [0]
        assert "lmres would have rolled back" in shell.log and shell.log.count("rank 0 step 12\n") == 1
