"""``mode: quorum``: a replica whose state cannot be wholly restored does not train, unless the policy accepts that."""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import MORE_STEPS, training

PROGRAM = "quorum_unreadable.py"
BOTH_RANKS = {"CHECKSUM_RANKS": "0 1"}


@pytest.mark.parametrize(("ranks", "fault"), [("0 1", "worker"), ("0 1", "node"), ("1", "worker"), ("1", "node")])
def test_the_replica_stays_out_and_the_others_train_on(tmp_path: Path, ranks: str, fault: str) -> None:
    with training(tmp_path, *"abs", program=PROGRAM, env={"CHECKSUM_RANKS": ranks}) as run:
        survivor, victim = run.pid(0), run.pid(1)
        run.wait_standby()
        refused = [node for node in run.agents.nodes.values() if node is not run.holder(survivor)]
        if fault == "node":
            refused.remove(run.holder(victim))
            run.holder(victim).kill_node()
        else:
            os.kill(victim, signal.SIGKILL)
        for node in refused:
            assert node.wait_exit() == 1 and "checksum" in node.log, node.log
        run.wait_steps(0, MORE_STEPS)
        run.stop()
        assert run.holder(survivor).wait_exit() == 0
    assert [{note["pid"] for note in run.notes(rank)} for rank in range(2)] == [{survivor}, {victim}]


def test_the_run_stops_with_its_state_if_all_replicas_are_lost_and_so_does_the_next_job(tmp_path: Path) -> None:
    states = tmp_path / "states"
    policy = f"checkpoint: {{interval_steps: 4, durable: {{directory: {states}}}}}\n"
    settings = {"nnodes": "2:2", "program": PROGRAM, "env": BOTH_RANKS, "run_id": "again"}
    with training(tmp_path, *"ab", policy=policy, **settings) as run:
        pids = {run.pid(0), run.pid(1)}
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [1, 1]
        assert "checksum" in run.agents.nodes["a"].events("run_finished")[0]["reason"]
    saved = max(int(folder.name.split("-")[1]) for folder in states.glob("*/step-*"))
    assert saved >= MORE_STEPS - 4

    (tmp_path / "run").rename(tmp_path / "first")
    with training(tmp_path, *"ab", policy=policy, **settings) as run:
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [1, 1]
    assert {note["pid"] for rank in range(2) for note in run.notes(rank)} == pids

    (tmp_path / "run").rename(tmp_path / "second")
    with training(tmp_path, *"ab", policy=f"{policy}recovery: {{ignore: [checksum]}}\n", **settings) as run:
        new = wait_until("a new step", lambda: [note for note in run.notes(0) if note["pid"] not in pids])
        assert new[0]["step"] == saved + 1
        run.finish()


@pytest.mark.parametrize(
    ("ranks", "recovery"), [("0 1", "{accept: any}"), ("0 1", "{ignore: [checksum]}"), ("0", "{accept: equivalent}")]
)
def test_the_replica_returns_if_the_state_is_waived_or_not_its_own(tmp_path: Path, ranks: str, recovery: str) -> None:
    settings = {"program": PROGRAM, "env": {"CHECKSUM_RANKS": ranks}, "policy": f"recovery: {recovery}\n"}
    with training(tmp_path, *"ab", nnodes="2:2", **settings) as run:
        os.kill(victim := run.pid(1), signal.SIGKILL)
        run.wait_back(1, victim)
        run.end()


BREAKS_THE_JOIN = """
import os, pkgutil, runpy, sys, torch
from lmres.adapters.steps.limits import TookTooLong

def strike(*args, **kwargs):
    raise {error}

sys.argv.pop(0)
if os.environ["LMRES_GENERATION"] == "2":
    setattr(pkgutil.resolve_name("{owner}"), "{method}", strike)
while True:
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
        break
    except Exception:
        torch.distributed.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("owner", "method", "error"),
    [
        ("lmres.adapters.capture.restore:_RestorePlan", "copy", "RuntimeError('planted')"),
        ("lmres.autoresume.resume.restoring.program_writer:ProgramWriter", "check_objects", "TookTooLong(30)"),
    ],
    ids=["error", "time limit"],
)
def test_a_replica_does_not_train_after_an_error_in_its_join(
    tmp_path: Path, owner: str, method: str, error: str
) -> None:
    """The program would catch the error and begin again. The next process joins instead."""
    (tmp_path / "breaks.py").write_text(BREAKS_THE_JOIN.format(owner=owner, method=method, error=error))
    with training(tmp_path, *"ab", nnodes="2:2", launcher=(str(tmp_path / "breaks.py"),)) as run:
        survivor, victim = run.pid(0), run.pid(1)
        os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)
        run.end()
        assert "the joining replica failed to load" in run.holder(victim).log
    _, _, healed = (event["pids"][0] for event in run.holder(victim).events("generation_started"))
    assert [{note["pid"] for note in run.notes(rank)} for rank in range(2)] == [{survivor}, {victim, healed}]
