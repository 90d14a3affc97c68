"""Compare the way back of each training framework at several ages of the run, with the default policy.

    python -m benchmarks.age_frameworks [--ages 1000 100000] [NAME ...]

One process trains a tiny model in one long epoch and logs every 10 steps. Its state is kept at each age. A new process
returns to each, and its parameters three steps later must be the same, bit for bit. The figure is the processor time of
that process and its children until the state is restored, without imports: the best of three, taken in turns. This
needs the environment of ``tests/run.sh``.
"""

from __future__ import annotations

import argparse
import json
import math
import shutil
import tempfile
from collections import defaultdict
from pathlib import Path

from benchmarks.measure import show
from benchmarks.programs.age_timer import LATER_STEPS
from tests.contract.resume_kit import Trial
from tests.e2e.test_frameworks import IMPORTED, TORCHRUN, nursery_with

AGED = str(Path(__file__).parent.resolve() / "programs" / "aged_frameworks.py")
PROGRAMS = {
    "transformers": (AGED, "transformers"),
    "lightning": (AGED, "lightning"),
    "torchtitan": ("with_torchtitan.py", "--data=whole"),
}
TURNS = 3


def ways_back(name: str, ages: list[int], folder: Path) -> list[list[str]]:
    """Return a row for each age."""
    given = {
        "adapter": "benchmarks.programs.age_timer:AgeTimer",
        "settings": {"interval_steps": math.gcd(*ages, 100), "replay_every": 0},
    }
    env = TORCHRUN | {"AGES": json.dumps(ages), "PYTHONWARNINGS": "ignore", "LIFE_S": str(300 + max(ages))}
    found = defaultdict(list)
    with nursery_with([*IMPORTED[f"with_{name}.py"], "benchmarks.programs.age_timer"]) as nursery:
        trial = Trial(nursery, folder, *PROGRAMS[name], f"--steps={max(ages) + LATER_STEPS + 1}", env=env)
        expected = {each["step"]: each["digest"] for each in _results(trial.recorded(*ages, **given).out[0])}
        for age in ages * TURNS:
            resumed = trial.resumed(age, **given)
            if resumed.codes != [0]:
                raise SystemExit(f"{name} did not return to step {age}: {resumed.err[0]}")
            (result,) = _results(resumed.out[0])
            is_exact = resumed.level[0] == "exact" and result["digest"] == expected[result["step"]]
            found[age].append((result["seconds"], result["repeated"], is_exact))
            shutil.rmtree(folder / f"resume{age}")
    rows = []
    for age, results in found.items():
        seconds, repeated, _ = min(results)
        ratio, is_exact = seconds / min(found[ages[0]])[0], all(each[2] for each in results)
        rows.append([name, str(age), str(repeated), f"{seconds:.2f}", f"{ratio:.2f}", "yes" if is_exact else "NO"])
    return rows


def _results(output: str) -> list[dict[str, float]]:
    return [json.loads(line.removeprefix("AGE ")) for line in output.splitlines() if line.startswith("AGE ")]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(PROGRAMS), metavar="NAME", help=", ".join(PROGRAMS))
    parser.add_argument("--ages", type=int, nargs="+", default=[1000, 100_000], help="steps; the first is the base")
    options = parser.parse_args()
    if unknown := sorted(set(options.names) - set(PROGRAMS)):
        parser.error(f"found {unknown[0]}, expected one of {', '.join(PROGRAMS)}")
    rows = [["", "age", "skipped steps", "way back s", "ratio", "bitwise"]]
    with tempfile.TemporaryDirectory(prefix="lmres-age-") as top:
        for name in options.names:
            rows += ways_back(name, options.ages, Path(top, name))
    show(rows)


if __name__ == "__main__":
    main()
