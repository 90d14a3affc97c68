"""Each host keeps its copy of the data under another scratch path."""

import shutil
from pathlib import Path

from tests.e2e.kit.running import clean_end, running
from tests.support.scratch_data import write_copy

PROGRAM = ("scratch_files.py", "str")


def test_a_standby_and_a_second_job_continue_with_the_same_files_in_other_folders(tmp_path: Path, monkeypatch) -> None:
    copies = {name: write_copy(tmp_path / f"scratch-{name}", 120) for name in ("a", "s", "next")}
    monkeypatch.setenv("LOCAL_DATA", copies["a"])
    expected = clean_end(PROGRAM, 1)
    policy = f"checkpoint: {{interval_steps: 1, durable: {{directory: {tmp_path / 'files'}, interval_steps: 5}}}}\n"
    settings = {"policy": policy, "run_id": "same"}

    holds = {"HOLD_AT": "12", "HOLD_AGAIN_AT": "43"}
    with running(tmp_path / "first", *PROGRAM, nnodes="1:2", env=holds, **settings) as run:
        for name in ("a", "s"):
            run.cluster.start(name, env={"LOCAL_DATA": copies[name]})
        run.wait_held()
        (lost,) = run.active()
        lost.kill_node()
        run.wait_step(43)
        logs = run.logs()
        assert [event["level"] for event in run.cluster.all_events("recovery_completed")] == ["exact"], logs
        run.kill_job()

    for name in ("a", "s"):
        shutil.rmtree(copies[name])
    with running(tmp_path / "second", *PROGRAM, nnodes="1:1", env={"LOCAL_DATA": copies["next"]}, **settings) as run:
        run.expected = expected
        (node,) = run.cluster.form("next")
        run.assert_bitwise()
        assert run.plan(1)["recovery_step"] > 12 and node.events("resume_degraded") == []
        assert not any(words in logs + node.log for words in ("other data", "different data", "other names"))
