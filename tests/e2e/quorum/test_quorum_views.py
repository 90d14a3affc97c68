"""What the commands say about a run in ``mode: quorum``, against what its program has noted."""

import json
from pathlib import Path
from typing import Any

import pytest

from lmres.cli.main import main
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import training


def test_the_views_follow_faults_of_each_replica(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with training(tmp_path, "a", "b", "s") as run:
        store = ["--rdzv-endpoint", run.agents.endpoint]

        def ask(command: str, *source: str) -> Any:
            assert main([command, "--json", "--rdzv-id", run.agents.run_id, *source]) == 0
            return json.loads(capsys.readouterr().out)

        def once_all_train(least: int, most: int) -> Any:
            """Return the status once it counts so many untrained batches. Leases follow the workers a little later."""

            def status() -> Any:
                found = ask("status", *store)
                trains = all(replica["state"] == "training" for replica in found["replicas"])
                return trains and found["untrained_batches"] in range(least, most + 1) and found

            return wait_until(f"two replicas that train, and {least} to {most} untrained batches", status)

        def count_missed() -> int:
            made = [{note["step"] for note in run.notes(slot)} for slot in (0, 1)]
            return sum(len(set(range(1, max(steps))) - steps) for steps in made)

        pids = run.pid(0), run.pid(1)
        run.wait_standby()
        status = once_all_train(0, 0)
        assert status["mode"] == "quorum"
        assert [node["role"] for node in status["nodes"]] == ["active", "active", "standby"]

        (tmp_path / "notes" / "1 dies").touch()  # after an optimizer step, so the batch of that step is trained
        run.wait_back(1, pids[1])
        once_all_train(count_missed(), count_missed())
        lost = run.holder(pids[0])
        lost.kill_node()  # no process is left that has seen all steps
        run.wait_back(0, pids[0])
        missed = count_missed()
        # A worker may die after it has given its gradients, and before it notes the step.
        status = once_all_train(max(1, missed - 1), missed)
        assert [replica["starts"] for replica in status["replicas"]] == [2, 2]

        expected = [(1, 2, "process_crash", "restart", 0), (0, 3, "node_lost", "replace", 1)]
        for source in (store, ["--events", *(str(node.state_dir) for node in run.agents.nodes.values())]):
            found = ask("incidents", *source)["incidents"]
            assert [
                (i["replica"], i["id"], i["failure_class"], i["action"], i["healed_from"]) for i in found
            ] == expected
            assert len(found[0]["standby"]) == 1 and "step 0" not in found[0]["reason"]
        run.end(lost)
