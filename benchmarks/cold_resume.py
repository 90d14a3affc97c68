"""Compare a cold resume with a first start, on public trainers: seconds from a worker's first line to its first step.

    python -m benchmarks.cold_resume [--repeats 5] [NAME ...]

Each repeat starts a run with one worker and ``workers.warm: false``, and kills that worker once the run is protected.
So first starts and resumes alternate. The figures are medians. ``benchmarks.trainers`` describes the trainers and their
environments. Run nothing else on the machine.
"""

import argparse
import statistics
import tempfile
from pathlib import Path

from benchmarks.measure import show
from benchmarks.trainers import TRAINERS, make_trial
from lmres.drill.cluster import BOUND_S, ClusterError, ends_of_logs

POLICY = "schema_version: 1\nworkers: {warm: false}\n"
KILLED_AFTER_STEP = 20


def measure(name: str, folder: Path) -> tuple[float, float]:
    """Return the seconds of a first start and of the resume that follows it."""
    with make_trial(name, folder, kills=1) as trial:
        trial.set_policy(POLICY)
        node = trial.start("a", args={"--nnodes": "1:1"})
        trial.wait_training(1, BOUND_S)
        trial.wait_step(KILLED_AFTER_STEP, BOUND_S)
        node.wait_event("checkpoint_captured")
        first_s = trial.lines("step")[0].at_s - trial.lines("life")[0].at_s
        resumed = trial.resumed(trial.kill_worker(node), BOUND_S)
        if resumed is None or resumed.life_s is None or node.wait_event("recovery_completed")["level"] != "exact":
            raise ClusterError(f"{name} has not resumed exactly\n{ends_of_logs(trial.folder)}")
        return first_s, resumed.step_s - resumed.life_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = ["transformers", "lightning", "torchtitan"]
    parser.add_argument("names", nargs="*", default=names, metavar="NAME", help=", ".join(TRAINERS))
    parser.add_argument("--repeats", type=int, default=5)
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(TRAINERS)):
        parser.error(f"found {unknown[0]}, expected one of {', '.join(TRAINERS)}")
    if options.repeats < 1:
        parser.error(f"found --repeats {options.repeats}, expected at least 1")
    rows = [["", "first start", "cold resume", "ratio"]]
    with tempfile.TemporaryDirectory(prefix="lmres-cold-") as temporary:
        for name in options.names:
            pairs = [measure(name, Path(temporary, f"{name}-{repeat}")) for repeat in range(options.repeats)]
            first_s, resume_s = map(statistics.median, zip(*pairs, strict=True))
            rows.append([name, f"{first_s:.2f}", f"{resume_s:.2f}", f"{resume_s / first_s:.2f}"])
    show(rows)


if __name__ == "__main__":
    main()
