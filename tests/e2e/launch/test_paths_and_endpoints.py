"""Runs with what users have and type: a mounted bucket, variables in paths, a file as the endpoint."""

import json
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.gemini.files.layout import scan
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.contract.gemini.fuse_bucket import bucket
from tests.e2e.kit.cluster import cluster, wait_until
from tests.e2e.kit.running import running


def test_a_killed_job_continues_from_a_bucket_that_a_variable_names(tmp_path: Path) -> None:
    policy = "checkpoint: {enabled: yes, durable: {directory: $BUCKET/ck, interval_steps: '5'}}\n"
    job = {"nnodes": "2:2", "policy": policy, "run_id": "again"}
    with bucket(tmp_path / "bucket") as place:
        env = {"BUCKET": str(place)}
        with running(tmp_path, "epochs.py", env={**env, "HOLD_AT": "12"}, **job) as run:
            run.cluster.form("a", "b")
            run.wait_held()
            wait_until("a step in the bucket", lambda: complete_checkpoints(scan(place / "ck", "again").copies))
            run.kill_job()
        step = max(complete_checkpoints(scan(place / "ck", "again").copies)).step
        (tmp_path / "second").mkdir()
        with running(tmp_path / "second", "epochs.py", env=env, **job) as run:
            run.cluster.form("a", "b")
            run.assert_bitwise()
            assert run.plan(1)["recovery_step"] == step


def test_agents_and_commands_meet_at_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with cluster(tmp_path, nnodes="2:2", endpoint=str(tmp_path / "store"), env={"STEPS": "100000"}) as c:
        nodes = [c.start(name, conf={"store_type": "file", "timeout": "5m"}) for name in "ab"]
        wait_until("step 2", lambda: any("step 2" in node.log_lines() for node in nodes), 60)
        which = ["--store-type=file", f"--rdzv-endpoint={tmp_path}/a/../store", f"--rdzv-id={c.run_id}"]
        assert main(["status", "--json", *which]) == 0
        assert {node["node_id"] for node in json.loads(capsys.readouterr().out)["nodes"]} == {"a", "b"}
        assert main(["stop", *which]) == 0
        assert [node.wait_exit() for node in nodes] == [77, 77]
