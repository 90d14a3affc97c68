"""Compare ``lmres`` with ``c10d`` on public trainers: seconds from a killed worker until training goes on.

    python -m benchmarks.trainers [--kills 5] [--cold] [--folder DIR] [NAME ...]

Both products run the same command (``programs/trainers.py``), which writes the trainer's own checkpoints and continues
from them. Each product is started once. They take turns: one has a worker killed in the middle between two checkpoints,
while the other one is stopped. The figures are medians:

- ``step``: seconds until the first step of the new workers
- ``past``: seconds until the first step that the run had not made before
- ``level``: what ``lmres`` has reported

``--cold`` instead compares a resume without warm workers with a first start, in seconds from a worker's first line to
its first step. Each kill then has its own run with one worker, and comes as soon as that run is protected.

torchtune's recipe and litgpt have one worker, because they shard only on GPUs. The others have two agents with one
worker each. ``torch.compile`` is off. The trainers run in ``.venv/frameworks`` and ``.venv/trainers``, which
``tests/run.sh --release corpus`` makes. Run nothing else on the machine.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import signal
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, in_turn
from benchmarks.step_cost import signal_all
from benchmarks.trial import Resumed, Trial
from lmres.drill.cluster import BOUND_S, C10D, ClusterError, ends_of_logs

ROOT = HERE.parents[1]
TRAINERS = {
    "transformers": ("frameworks", "ab"),
    "lightning": ("frameworks", "ab"),
    "torchtitan": ("frameworks", "ab"),
    "torchtune": ("trainers", "a"),
    "litgpt": ("trainers", "a"),
}
"""The environment of each, and its agents."""
SAVE_EVERY = 100
"""Less than the trainers' defaults, which is in favour of ``c10d``."""
COLD_KILL_STEP = 20
FOR_THE_CPU = (
    "examples/guides/torchtitan_on_cpu.py",
    "tests/corpus/programs/cpu_builds.py",
    "tests/corpus/programs/offline.py",
)
"""These stand in for a GPU and for missing packages. So they are installed, and not a part of the program."""
OWN = ("examples/char_lm.py", "examples/guides/tiny_llama.py", "benchmarks/programs/trainers.py")
SWITCHES = {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "disabled", "TORCHDYNAMO_DISABLE": "1"}
# A run is stopped while the other one starts or recovers. That is all that differs from the defaults.
POLICY = "schema_version: 1\nheartbeat: {timeout_s: 300}\nobserve: {log_level: debug}\n"
C10D_STOPPED = {**C10D, "--rdzv-conf": "keep_alive_max_attempt=100"}


def make_trial(name: str, folder: Path, kills: int) -> Trial:
    environment, agents = TRAINERS[name]
    program, installed = folder / "program", folder / "installed"
    (installed / "for_the_cpu-1.dist-info").mkdir(parents=True)
    (installed / "for_the_cpu-1.dist-info" / "METADATA").write_text("Name: for_the_cpu\nVersion: 1\n")
    program.mkdir()
    for target, files in ((installed, FOR_THE_CPU), (program, OWN)):
        for file in files:
            shutil.copy(ROOT / file, target)
    env = {"TRIAL_FOLDER": str(program), "TRIAL_SAVE_EVERY": str(SAVE_EVERY), "PYTHONPATH": f"{ROOT}:{installed}"}
    return Trial(
        folder,
        nnodes=f"{len(agents)}:{len(agents)}",
        max_restarts=2 * kills,
        program=[str(program / "trainers.py"), name],
        policy=POLICY,
        env={**env, **SWITCHES, "HF_HOME": str(folder / "hub")},
        python=str(Path(sys.prefix, environment, "bin", "python")),
    )


def start(trial: Trial, product: str, agents: str) -> None:
    """Start a run, and stop it when it is ready for a failure."""
    if product == "lmres":
        trial.form(*agents)
        trial.wait_warm(BOUND_S)
    else:  # it recovers only if its workers do not share the store of the rendezvous
        env = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
        in_turn(trial, agents, partial(trial.start, args=C10D_STOPPED, env=env))
    trial.wait_training(len(agents), BOUND_S)
    signal_all(trial.processes(), signal.SIGSTOP)


