"""Measure how much processor time ``lmres`` takes in the workers of each training framework.

    .venv/frameworks/bin/python -m benchmarks.own_share [--captures 8] [NAME ...]

Two agents with one worker each train a small GPT. The main thread is interrupted every millisecond, and the function
that runs then tells whose time it was (``programs/own_share.py``). So other load on the machine hardly matters, and no
second run is needed to compare with. This needs Python 3.11 and the environment of ``tests/run.sh``.

- ``main %``: the part of the main thread's processor time that ``lmres`` takes
- ``copying %``: processor time of the thread that copies the state, relative to the same
- ``most``: the functions that take the most
"""

from __future__ import annotations

import argparse
import tempfile
from collections import Counter
from pathlib import Path

from benchmarks.measure import show
from benchmarks.products import HERE, START_S
from benchmarks.step_cost import SIZES
from benchmarks.trial import ProgramLine, Trial
from lmres.drill.cluster import wait_until

INTERVAL = 32
"""Steps between captures: what ``lmres`` chooses by itself for these steps if the machine is quiet."""
POLICY = f"schema_version: 1\ncheckpoint: {{interval_steps: {INTERVAL}}}\n"
BEGIN = INTERVAL + INTERVAL // 2
"""The first steps cost more. This one is between two captures."""
MOST = 6
SAMPLER = str(HERE / "own_share.py")
TESTED = HERE.parents[1] / "tests" / "e2e" / "programs" / "state"
LONG = f"--steps={1 << 30}"
PROGRAMS: dict[str, list[Path | str]] = {
    "pytorch": [HERE / "gpt.py"],
    **{name: [HERE / "frameworks.py", name] for name in ("deepspeed", "lightning", "transformers", "accelerate")},
    "megatron": [TESTED / "with_megatron.py", "--width=512", LONG],
    "torchtitan": [TESTED / "with_torchtitan.py", LONG],
}


def shares(name: str, captures: int, folder: Path) -> list[str]:
    """Train for so many captures. Return a row of the table."""
    program = [SAMPLER, *map(str, PROGRAMS[name])]
    sizes = zip(("GPT_WIDTH", "GPT_LAYERS", "GPT_BATCH"), map(str, SIZES[150]), strict=True)
    with Trial(folder, nnodes="2:2", program=program, policy=POLICY, env=dict(sizes)) as trial:
        trial.form("a", "b")
        agent = trial.agents[0]

        def at(step: int) -> ProgramLine:
            """Wait for this step, and return the last line before it."""
            wait_until(f"step {step}", lambda: any(f"step {step}" in s for s in agent.log_lines()), START_S + 5 * step)
            last: ProgramLine = trial.lines("share", agent)[-1]
            return last

        steps = captures * INTERVAL
        first, last = at(BEGIN), at(BEGIN + steps)
    whole, main, copying = (float(b) - float(a) for a, b in zip(first.more[:3], last.more[:3], strict=True))
    parts = functions(last)
    parts.subtract(functions(first))
    most = ", ".join(f"{function} {100 * spent_s / whole:.2f}" for function, spent_s in parts.most_common(MOST))
    return [name, f"{1000 * whole / steps:.0f}", f"{100 * main / whole:.2f}", f"{100 * copying / whole:.2f}", most]


def functions(line: ProgramLine) -> Counter[str]:
    pairs = (word.split("=") for word in line.more[3:])
    return Counter({function: float(spent_s) for function, spent_s in pairs})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", default=list(PROGRAMS), metavar="NAME", help=", ".join(PROGRAMS))
    parser.add_argument("--captures", type=int, default=8, help="how many to measure")
    options = parser.parse_args()
    rows = [["", "step ms", "main %", "copying %", "most"]]
    with tempfile.TemporaryDirectory(prefix="lmres-share-") as top:
        for name in options.names:
            rows.append(shares(name, options.captures, Path(top, name)))
            print(*rows[-1], flush=True)
    show(rows)


if __name__ == "__main__":
    main()
