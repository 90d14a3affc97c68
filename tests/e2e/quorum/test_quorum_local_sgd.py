"""``quorum.algorithm: local_sgd`` and ``diloco``: the result of a run, and the programs that they refuse."""

from pathlib import Path

import pytest

from tests.e2e.kit.replicas import training


@pytest.mark.parametrize(("algorithm", "steps"), [("local_sgd", 190), ("local_sgd", 128), ("diloco", 190)])
def test_the_program_ends_with_the_averaged_model(tmp_path: Path, algorithm: str, steps: int) -> None:
    settings = {"policy": f"quorum: {{algorithm: {algorithm}}}\n", "env": {"STEPS": str(steps)}}
    with training(tmp_path, *"ab", program="quorum_two_targets.py", **settings) as run:
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
    assert run.notes(0) == run.notes(1)
    assert run.notes(0)[0]["weights"] == pytest.approx([0.5, 0.5], abs=1e-3)


def test_an_optimizer_that_is_sharded_across_replicas_is_refused(tmp_path: Path) -> None:
    settings = {"policy": "quorum: {algorithm: local_sgd}\n", "env": {"STEPS": "100", "SHARDED": "1"}}
    with training(tmp_path, *"ab", program="quorum_two_targets.py", **settings) as run:
        for node in run.agents.nodes.values():
            assert node.wait_exit() == 64
            assert "not sharded across replicas" in node.events("run_finished")[0]["reason"]
            assert len(node.events("generation_started")) == 1
