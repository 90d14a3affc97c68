"""Lose a host, when the standby's fetch takes 20 s and every process compiles for 20 s in its first step.

    python -m benchmarks.slow_fetch [--runs 3] [--layouts replicated sharded] [--fetch-s 20] [--compile-s 20]

The fetch is throttled, and the compilation is a wait. The layouts:

- ``replicated``: DDP.
- ``sharded``: FSDP2.
- ``variables``: FSDP2, with most of the state in a variable of the program, and thus in the rank-local part.
- ``checkpoint``: FSDP2, and the setup loads the program's own checkpoint with ``torch.distributed.checkpoint``.

``fetch s`` is the size of the standby's snapshot divided by the throttled rate.
"""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from benchmarks.measure import Run, cell, show, summary
from benchmarks.products import HERE
from benchmarks.trial import Trial
from lmres.drill import cluster
from lmres.drill.cluster import ClusterError, ends_of_logs, wait_until

WIDTH = 2048
BYTES_PER_WEIGHT = {"replicated": 12, "sharded": 6, "variables": 30, "checkpoint": 6}
"""The size of a rank's snapshot for each weight of the model."""
FAULT_AT = 8
BOUND_S = 300.0
POLICY = "schema_version: 1\ncheckpoint.interval_steps: 2\n"
TORCHRUN = """
from lmres.gemini.client import agent
start = agent.start_detached
agent.start_detached = lambda _, *given, **more: start("benchmarks.throttled_vault", *given, **more)
from torch.distributed.run import main
main()
"""


def measure(folder: Path, layout: str, fetch_s: float, compile_s: float) -> Run:
    """Raises ClusterError."""
    bytes_per_s = BYTES_PER_WEIGHT[layout] * WIDTH**2 / fetch_s
    program = [str(HERE / "slow_fetch.py"), layout, str(WIDTH), str(compile_s), str(folder / "checkpoint")]
    with Trial(folder, program=program, policy=POLICY, env={"TRIAL_FETCH_BYTES_PER_S": str(bytes_per_s)}) as trial:
        trial.form("a", "b", "c")
        trial.wait_training(2, BOUND_S)
        trial.wait_warm(BOUND_S)
        trial.wait_step(FAULT_AT, BOUND_S)
        if (resumed := trial.resumed(trial.nodes["b"].kill_node(), BOUND_S)) is None:
            raise ClusterError(f"the run has not recovered in {BOUND_S:.0f} s\n{ends_of_logs(folder)}")
        wait_until("the reports", lambda: len(trial.all_events("recovery_completed")) == 2, BOUND_S)
        restored = trial.nodes["c"].wait_event("checkpoint_restored")
        if restored["source"] == "local":
            raise ClusterError("the standby already had the snapshot, so nothing was fetched")
        levels = [event["level"] for event in trial.all_events("recovery_completed")]
        return {"step_s": resumed.step_s, "fetch_s": restored["bytes"] / bytes_per_s, "levels": levels}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--layouts", nargs="+", choices=BYTES_PER_WEIGHT, default=list(BYTES_PER_WEIGHT))
    parser.add_argument("--fetch-s", type=float, default=20)
    parser.add_argument("--compile-s", type=float, default=20)
    args = parser.parse_args()
    cluster.TORCHRUN = ("-c", TORCHRUN)
    results: dict[str, list[Run]] = {layout: [] for layout in args.layouts}
    for _ in range(args.runs):
        for layout, runs in results.items():
            with tempfile.TemporaryDirectory(prefix="lmres-") as folder:
                runs.append(measure(Path(folder), layout, args.fetch_s, args.compile_s))
            print(layout, runs[-1], flush=True)
    rows = [
        [layout, *(cell(summary(runs, key)["median"]) for key in ("fetch_s", "step_s"))]
        for layout, runs in results.items()
    ]
    show([["medians", "fetch s", "first step, s"], *rows])


if __name__ == "__main__":
    main()
