"""Measure what protection costs a program that computes all the time: its step time relative to plain ``c10d``.

    python -m benchmarks.step_cost [--step-ms 10 40 150] [--parts] [--starts 5] [--blocks 6] [--warm-s 60]
    python -m benchmarks.step_cost --programs

Two agents with one worker each train a small GPT (gloo, one thread each), so that two cores are busy. The run with
``lmres`` has the machine for itself until it is ``--warm-s`` old, and chooses its intervals meanwhile. Then it takes
turns with a run with ``c10d``, in short blocks, for at least one interval. The processes of the other run are stopped
meanwhile, so both are measured under the same conditions.

``lmres`` sees the stops as slow steps. After three intervals it would therefore capture more often than in a run by
itself: so take more starts, not more blocks. A young run also captures more often than an old one, so a short
``--warm-s`` errs against ``lmres``.

- ``step``: mean time of a step in ms; ``ratio``: relative to ``c10d``
- ``median``: median of the ratios of the starts. Each has all captures of its blocks.
- ``error``: the standard error of that median. A difference of less than twice the error needs more starts.
- ``beside %``: the processor time that all processes but the workers take in addition, relative to that of the workers
  with ``c10d``. It hardly varies. The ranks wait for each other, so it delays a step by up to twice as much.
- ``middle``: median of the ratios of neighbouring blocks. It hides rare delays, but also other load on the machine.
- ``cpu``: processor time of all processes per step, relative to ``c10d``. It is the median of the starts, and
  ``cpu range`` has the least and the most.
- ``interval``: steps between two snapshots, before and after the blocks of the last start
- ``shown %``: the total cost in ``lmres status`` before the first stop; ``measured %``: by how much a step is longer
  than with ``c10d``. Both are medians of the starts.
- ``worker`` to ``other``: processor time per step in ms of all processes of a kind, for ``c10d`` and ``lmres``. The
  store of ``c10d`` is a thread of an agent. The other processes are guardians and fork servers.

``--programs`` compares three kinds of programs in place of three sizes (see ``PROGRAMS``).
``--parts`` also measures policies without some parts (see ``PARTS``). Run nothing else on the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import statistics
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.trial import Trial
from lmres.drill.cluster import C10D
from lmres.observer.client import Observer, RunAddress
from lmres.observer.status import RunStatus

PROGRAM = str(HERE / "gpt.py")
MODULES = {"agent": "torch.distributed.run", "vault": "gemini.vault.main", "store": "store.tcp.server"}
"""The module in the command line of each kind of process."""
KINDS = ("worker", *MODULES, "other")
BLOCK_S = 2.0
"""Must be shorter than the heartbeat timeout, because agents are stopped between blocks."""
FIRST_S = 0.2
"""The beginning of a block, which is not counted."""
SETTLE_S = 8.0
MEDIAN_ERROR = 1.25
"""The standard error of a median, relative to that of a mean."""
SIZES = {10: (64, 1, 2), 40: (128, 2, 6), 150: (256, 3, 6)}
"""Step time in ms (roughly) to width, layers and batch of the model."""


def gpt(step_ms: int, **more: str) -> tuple[str, dict[str, str]]:
    names = ("GPT_WIDTH", "GPT_LAYERS", "GPT_BATCH")
    return PROGRAM, {**dict(zip(names, map(str, SIZES[step_ms]), strict=True)), **more}


PROGRAMS = {
    "ddp": gpt(40),
    "fsdp2": gpt(40, GPT_SHARDED="1"),
    "perceptron": (str(HERE / "perceptron_ddp.py"), {"TRIAL_WIDTH": "1024", "TRIAL_BATCH": "16"}),
}
"""Each with its script and environment. The perceptron has 50 MB of state, so its captures cost most."""
PARTS = {
    "default": "",
    "no replay": "detection: {corruption: {replay: false}}\n",
    "no detection": "detection: {enabled: false}\n",
    "no capture": "checkpoint: {enabled: false}\n",
    "no pinning": "workers: {code: disk}\n",
    "two calls": "",
    "declared": "workers: {resume: declared}\n",
    "quorum": "mode: quorum\n",
    "no policy": None,
}


@dataclass(slots=True)
class Blocks:
    """The measurements of one run. ``steps`` has the number of steps and their seconds for each block."""

    steps: list[tuple[int, float]] = field(default_factory=list)
    cpu_s: dict[str, float] = field(default_factory=dict)
    made: int = 0

    @property
    def step_ms(self) -> float:
        return 1000 * sum(seconds for _, seconds in self.steps) / sum(count for count, _ in self.steps)

    @property
    def total_cpu_ms(self) -> float:
        return sum(map(self.cpu_ms, KINDS))

    @property
    def beside_ms(self) -> float:
        return self.total_cpu_ms - self.cpu_ms("worker")

    def cpu_ms(self, kind: str) -> float:
        return 1000 * self.cpu_s.get(kind, 0.0) / self.made


def signal_all(processes: Sequence[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.send_signal(number)


def cpu_s(trial: Trial, processes: Sequence[psutil.Process]) -> dict[str, float]:
    """Return the processor time used so far, by kind of process."""
    workers = {t.pid for t in trial.lines("life")}
    found = dict.fromkeys(KINDS, 0.0)
    for process in processes:
        with contextlib.suppress(psutil.Error, OSError):
            found[_kind(process, workers)] += time.clock_gettime((~process.pid << 3) | 2)  # in ns, not in ticks
    return found


def _kind(process: psutil.Process, workers: set[int]) -> str:
    if process.pid in workers:
        return "worker"
    words = " ".join(process.cmdline())
    return next((kind for kind, module in MODULES.items() if module in words), "other")


def block(trial: Trial, into: Blocks) -> None:
    """Let the run work alone for one block, measure it, and stop it again."""
    processes = trial.processes()
    agent = trial.agents[0]
    known, before = len(trial.lines("step", agent)), cpu_s(trial, processes)
    signal_all(processes, signal.SIGCONT)
    began = time.time()
    time.sleep(BLOCK_S)
    processes = trial.processes()
    signal_all(processes, signal.SIGSTOP)
    for kind, spent in cpu_s(trial, processes).items():
        into.cpu_s[kind] = into.cpu_s.get(kind, 0.0) + spent - before[kind]
    into.made += len(trial.lines("step", agent)) - known
    times = [t.at_s for t in trial.lines("step", agent)[known:] if t.at_s >= began + FIRST_S]
    if len(times) > 1:
        into.steps.append((len(times) - 1, times[-1] - times[0]))


def compare(trials: dict[str, Trial], blocks: int, found: dict[str, Blocks]) -> None:
    for turn in range(blocks):
        for name in list(trials)[:: 1 if turn % 2 else -1]:
            block(trials[name], found[name])


def status_of(trial: Trial) -> RunStatus:
    with Observer(RunAddress(trial.endpoint, trial.run_id)) as observer:
        return observer.status()


def interval_of(status: RunStatus) -> int:
    return max((node.state.interval_steps for node in status.nodes if node.state), default=0)


def measure(name: str, part: str, *, starts: int, blocks: int, warm_s: float, top: Path) -> dict[str, Any]:
    """Start both runs ``starts`` times. Equal processes differ by some percent, depending on where their memory is."""
    script, env = PROGRAMS.get(name) or gpt(int(name))
    more = PARTS[part]
    if part in ("two calls", "declared"):
        env = {**env, "TRIAL_DECLARES": "1"}
    policy = None if more is None else f"schema_version: 1\nobserve: {{log_level: debug}}\n{more}"
    pairs = []
    shown = []
    intervals = ""
    for start in range(starts):
        folder = top / f"{part.replace(' ', '-')}-{start}"
        with (
            Trial(folder / "c10d", nnodes="2:2", program=[script], env=env) as plain,
            Trial(folder / "lmres", nnodes="2:2", program=[script], policy=policy, env=env) as trial,
        ):
            warm_at_s = time.monotonic() + warm_s
            for node in "ab":
                plain.start(node, args=C10D)
                trial.start(node)
            plain.wait_training(2, START_S)
            signal_all(plain.processes(), signal.SIGSTOP)
            trial.wait_training(2, START_S)
            if policy is not None:
                trial.wait_warm(START_S)
            time.sleep(max(SETTLE_S, warm_at_s - time.monotonic()))
            status = status_of(trial)  # a stop would count as the program's time
            shown += [] if status.cost_share is None else [status.cost_share]
            signal_all(trial.processes(), signal.SIGSTOP)
            found = {"c10d": Blocks(), part: Blocks()}
            compare({"c10d": plain, part: trial}, blocks, found)
            while found[part].made < interval_of(status) and part != "quorum":  # its snapshots are minutes apart
                compare({"c10d": plain, part: trial}, 2, found)
            signal_all(trial.processes(), signal.SIGCONT)
            intervals = f"{interval_of(status)} {interval_of(status_of(trial))}"
            pairs.append((found["c10d"], found[part]))
    return row(name, part, pairs, shown) | {"interval": intervals}


def merged(starts: Sequence[Blocks]) -> Blocks:
    return Blocks(
        steps=[measured for start in starts for measured in start.steps],
        cpu_s={kind: sum(start.cpu_s[kind] for start in starts) for kind in KINDS},
        made=sum(start.made for start in starts),
    )


def row(name: str, part: str, pairs: list[tuple[Blocks, Blocks]], shown: list[float]) -> dict[str, Any]:
    """Summarize the starts of one program.

    Args:
        name: A key of ``PROGRAMS`` or ``SIZES``.
        part: A key of ``PARTS``.
        pairs: The measurements with ``c10d`` and with ``lmres``, for each start.
        shown: The total cost in ``lmres status``, for each start.
    """
    ratios = [ours.step_ms / plain.step_ms for plain, ours in pairs]
    cpu_ratios = [ours.total_cpu_ms / plain.total_cpu_ms for plain, ours in pairs]
    plain, ours = map(merged, zip(*pairs, strict=True))
    block_ratios = [(s / n) / (ps / pn) for (n, s), (pn, ps) in zip(ours.steps, plain.steps, strict=False)]
    return {
        "steps of": int(name) if name.isdecimal() else name,
        "policy": part,
        "c10d ms": round(plain.step_ms, 2),
        "step ms": round(ours.step_ms, 2),
        "ratio": round(ours.step_ms / plain.step_ms, 3),
        "median": round(statistics.median(ratios), 3),
        "error": round(MEDIAN_ERROR * statistics.stdev(ratios) / len(ratios) ** 0.5, 3) if len(ratios) > 1 else "-",
        "beside %": round(100 * (ours.beside_ms - plain.beside_ms) / plain.cpu_ms("worker"), 1),
        "min to max": f"{min(ratios):.3f} to {max(ratios):.3f}",
        "shown %": round(100 * statistics.median(shown), 1) if shown else "-",
        "measured %": round(100 * (statistics.median(ratios) - 1), 1),
        "middle": round(statistics.median(block_ratios), 3),
        "cpu": round(statistics.median(cpu_ratios), 3),
        "cpu range": f"{min(cpu_ratios):.3f} to {max(cpu_ratios):.3f}",
        **{kind: f"{plain.cpu_ms(kind):.2f} {ours.cpu_ms(kind):.2f}" for kind in KINDS},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--step-ms", type=int, nargs="+", default=list(SIZES), choices=list(SIZES))
    parser.add_argument("--programs", nargs="*", choices=list(PROGRAMS), help="all if none is named")
    parser.add_argument("--parts", nargs="*", choices=list(PARTS), help="measure these policies (all if none is named)")
    parser.add_argument("--starts", type=int, default=5, help="how often both runs are started")
    parser.add_argument("--blocks", type=int, default=6, help="measured after each start")
    parser.add_argument("--warm-s", type=float, default=60.0, help="the age of a run at its first block")
    parser.add_argument("--folder", type=Path, help="keep the logs here (default: a folder that is removed)")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    parts = ["default"] if options.parts is None else options.parts or list(PARTS)
    names = map(str, options.step_ms) if options.programs is None else options.programs or list(PROGRAMS)
    found: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory(prefix="lmres-step-cost-") as temporary:
        for name in names:
            top = (options.folder or Path(temporary)) / name
            for part in parts:
                each = measure(name, part, starts=options.starts, blocks=options.blocks, warm_s=options.warm_s, top=top)
                found.append(each)
                print("  ".join(f"{key}: {value}" for key, value in each.items()), flush=True)
    print()
    show([list(found[0]), *([str(value) for value in each.values()] for each in found)])
    if options.json:
        options.json.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
