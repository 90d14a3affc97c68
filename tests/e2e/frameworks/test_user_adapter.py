"""The example of an adapter that a user has written: the program ends bitwise as if nothing had happened."""

import os
import signal
from pathlib import Path

from tests.e2e.kit.cluster import cluster, free_port, wait_until
from tests.e2e.kit.forked import start_torchrun

PROGRAM = Path(__file__).parents[3] / "examples" / "own_adapter" / "train.py"


def test_the_example_comes_back_exactly(tmp_path: Path) -> None:
    plain, killed = tmp_path / "plain" / "model.pt", tmp_path / "killed" / "model.pt"
    for file in (plain, killed):
        file.parent.mkdir()
    arguments = ["--nproc-per-node=2", f"--master-port={free_port()}", str(PROGRAM), str(plain)]
    with (tmp_path / "log.txt").open("wb") as log:
        assert start_torchrun(arguments, {**os.environ, "OMP_NUM_THREADS": "1"}, log.fileno()).wait(120) == 0
    program, policy = [str(PROGRAM), str(killed)], "adapter: adapter:HouseTrainer\n"
    env = {"STEP_S": "0.08"}
    with cluster(tmp_path / "run", nnodes="2:2", program=program, env=env, policy=policy, preload=False) as run:
        a, b = run.form("a", "b")
        for node in (a, b):
            wait_until(
                "a state of step 10",
                lambda node=node: [e for e in node.events("checkpoint_captured") if e["step"] >= 10],
            )
        os.kill(b.worker_pids(1)[0], signal.SIGKILL)
        assert [node.wait_exit() for node in (a, b)] == [0, 0]
        assert run.all_events("plan_committed", to_generation=2)[0]["recovery_step"] >= 10
        assert run.all_events("resume_degraded") == []
    assert killed.read_bytes() == plain.read_bytes()
