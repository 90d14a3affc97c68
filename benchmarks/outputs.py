"""Measure what keeping a program's output files adds to a recovery.

    python -m benchmarks.outputs [--runs 5] [--files 20000] [--gigabytes 100] [--folder DIR]

The files are sparse, of equal size, and 100 to a folder. The time covers all that the agent and one worker do before
the first step: stashing the files, and putting them back after a setup that has left them alone or has deleted them
all. The links are removed later, in the background.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.steps.engine import StepEngine
from lmres.link.outputs import stash
from lmres.link.outputs.record import OutputRecord
from lmres.link.settings import ResumeSettings

FILES_PER_FOLDER = 100
SETTINGS = ResumeSettings(
    vault="",
    run_id="outputs",
    generation=2,
    resume="auto",
    resume_step=1,
    interval_steps=1,
    overhead_budget=0.01,
    topology="",
)


def measure(folder: Path, count: int, total_bytes: int, *, clears: bool) -> tuple[float, float, int]:
    """Return the seconds before the setup and after it, and the bytes of file contents that were copied."""
    (folder / "work").mkdir()
    os.chdir(folder / "work")
    engine = StepEngine(resume_step=0, on_step=lambda _: None, on_problem=print)
    first = OutputKeeper(engine, SETTINGS, lambda: None)
    Path("out").mkdir()
    first.end_setup(sys._getframe())
    for index in range(count):
        path = Path("out", f"step-{index // FILES_PER_FOLDER}", f"shard-{index}.pt")
        path.parent.mkdir(exist_ok=True)
        with path.open("wb") as file:
            file.truncate(total_bytes // count)
    record = OutputRecord.decode(engine.notes.output_record)

    start_s = time.perf_counter()
    (kept,) = stash.keep(SETTINGS.run_id, record)
    worker = OutputKeeper(engine, SETTINGS, lambda: None)
    worker.keep()
    before_s = time.perf_counter() - start_s
    copied = sum(path.stat().st_size for path in kept.folder.glob(f"*{stash.COPY_SUFFIX}"))
    if clears:
        shutil.rmtree("out")

    start_s = time.perf_counter()
    worker.end_setup(sys._getframe())
    after_s = time.perf_counter() - start_s
    assert sum(path.stat().st_size for path in Path("out").glob("*/*")) == total_bytes // count * count
    os.chdir(folder.parent)
    return before_s, after_s, copied


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--gigabytes", type=float, default=100)
    parser.add_argument("--folder", help="a folder on the file system to measure (default: the temporary folder)")
    options = parser.parse_args()

    print("| the setup | before it | after it | total | copied |\n| --- | --- | --- | --- | --- |")
    for label, clears in (("leaves the files alone", False), ("deletes them all", True)):
        runs = []
        for _ in range(options.runs):
            with tempfile.TemporaryDirectory(dir=options.folder) as folder:
                runs.append(measure(Path(folder).resolve(), options.files, int(options.gigabytes * 1e9), clears=clears))
        before_s, after_s, copied = map(statistics.median, zip(*runs, strict=True))
        total_s = statistics.median(run[0] + run[1] for run in runs)
        print(f"| {label} | {before_s:.2f} s | {after_s:.2f} s | {total_s:.2f} s | {copied} bytes |")


if __name__ == "__main__":
    main()