def recover(trial: Trial) -> Resumed:
    """Let the run work alone, kill a worker, and stop the run again when it is past its old step."""
    signal_all(trial.processes(), signal.SIGCONT)
    now = trial.lines("step", trial.agents[0])[-1].number
    trial.wait_step((now // SAVE_EVERY + 1) * SAVE_EVERY + SAVE_EVERY // 2, BOUND_S)
    resumed = trial.caught_up(trial.kill_worker(trial.agents[-1]), BOUND_S)
    if resumed is None:
        raise ClusterError(f"not past the old step {BOUND_S:g} s after the kill\n{ends_of_logs(trial.folder)}")
    signal_all(trial.processes(), signal.SIGSTOP)
    return resumed


def row(name: str, top: Path, kills: int) -> list[str]:
    found: dict[str, list[Resumed]] = {"c10d": [], "lmres": []}
    with contextlib.ExitStack() as stack:
        trials = {each: stack.enter_context(make_trial(name, top / f"{name}-{each}", kills)) for each in found}
        for product, trial in trials.items():
            start(trial, product, TRAINERS[name][1])
        for product in [*trials] * kills:
            found[product].append(recover(trials[product]))
            print(name, product, found[product][-1], file=sys.stderr, flush=True)
        levels = {event["to"] for event in trials["lmres"].all_events("resume_degraded")}
    cells = [name]
    for figure in ("step_s", "past_s"):
        theirs, ours = (statistics.median(getattr(each, figure) for each in runs) for runs in found.values())
        cells += [f"{theirs:.2f}", f"{ours:.2f}", f"{ours / theirs:.2f}"]
    return [*cells, ", ".join(sorted(levels)) or "exact"]


def start_and_resume(name: str, folder: Path) -> tuple[float, float]:
    """Return the seconds of a first start and of the resume that follows it."""
    with make_trial(name, folder, kills=1) as trial:
        trial.set_policy("schema_version: 1\nworkers: {warm: false}\n")
        node = trial.start("a", args={"--nnodes": "1:1"})
        trial.wait_training(1, BOUND_S)
        trial.wait_step(COLD_KILL_STEP, BOUND_S)
        node.wait_event("checkpoint_captured")
        first_s = trial.lines("step")[0].at_s - trial.lines("life")[0].at_s
        resumed = trial.resumed(trial.kill_worker(node), BOUND_S)
        if resumed is None or resumed.life_s is None or node.wait_event("recovery_completed")["level"] != "exact":
            raise ClusterError(f"{name} has not resumed exactly\n{ends_of_logs(trial.folder)}")
        return first_s, resumed.step_s - resumed.life_s


def cold_row(name: str, top: Path, kills: int) -> list[str]:
    pairs = [start_and_resume(name, top / f"{name}-{number}") for number in range(kills)]
    first_s, resume_s = map(statistics.median, zip(*pairs, strict=True))
    return [name, f"{first_s:.2f}", f"{resume_s:.2f}", f"{resume_s / first_s:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(TRAINERS), metavar="NAME", help=", ".join(TRAINERS))
    parser.add_argument("--kills", type=int, default=5, help="under each product")
    parser.add_argument("--cold", action="store_true")
    parser.add_argument("--folder", type=Path, help="keep the logs in this new folder")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(TRAINERS)):
        parser.error(f"found {unknown[0]}, expected one of {', '.join(TRAINERS)}")
    if options.kills < 1:
        parser.error(f"found --kills {options.kills}, expected at least 1")
    rows = [["", "step c10d", "step lmres", "ratio", "past c10d", "past lmres", "ratio", "level"]]
    if options.cold:
        rows = [["", "first start", "cold resume", "ratio"]]
    with tempfile.TemporaryDirectory(prefix="lmres-trainers-") as temporary:
        top = (options.folder or Path(temporary)).absolute()
        rows += [(cold_row if options.cold else row)(name, top, options.kills) for name in options.names]
    show(rows)


if __name__ == "__main__":
    main()
