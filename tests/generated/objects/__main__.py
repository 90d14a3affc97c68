"""Kill the worker of a program for each of the forty classes, and print what has become of the object."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import textwrap
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.generated.choices import Origin
from tests.generated.objects.classes import CLASSES
from tests.generated.objects.trial import run_trial
from tests.generated.runner import IMPORTED, Runner

VERDICTS = ("exact", "refused", "reset", "failed")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.generated.objects", description=__doc__)
    parser.add_argument("words", nargs="*", help="run only the classes whose names contain one of these")
    parser.add_argument("--jobs", type=int, default=3, help="programs that run at the same time (default: 3)")
    parser.add_argument("--keep", type=Path, help="keep the files and logs here")
    arguments = parser.parse_args()
    names = [name for name in CLASSES if any(word in name for word in arguments.words or [""])]
    if not names:
        parser.error(f"no class has such a name; expected a part of {', '.join(CLASSES)}")

    with tempfile.TemporaryDirectory(prefix="lmres-objects-") as temporary:
        os.environ["TMPDIR"] = temporary  # torchrun leaves folders there
        folder = (arguments.keep or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        runner = Runner(IMPORTED, {Origin(CLASSES[name].layer) for name in names})

        def run(name: str) -> str:
            trial = run_trial(runner, CLASSES[name], Path(tempfile.mkdtemp(prefix=f"{name}-", dir=folder)))
            details = "" if trial.verdict == "exact" else textwrap.indent(f"{trial}\n", "    ")
            sys.stdout.write(f"{name:32}{trial.verdict}\n{details}")
            sys.stdout.flush()
            return trial.verdict

        with ThreadPoolExecutor(arguments.jobs) as pool:
            counts = Counter(pool.map(run, names))
    print(f"{len(names)} classes: " + ", ".join(f"{counts[verdict]} {verdict}" for verdict in VERDICTS))
    return 1 if counts["reset"] or counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
