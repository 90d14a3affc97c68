"""A program is edited while it runs, and its job comes back with other arguments. Its state is kept throughout."""

import random
import shutil
import signal
from pathlib import Path

from tests.contract import resume_kit
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.running import Run, running
from tests.support.messages import mentions

WEEKS = ("--epochs", "100000")


def first_step(run: Run, generation: int) -> int:
    cluster = run.cluster
    return wait_until("the first step", lambda: cluster.all_events("training_resumed", generation=generation))[0][
        "step"
    ]


def end(run: Run) -> int:
    """End the job as a scheduler does, and return its last step."""
    run.wait_steps(3)
    (node,) = run.active()
    node.signal(signal.SIGTERM)
    assert node.wait_exit() == 143, run.logs()
    return run.steps()


def test_edits_and_new_arguments_do_not_cost_the_state(tmp_path: Path) -> None:
    script = Path(shutil.copy(resume_kit.PROGRAMS / "changes.py", tmp_path))
    shutil.copy(resume_kit.COMMON / "common.py", tmp_path)
    policy = f"checkpoint: {{durable: {{directory: {tmp_path / 'files'}}}}}\nworkers: {{code: disk}}\n"
    settings = {"nnodes": "1:1", "policy": policy, "run_id": "again"}

    with running(tmp_path / "one", str(script), *WEEKS, "--out", "FOLDER/a", env={"HOLD_AT": "9"}, **settings) as run:
        run.cluster.form("a")
        run.wait_held()
        script.write_text("# a comment\n" + script.read_text())
        run.kill_worker(random.Random(1))
        assert first_step(run, 2) > 6
        (recovery,) = wait_until("the recovery", lambda: run.cluster.all_events("recovery_completed"))
        assert recovery["exact"] is True
        last = end(run)

    with running(tmp_path / "two", str(script), *WEEKS, "--out", "FOLDER/b", **settings) as run:
        run.cluster.form("a")
        assert first_step(run, 1) == last + 1
        last = end(run)
        assert run.cluster.all_events("resume_degraded") == []

    with running(tmp_path / "three", str(script), *WEEKS, "--out", "FOLDER/b", "--lr", "0.002", **settings) as run:
        (node,) = run.cluster.form("a")
        assert first_step(run, 1) == last + 1
        end(run)
        (lowered,) = run.cluster.all_events("resume_degraded")
        assert (lowered["from"], lowered["to"], lowered["steps_lost"]) == ("exact", "state", None)
        assert mentions(lowered["reason"], "args.lr", "0.002")
        assert f"rate {last + 1} 0.002 0.002" in node.log


def test_another_output_folder_that_holds_files_is_no_other_data(tmp_path: Path) -> None:
    """A job script has created each folder. Only rank 0 writes there, so rank 1 relies on its journal."""
    policy = f"checkpoint.durable.directory: {tmp_path / 'files'}\n"
    for name in ("morning", "evening"):
        out = tmp_path / f"results-{name}"
        out.mkdir()
        (out / "job.sh").write_text("train")
        settings = {"nnodes": "1:1", "nproc": 2, "policy": policy, "run_id": "again", "env": {"STATES": str(out)}}
        with running(tmp_path / name, "spikes.py", "100000", **settings) as run:
            (node,) = run.cluster.form("a")
            run.wait_step(first_step(run, 1) + 5)
            end(run)
    assert mentions(node.log, "this job has resumed", "level exact") and "different data" not in node.log, node.log
    assert node.events("resume_degraded") == []
