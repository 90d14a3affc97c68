"""Measure one recovery, and summarize several."""

from __future__ import annotations

import random
import statistics
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.products import HERE, SAVE_EVERY, Product, hurt, resumed
from benchmarks.trial import Trial
from lmres.cli.text import format_table
from lmres.drill.cluster import ClusterError
from lmres.errors import LmresError

Run = dict[str, Any]
SIZES = {"small": (128, 1024), "large": (1024, 16)}
"""Width and batch of the perceptron. Its weights and moments have 0.8 MB and 50 MB."""
MIDDLE = SAVE_EVERY * 3 // 2
"""This step lies in the middle between two checkpoints, as a fault does on average."""
MAX_STEP_S = 1.0
EARLY_STEP = 10
BUSY_LEAD_STEPS = 50
"""The other process keeps a core busy from this many steps before the fault."""


@dataclass(frozen=True, slots=True)
class Case:
    fault: str
    size: str = "small"

    def __str__(self) -> str:
        return f"{self.fault}-{self.size}"


def random_steps(count: int, chance: random.Random) -> list[int]:
    """Return steps between the first two checkpoints, one from each equal part. So a few runs cover the interval."""
    steps = [SAVE_EVERY + int(SAVE_EVERY * (part + chance.random()) / count) for part in range(count)]
    return chance.sample(steps, count)


def one(
    product: Product, case: Case, folder: Path, bound_s: float, env: Mapping[str, str] | None = None, step: int = MIDDLE
) -> Run:
    """Run the product once with a fault at ``step``. Returns times in seconds, or the reason why there are none."""
    width, batch = SIZES[case.size]
    env = {"TRIAL_WIDTH": str(width), "TRIAL_BATCH": str(batch), **(env or {})}
    if product.saves:
        env.update(TRIAL_CHECKPOINT=str(folder / "checkpoint.pt"), TRIAL_SAVE_EVERY=str(SAVE_EVERY))
    try:
        with Trial(folder, python=product.python, env=env, program=[str(HERE / "perceptron_ddp.py")]) as trial:
            product.start(trial, case.fault)
            _train_until_fault(trial, case.fault, step)
            last = trial.lines("step", trial.agents[0])[-100:]
            recovery = resumed(product, trial, hurt(product, trial, case.fault), bound_s)
            if recovery is None:
                return {"step_s": None}
            one_step_s = (last[-1].at_s - last[0].at_s) / max(1, len(last) - 1)
            run = {**asdict(recovery), "age": last[-1].number, "one_step_ms": 1000 * one_step_s}
            return {**run, "phases": own_phases(trial)} if product.name == "lmres" else run
    except (LmresError, OSError) as error:
        return {"failed": str(error)}


def _train_until_fault(trial: Trial, fault: str, step: int) -> None:
    if fault == "early":
        trial.wait_step(EARLY_STEP, EARLY_STEP * MAX_STEP_S)
        return

    while step <= trial.lines("step")[-1].number:  # it has trained on while its standby started
        step += SAVE_EVERY
    if fault == "busy":
        trial.wait_step(step - BUSY_LEAD_STEPS, step * MAX_STEP_S)
        trial.run("busy", [trial.python, "-c", "while True: pass"])
    trial.wait_step(step, step * MAX_STEP_S)


def own_phases(trial: Trial) -> dict[str, float | None]:
    """Return the phases that the first agent reported. Its worker is not the victim."""
    try:
        event = trial.agents[0].wait_event("recovery_completed", 5)
    except ClusterError:
        return {}
    return {name: value for name, value in event.items() if name.endswith("_s")}


def summary(runs: list[Run], key: str = "step_s") -> dict[str, Any]:
    """Return median, minimum and maximum of the runs that have a value."""
    good = [run[key] for run in runs if run.get(key) is not None]
    if not good:
        return {"median": None, "runs": len(runs), "recovered": 0}
    return {
        "median": statistics.median(good),
        "min": min(good),
        "max": max(good),
        "runs": len(runs),
        "recovered": len(good),
    }


def cell(value: float | None) -> str:
    """Format seconds for a table."""
    return "-" if value is None else f"{value:.2f}"


def show(rows: list[list[str]]) -> None:
    print("\n".join(format_table(rows, width=10_000)), flush=True)
