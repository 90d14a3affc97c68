"""What makes the start of a large model slow: its own checkpoint, and compiling. An incident names the slowest part."""

import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lmres.drill.cluster import Node
from lmres.rendezvous.phases import START_PART_ADVICE
from tests.e2e.kit.cluster import cluster, wait_until

PROGRAM = Path(__file__).parents[1] / "programs" / "large_start.py"
COMPILE_S = 400
SLOW_DATA = """
import time, torch
class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 1000
    def __getitem__(self, index):
        return torch.ones(4)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(Rows(), num_workers=1, worker_init_fn=lambda _: time.sleep(4))
for step, x in enumerate(loader, 1):
    model(x).sum().backward()
    optimizer.step()
    print("step", step, flush=True)
    time.sleep(0.1)
"""


def own_host(folder: Path, name: str) -> dict[str, str]:
    """Return the variables that give a node caches of its own, and a compiler that notes its calls."""
    compiler, temporary = folder / "g++", folder / f"{name}.tmp"
    temporary.mkdir(parents=True)
    if not compiler.exists():
        compiler.write_text(
            f'#!/bin/sh\necho "$@" >> "$CXX_CALLS"\nexec {shlex.quote(shutil.which("g++") or "g++")} "$@"\n'
        )
        compiler.chmod(0o755)
    cache = {"TMPDIR": str(temporary), "TORCHINDUCTOR_CACHE_DIR": str(temporary / "torchinductor")}
    return {**cache, "CXX": str(compiler), "CXX_CALLS": str(folder / f"{name}.calls")}


def builds(folder: Path, name: str) -> int:
    """Return how many files the compiler has built on this node: kernels, headers, and torch's probes."""
    calls = folder / f"{name}.calls"
    return sum(" -o " in line for line in calls.read_text().splitlines()) if calls.exists() else 0


def share_read(nodes: list[Node], checkpoint: Path) -> float:
    """Return which share of the checkpoint's bytes these nodes have read."""
    read = sum(int(line.split()[1]) for node in nodes for line in node.log_lines() if line.startswith("read "))
    return read / sum(each.stat().st_size for each in checkpoint.iterdir())


def incidents(*arguments: str) -> str:
    command = [sys.executable, "-m", "lmres", "incidents", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


@pytest.mark.timeout(3 * COMPILE_S)
def test_a_standby_neither_reads_the_checkpoint_nor_compiles(tmp_path: Path) -> None:
    checkpoint, secret = tmp_path / "checkpoint", tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text(os.urandom(32).hex())
    program = [str(PROGRAM), str(checkpoint), "2", "512", "50000000", "10"]
    shared = own_host(tmp_path, "a")  # the first two compile only once
    with cluster(tmp_path / "run", program=program, env={"TRIAL_STEP_S": "0.3", "HOLD_AT": "7"}) as run:
        for name, env in (("a", shared), ("b", shared), ("c", own_host(tmp_path, "c"))):
            run.start(name, env=env, conf={"secret_file": str(secret)}).wait_event("agent_joined")
        a, b, standby = run.nodes.values()
        a.wait_step(7, COMPILE_S)
        standby.wait_event("compiled_received")
        b.kill_node()
        assert [a.wait_exit(COMPILE_S), standby.wait_exit()] == [0, 0]
        done = run.all_events("recovery_completed")
        assert [(each["level"], each["verified"]) for each in done] == [("exact", "weights")] * 2
        assert 0 < share_read([a, standby], checkpoint) < 0.05
        assert builds(tmp_path, "a") > 0 == builds(tmp_path, "c")
        assert all(each["start_parts"]["compilation"] > 0 for each in done)
        assert not (standby.state_dir / "compiled").exists()


def test_an_incident_splits_the_start_and_names_its_largest_part(tmp_path: Path) -> None:
    (tmp_path / "slow_data.py").write_text(SLOW_DATA)
    with cluster(tmp_path / "run", program=[str(tmp_path / "slow_data.py")], nnodes="2:2") as run:
        a, b = run.form("a", "b")
        a.wait_step(3)
        os.kill(b.worker_pids(1)[0], 9)
        live = (f"--rdzv-endpoint={run.endpoint}", f"--rdzv-id={run.run_id}")
        b.wait_event("recovery_completed")
        wait_until("both records", lambda: len(json.loads(incidents(*live, "--json"))["incidents"][0]["phases"]) == 2)
        for source in (live, ("--events", str(a.state_dir), str(b.state_dir))):
            (incident,) = json.loads(incidents(*source, "--json"))["incidents"]
            parts = [node["start_parts"] for node in incident["phases"]]
            assert all(each.keys() == START_PART_ADVICE.keys() and each["data"] > 0 for each in parts), parts
            largest = incident["largest_part"]
            assert largest["time_s"] >= max(each["data"] for each in parts)
            assert largest["time_s"] in [each[largest["part"]] for each in parts]
            said = " ".join(incidents(*source).split())
            assert f"the largest part is {largest['part']} (" in said and START_PART_ADVICE[largest["part"]] in said
