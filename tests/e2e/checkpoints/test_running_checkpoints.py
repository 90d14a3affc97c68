"""``lmres checkpoints`` reads the memory and the files of a job, which trains on meanwhile."""

import json
from pathlib import Path

import torch
from safetensors.torch import load_file

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.commands import lmres
from tests.e2e.kit.running import running


def test_an_export_is_the_state_of_its_step_and_captures_go_on_afterwards(tmp_path: Path) -> None:
    (states := tmp_path / "states").mkdir()
    durable = f"{{directory: {tmp_path / 'files'}, interval_steps: 25, keep: 99}}"
    policy, env = f"checkpoint: {{interval_steps: 1, durable: {durable}}}\n", {"STATES": str(states), "STEP_S": "0.03"}
    with running(tmp_path, "spikes.py", "90000", nnodes="2:3", policy=policy, env=env) as run:
        run.cluster.form("a", "b", "s")

        def checkpoints(*argv: str) -> dict:
            return json.loads(lmres(run.cluster, "checkpoints", *argv, "--json"))

        def kept(place: str) -> list[int]:
            return [
                each["step"] for each in checkpoints("list")["steps"] if each["complete"] and place in each["places"]
            ]

        def exported(name: str, *argv: str) -> int:
            step = checkpoints("export", "--to", str(tmp_path / name), *argv)["step"]
            found, wanted = load_file(tmp_path / name / "model.safetensors"), torch.load(states / f"{step}.pt")
            assert found.keys() == wanted.keys() and all(torch.equal(found[key], wanted[key]) for key in wanted)
            return step

        run.wait_step(30)
        in_files = min(wait_until("a step in files", lambda: kept("durable")))
        newest = exported("newest")
        assert newest >= in_files and exported("older", "--step", str(in_files)) == in_files
        verified = checkpoints("verify")
        assert verified["ok"] and any("memory" in each["places"] for each in verified["steps"])
        assert verified["notes"] or all("durable" in each["places"] for each in verified["steps"])
        after = run.steps()
        wait_until("a new step in memory", lambda: max(kept("memory")) > after)
        lmres(run.cluster, "checkpoints", "export", "--to", str(tmp_path / "no"), "--step", "89999", code=64)
        assert run.generation() == 1
