"""``mode: quorum`` with ranks that do not all do the same."""

import os
import signal
from pathlib import Path

import pytest
import torch

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import Run, training


def evaluate(run: Run, folder: Path, result: int) -> None:
    """Let rank 0 get this result, and wait until it has made another step."""
    (folder / "coming").write_text(str(result))
    (folder / "coming").rename(folder / "result")
    wait_until("the evaluation", lambda: not (folder / "result").exists())
    run.wait_steps(0, 1)


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_healed_rank_0_knows_its_best_result(tmp_path: Path, is_durable: bool) -> None:
    """Its files are older than the best result. Without files, its donor has got an older one when it was healed."""
    notes, states = tmp_path / "notes", tmp_path / "states"
    durable = f"durable: {{directory: {states}, interval_steps: 100}}" if is_durable else ""
    policy = f"checkpoint: {{interval_steps: 100, {durable}}}\n"
    with training(tmp_path, *"abs", program="quorum_best.py", policy=policy, run_id="best") as run:
        first = run.pid(0)
        evaluate(run, notes, 5)
        if is_durable:
            wait_until("files of rank 0", lambda: list(states.glob("best-0-*/step-*/*.json")))
        else:
            os.kill(victim := run.pid(1), signal.SIGKILL)
            run.wait_back(1, victim)
        run.wait_standby()
        evaluate(run, notes, 3)
        (lost := run.holder(first)).kill_node()
        run.wait_back(0, first)
        evaluate(run, notes, 4)
        run.end(lost)
    before = [note for note in run.notes(0) if note["pid"] == first][-1]
    assert torch.load(notes / "best.pt")["result"] == 3
    assert (run.notes(0)[-1]["history"], run.notes(0)[-1]["best_step"]) == ([5, 3], before["best_step"])


def test_all_agents_fail_if_a_rank_has_fewer_batches_and_no_join(tmp_path: Path) -> None:
    with training(tmp_path, *"ab", program="quorum_uneven.py", policy="recovery: {no_progress_limit: 2}\n") as run:
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [76, 76]
        assert all("join()" in node.events("run_finished")[0]["reason"] for node in run.agents.nodes.values())


CLEARS = """
import os, runpy, sys
if os.environ["RANK"] == "0":
    os.system(f"cd {sys.argv[2]}; rm -f *.pt")
sys.argv.pop(0)
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def test_a_restarted_replica_gets_the_outputs_that_its_setup_deletes(tmp_path: Path) -> None:
    (tmp_path / "clears.py").write_text(CLEARS)
    notes = tmp_path / "notes"
    with training(tmp_path, *"ab", program="quorum_best.py", launcher=(str(tmp_path / "clears.py"),)) as run:
        first = run.pid(0)
        evaluate(run, notes, 5)
        os.kill(first, signal.SIGKILL)
        run.wait_back(0, first)
        assert torch.load(notes / "best.pt")["result"] == 5
        run.end()
    assert not list(tmp_path.rglob(".lmres-stash*"))
