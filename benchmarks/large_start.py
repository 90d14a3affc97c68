"""Lose a node of a sharded, compiled model that has its own checkpoint on slow storage; under lmres and under c10d.

    python -m benchmarks.large_start [--state-mb 2000] [--storage-mb-per-s 50] [--runs 5]

Both have a third agent that takes the lost node's place. Each agent has a compilers' cache and a temporary folder of
its own, as on a host of its own. Only reading from the storage is slow. The runs are interleaved.
"""

from __future__ import annotations

import argparse
import shlex
import shutil
import tempfile
from pathlib import Path

from benchmarks.measure import Run, cell, show, summary
from benchmarks.products import HERE, in_turn
from benchmarks.trial import Trial
from lmres.drill.cluster import C10D, ClusterError, Node, ends_of_logs, wait_until
from lmres.rendezvous.phases import merge_start_parts

PROGRAM = HERE / "large_start.py"
BLOCKS = 10
BYTES_PER_PARAMETER = 12
"""A weight and two moments."""
FAULT_AT = 8
BOUND_S = 600.0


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


def one(product: str, folder: Path, arguments: argparse.Namespace) -> Run:
    """Raises ClusterError."""
    width = 2 * round((arguments.state_mb * 1e6 / BYTES_PER_PARAMETER / BLOCKS) ** 0.5 / 2)
    checkpoint, sizes = folder / "checkpoint", (BLOCKS, width, round(arguments.storage_mb_per_s * 1e6), 1 << 30)
    program = [str(PROGRAM), str(checkpoint), *map(str, sizes)]
    with Trial(folder, program=program, env={"TRIAL_STEP_S": "1"}, own_tmp=False) as trial:
        if product == "lmres":
            trial.set_policy("schema_version: 1\n")
            args, env = {}, {}
        else:  # it recovers only if its workers do not share the store of the rendezvous
            args, env = {**C10D, "--nnodes": "2:2"}, {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        in_turn(trial, "abc", lambda name: trial.start(name, args=args, env=env | own_host(folder, name)), BOUND_S)
        if product == "lmres":
            trial.wait_warm(BOUND_S)
        trial.wait_step(FAULT_AT, BOUND_S)
        if (resumed := trial.caught_up(trial.nodes["b"].kill_node(), BOUND_S)) is None:
            raise ClusterError(f"{product} has not recovered in {BOUND_S:.0f} s\n{ends_of_logs(folder)}")
        run = {"step_s": resumed.step_s, "past_s": resumed.past_s, "again": resumed.again}
        run |= {"read_percent": 100 * share_read(trial.agents, checkpoint), "builds": builds(folder, "c")}
        if product == "lmres":
            wait_until("the reports", lambda: len(trial.all_events("recovery_completed")) == 2, BOUND_S)
            events = trial.all_events("recovery_completed")
            run |= {
                "levels": [each["level"] for each in events],
                **merge_start_parts(each["start_parts"] for each in events),
            }
        return run


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--state-mb", type=float, default=2000)
    parser.add_argument("--storage-mb-per-s", type=float, default=50)
    parser.add_argument("--runs", type=int, default=5)
    arguments = parser.parse_args()
    runs: dict[str, list[Run]] = {"lmres": [], "c10d": []}
    for _ in range(arguments.runs):
        for product, found in runs.items():
            with tempfile.TemporaryDirectory(prefix="lmres-") as folder:
                found.append(one(product, Path(folder), arguments))
            print(product, found[-1], flush=True)
    keys = ("step_s", "past_s", "again", "read_percent", "builds")
    medians = {product: {key: summary(found, key)["median"] for key in keys} for product, found in runs.items()}
    head = ["medians", "first step, s", "past the old step, s", "steps made again", "read, %", "builds on the standby"]
    ratios = [cell(medians["lmres"][key] / medians["c10d"][key]) for key in keys[:2]]
    show([head, *([name, *map(cell, row.values())] for name, row in medians.items()), ["ratio", *ratios, "", "", ""]])


if __name__ == "__main__":
    main()
