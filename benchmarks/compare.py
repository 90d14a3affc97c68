"""Compare one recovery of ``lmres`` with one of ``c10d``: seconds from a fault until the training continues.

    python -m benchmarks.compare [--runs 5] [--faults crash node] [--sizes small large] [--only NAME ...] [--seed N]

Two agents with one worker each train with DDP over gloo, on one host with at least two cores. ``lmres`` has its default
policy and a standby. Under ``c10d`` the program writes a checkpoint every 500 steps. The faults are:

- ``crash``: SIGKILL to a worker
- ``node``: SIGKILL to an agent and its workers. For ``c10d``, a new agent is started at the same moment.

Each run has its fault at another random step between the first two checkpoints, the same for both products. If the warm
workers are ready only later, the fault comes at the same place between two later checkpoints. Runs are interleaved. The
columns are medians, with times in seconds after the fault:

- ``life``: first line of the last new process. This includes detection, stopping, rendezvous and launch.
- ``group``: its process group is ready. This also includes the imports.
- ``step``: first step of the new processes
- ``past``: first step that the run had not made before
- ``again``: steps that were computed a second time until then

A second table has the phases that the first agent of ``lmres`` reported.
"""

from __future__ import annotations

import argparse
import itertools
import random
import sys
import tempfile
from dataclasses import asdict
from functools import partial
from pathlib import Path

from benchmarks.measure import Run, cell, show, summary
from benchmarks.products import HERE, START_S, in_turn
from benchmarks.trial import Trial
from lmres.drill.cluster import C10D, ClusterError, Node, ends_of_logs

PRODUCTS = ("lmres", "c10d")
FAULTS = ("crash", "node")
SIZES = {"small": {"TRIAL_WIDTH": "128", "TRIAL_BATCH": "1024"}, "large": {"TRIAL_WIDTH": "1024", "TRIAL_BATCH": "16"}}
"""The weights and moments of these perceptrons have 0.8 MB and 50 MB."""
SAVE_EVERY = 500
"""The default of Transformers' Trainer and of TorchTitan."""
MAX_STEP_S = 1.0
FIGURES = ("life_s", "group_s", "step_s", "past_s", "again")

Results = dict[str, dict[str, list[Run]]]
"""The runs by case and product."""


def random_steps(count: int, chance: random.Random) -> list[int]:
    """Return steps between the first two checkpoints, one from each equal part. So a few runs cover the interval."""
    steps = [SAVE_EVERY + int(SAVE_EVERY * (part + chance.random()) / count) for part in range(count)]
    return chance.sample(steps, count)


def start_c10d(trial: Trial, name: str) -> Node:
    """Start an agent of ``c10d``, which recovers only if its workers do not share the store of the rendezvous."""
    return trial.start(name, args={**C10D, "--nnodes": "2:2"}, env={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})


def one(product: str, fault: str, size: str, step: int, folder: Path) -> Run:
    """Run the product with a fault of its second agent at ``step``. Raises ClusterError if it does not recover."""
    env = dict(SIZES[size])
    if product == "c10d":
        env.update(TRIAL_CHECKPOINT=str(folder / "checkpoint.pt"), TRIAL_SAVE_EVERY=str(SAVE_EVERY))
    with Trial(folder, env=env, program=[str(HERE / "perceptron_ddp.py")]) as trial:
        if product == "c10d":
            in_turn(trial, "ab", partial(start_c10d, trial))
        else:
            trial.set_policy("schema_version: 1\nobserve: {log_level: debug}\n")
            trial.form("a", "b", "c")
            trial.wait_warm(START_S)
            trial.wait_training(2, START_S)
        while step <= trial.lines("step")[-1].number:
            step += SAVE_EVERY
        trial.wait_step(step, step * MAX_STEP_S)

        victim = trial.agents[1]
        fault_s = trial.kill_worker(victim) if fault == "crash" else victim.kill_node()
        if (product, fault) == ("c10d", "node"):
            start_c10d(trial, "replacement")
        if (resumed := trial.caught_up(fault_s, START_S)) is None:
            raise ClusterError(f"{product} has not recovered in {START_S:g} s\n{ends_of_logs(folder)}")
        event = trial.agents[0].wait_event("recovery_completed") if product == "lmres" else {}
        return {**asdict(resumed), "phases": {name: value for name, value in event.items() if name.endswith("_s")}}


def rows_of(found: Results) -> list[list[str]]:
    names = [name.removesuffix("_s") for name in FIGURES]
    rows = [["case", "product", *names, "range of step", "range of past", "step to c10d", "past to c10d"]]
    for case, by_product in found.items():
        for product, runs in by_product.items():
            ranges, ratios = [], []
            for figure in ("step_s", "past_s"):
                ours, base = summary(runs, figure), summary(by_product.get("c10d", []), figure)["median"]
                ranges.append(f"{ours['min']:.2f} to {ours['max']:.2f}")
                ratios.append(f"{ours['median'] / base:.3f}" if base else "-")
            rows.append([case, product, *(cell(summary(runs, each)["median"]) for each in FIGURES), *ranges, *ratios])
    return rows


def phase_rows(found: Results) -> list[list[str]]:
    phases = {case: [run["phases"] for run in by_product["lmres"]] for case, by_product in found.items()}
    names = list(next(iter(phases.values()))[0])
    rows = [[case, *(cell(summary(runs, name)["median"]) for name in names)] for case, runs in phases.items()]
    return [["lmres", *(name.removesuffix("_s") for name in names)], *rows]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--only", nargs="+", default=PRODUCTS, choices=PRODUCTS)
    parser.add_argument("--faults", nargs="+", default=FAULTS, choices=FAULTS)
    parser.add_argument("--sizes", nargs="+", default=["small"], choices=SIZES)
    parser.add_argument("--seed", type=int, help="for the steps of the faults")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    options = parser.parse_args()
    if options.runs < 1:
        parser.error(f"found --runs {options.runs}, expected at least 1")
    found: Results = {}
    with tempfile.TemporaryDirectory(prefix="lmres-compare-") as temporary:
        top = options.folder or Path(temporary)
        for number, step in enumerate(random_steps(options.runs, random.Random(options.seed)), 1):
            for fault, size, product in itertools.product(options.faults, options.sizes, options.only):
                case = f"{fault}-{size}"
                run = one(product, fault, size, step, top / f"{case}-{product}-{number}")
                found.setdefault(case, {}).setdefault(product, []).append(run)
                print(f"run {number}, {case}, {product}: {run['step_s']:.2f} s", file=sys.stderr, flush=True)
    show(rows_of(found))
    if "lmres" in options.only:
        print()
        show(phase_rows(found))


if __name__ == "__main__":
    main()
