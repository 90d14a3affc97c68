"""Programs with ``restore`` and ``end_step`` under real agents.

The guide's trainer survives each kind of fault on the core alone, without the layer for unchanged programs.
"""

import json
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.contract.resume_kit import PROGRAMS
from tests.device.kit import ON_DEVICE
from tests.device.needs import why_no_device
from tests.e2e.kit.cluster import signal_all, wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import clean_end, ends, running
from tests.stories.story import PROMPT_STATUS, Story

IMPORTED = (PROMPT_STATUS, "tests.e2e.kit.core_only", "torch.distributed.checkpoint.state_dict")
TRAINER = str(PROGRAMS / "declared.py")


def with_files(files, more=""):
    return f"checkpoint: {{{more}durable: {json.dumps({'directory': str(files), 'interval_steps': 1000})}}}\n"


@contextmanager
def job(folder, files, program):
    policy = with_files(files) + "workers: {resume: declared, code: disk}\nrecovery: {node_strikes: 9}\n"
    env = {"STEP_S": "0.1", "OUT": str(files.with_name("out"))}
    with running(folder, *program, policy=policy, env=env, imported=IMPORTED, run_id="chain", max_restarts=9) as run:
        yield Story(run.cluster, run.reference, run.folder)


def recovers(story, failure_class, active):
    """Wait for the next generation, which may continue from the trainer's checkpoint if that is newer."""
    story.now += 1
    story.wait(f"the recovery of generation {story.now}", lambda: len(story.recoveries()) == len(active))
    plan = story.plan(story.now)
    assert (plan["failure_class"], "".join(plan["active"].values())) == (failure_class, active), plan["reason"]
    assert plan["recovery_step"] >= story.safe_step
    assert {each["level"] for each in story.recoveries()} <= {"exact", "own_checkpoint"}, story.recoveries()
    story.trains()


@pytest.mark.parametrize("device", ["cpu", "gpu"])
@pytest.mark.parametrize("layout", ["fsdp2", "ddp"])
def test_a_killed_worker_a_nan_a_lost_host_and_a_preemption(tmp_path, monkeypatch, layout, device):
    if device == "gpu":
        if reason := why_no_device():
            pytest.skip(reason)
        for name, value in {**ON_DEVICE, "FAKECUDA_SEED": "1", "FAKECUDA_NOISE": "0"}.items():
            monkeypatch.setenv(name, value)
    # An epoch has 12 batches.
    program = (
        "own_trainer.py",
        "--steps=120",
        "--characters=26000",
        "--evaluate-every=7",
        *["--ddp"] * (layout == "ddp"),
    )

    with job(tmp_path / "first", tmp_path / "files", program) as first:
        a, b, s = first.begin("a", "b", "s")
        first.signal_worker(b)
        recovers(first, "process_crash", "ab")
        first.plant("1 nan")
        recovers(first, "bad_numbers", "ab")
        a.kill_node()
        recovers(first, "node_lost", "sb")
        signal_all([b, s], signal.SIGTERM)
        assert [b.wait_exit(), s.wait_exit()] == [143, 143] and not ends(first.folder)

    with job(tmp_path / "next", tmp_path / "files", program) as second:
        nodes = second.begin("a", "b")
        assert second.plan(1)["recovery_step"] >= first.safe_step
        second.plant("stop")
        assert [node.wait_exit() for node in nodes] == [0, 0]
        assert max(second.in_files(str(tmp_path / "files"))) == 120 and "Traceback" not in second.logs()
        clean = clean_end.__wrapped__(program, 2, imported=IMPORTED)  # the cache does not know the device
        assert ends(second.folder) == clean
        assert "not registered" not in first.logs() + second.logs()
        assert ("cuda" in ends(second.folder)[0]) == (device == "gpu")

    seen = {line for path in tmp_path.glob("*/final/seen-*") for line in path.read_text().splitlines()}
    assert [json.loads(line) for line in seen] == [{"traced": False, "patched": [], "layer": []}]


def last_line(text):
    return [line for line in text.splitlines() if line.startswith("FINAL")][-1]


def test_a_running_training_adopts_lmres_under_the_default_policy(tmp_path):
    """It has a checkpoint of step 20, and ends with an evaluation that swaps its weights."""
    habits = ("stream", "saves", "wide", "swaps")
    alone = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    policy = with_files(tmp_path / "files", "interval_steps: 7, ")
    with running(tmp_path, TRAINER, *habits, "60", nnodes="1:1", policy=policy, env={"STEP_S": "0.2"}) as run:
        plain = [sys.executable, TRAINER, *habits]
        subprocess.run([*plain, "20"], cwd=run.folder, env=alone, capture_output=True, check=True, timeout=120)
        (node,) = run.cluster.form("a")
        wait_until("a snapshot", lambda: node.events("checkpoint_captured"))
        assert [each["step"] for each in node.events("training_resumed")] == [21]
        assert json.loads(lmres(run.cluster, "status", "--json"))["step"] > 20
        Story(run.cluster, run.reference, run.folder).signal_worker(node)

        assert node.wait_exit() == 0 and len(node.events("generation_started")) == 2, node.log
        clean = subprocess.run([*plain, "60"], cwd=tmp_path, env=alone, capture_output=True, check=True, timeout=120)
        assert last_line(node.log) == last_line(clean.stdout.decode())
        assert node.events("checkpoint_saved")[-1]["step"] == 60


def test_a_rehearsal_fails_and_names_forgotten_state(tmp_path):
    with running(tmp_path, TRAINER, "stream", "no_average", "100000", nnodes="1:1") as run:
        (node,) = run.cluster.form("a")
        wait_until("the warning", lambda: "not registered" in node.log)
        assert "snapshots hold net, optimizer, scheduler" in node.log
        assert "average" in lmres(run.cluster, "rehearse", code=1)


@pytest.mark.parametrize(
    ("habits", "resume"), [("no_restore no_end_step", "declared"), ("no_end_step", "auto"), ("no_restore", "auto")]
)
def test_a_missing_call_ends_the_run_at_its_first_step(tmp_path, habits, resume):
    policy = f"workers: {{resume: {resume}}}\n"
    with running(tmp_path, TRAINER, "stream", "ddp", *habits.split(), nnodes="1:1", nproc=2, policy=policy) as run:
        (node,) = run.cluster.form("a")
        assert node.wait_exit() == 64 and "step 2 loss" not in node.log, node.log
        assert len(node.events("generation_started")) == 1
        (finished,) = node.events("run_finished")
        assert (
            "start = session.restore(start)" in finished["reason"]
            and "session.end_step(step + 1)" in finished["reason"]
        )
