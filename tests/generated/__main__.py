"""Run generated training programs with a fault, and compare each with a run without lmres."""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tests.generated import case as restart_case
from tests.generated import choices as restart_choices
from tests.generated import rehearsal
from tests.generated.choices import Origin
from tests.generated.quorum import case as quorum_case
from tests.generated.quorum import choices as quorum_choices
from tests.generated.quorum import runner as quorum_runner
from tests.generated.runner import IMPORTED, STRUCK, Result, Runner

FAILURES = ("unexpected", "different", "invalid")
OUTCOMES = ("equal", "stopped", *FAILURES)
SHOWN_DETAILS = 6

Program = restart_choices.Program | quorum_choices.Program


@dataclass(frozen=True)
class Mode:
    """The functions for the programs of one value of the policy's ``mode``, or for rehearsals."""

    draw: Callable[[int, Mapping[str, str]], Program]
    write_case: Callable[[Any, Path], None]
    describe: Callable[[Any, Path], str]
    run: Callable[[Runner, Any, Path], Result]


RESTART = Mode(restart_choices.draw, restart_case.write_case, restart_case.describe, Runner.run)
QUORUM = Mode(quorum_choices.draw, quorum_case.write_case, quorum_case.describe, quorum_runner.run)
REHEARSAL = Mode(rehearsal.draw, rehearsal.write_case, rehearsal.describe, rehearsal.run)


def parse_seeds(text: str) -> list[int]:
    seeds = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


def parse_arguments(argv: Sequence[str] | None) -> tuple[argparse.Namespace, list[Program]]:
    parser = argparse.ArgumentParser(prog="python -m tests.generated", description=__doc__)
    parser.add_argument("--seeds", type=parse_seeds, required=True, help="such as 7, 0-299 or 3,10-19")
    parser.add_argument(
        "--quorum", dest="mode", action="store_const", const=QUORUM, default=RESTART, help="programs in quorum mode"
    )
    parser.add_argument("--rehearse", dest="mode", action="store_const", const=REHEARSAL, help="run lmres rehearse")
    parser.add_argument("--jobs", type=int, default=3, help="programs that run at the same time (default: 3)")
    parser.add_argument("--results", type=Path, help="append the results to this file, and skip those that it has")
    parser.add_argument("--minutes", type=float, default=float("inf"), help="start no program after this time")
    parser.add_argument("--set", nargs="+", default=[], metavar="AXIS=CHOICE", help="override choices of all seeds")
    parser.add_argument("--keep", type=Path, help="keep the files and logs of programs that are not equal here")
    parser.add_argument("--write", type=Path, help="only write the programs here, and print them with their commands")
    parser.add_argument("--by-choice", action="store_true", help="also print the counts for each choice")
    arguments = parser.parse_args(argv)
    try:
        fixed = {axis: choice for axis, _, choice in (each.partition("=") for each in arguments.set)}
        return arguments, [arguments.mode.draw(seed, fixed) for seed in dict.fromkeys(arguments.seeds)]
    except ValueError as error:
        parser.error(f"--set: {error}")


def read_results(path: Path | None, programs: Sequence[Program]) -> dict[int, Result]:
    """Return the results that the file has for these programs. An invalid one is left out, so that it runs again."""
    if path is None or not path.exists():
        return {}
    choices = {program.seed: program.choices for program in programs}
    results = [Result(**json.loads(line)) for line in path.read_text().splitlines()]
    return {each.seed: each for each in results if each.choices == choices.get(each.seed) and each.outcome != "invalid"}


def summary(results: Sequence[Result], *, by_choice: bool) -> str:
    lines = []
    if by_choice:
        counts: dict[str, Counter[str]] = defaultdict(Counter)
        for result in results:
            for axis, choices in result.choices.items():
                for choice in choices.split("+"):
                    counts[f"{axis}={choice}"][result.outcome] += 1
        lines.append(" " * 44 + "".join(f"{outcome:>11}" for outcome in OUTCOMES))
        for name, count in sorted(counts.items()):
            lines.append(f"{name:44}" + "".join(f"{count[outcome]:11}" for outcome in OUTCOMES))
    seeds = {outcome: sorted(each.seed for each in results if each.outcome == outcome) for outcome in OUTCOMES}
    lines += [f"{outcome}: {','.join(map(str, seeds[outcome]))}" for outcome in OUTCOMES[1:] if seeds[outcome]]
    lines.append(f"{len(results)} programs: " + ", ".join(f"{len(seeds[outcome])} {outcome}" for outcome in OUTCOMES))
    return "\n".join(lines)


def count_kinds(results: Sequence[Result]) -> str:
    """Return how many programs had each kind of problem, and each kind of outage or fault."""
    problems = Counter(detail.partition(":")[0] for result in results for detail in result.details)
    outages = Counter(re.sub(r"\d+", "N", text) for result in results for text in result.resumes)
    return "\n".join(f"{count:5}  {kind}" for kind, count in (*sorted(outages.items()), *problems.most_common()))


def count_coverage(results: Sequence[Result]) -> str:
    """Return how many programs have had the chance to show a loss of state, or the effect of a fault of lmres."""
    automatic = [result for result in results if result.choices["interval"] == "auto"]
    late = sum(result.resumed_step > restart_choices.STEPS for result in automatic)
    planted = [result for result in results if result.choices["own_fault"] != "none"]
    struck = sum(result.resumes[0].startswith(STRUCK) for result in planted)
    return (
        f"automatic interval: {late} of {len(automatic)} programs have resumed after their first epoch\n"
        f"faults of lmres: {struck} of {len(planted)} have struck"
    )


def report(result: Result) -> str:
    lines = [f"seed {result.seed}: {result.outcome} ({result.seconds} s)"]
    if result.outcome != "equal":
        lines.append(" ".join(f"{axis}={choice}" for axis, choice in result.choices.items()))
        lines.append(f"resumes: {' | '.join(result.resumes)}")
        lines += result.details[:SHOWN_DETAILS]
        if len(result.details) > SHOWN_DETAILS:
            lines.append(f"and {len(result.details) - SHOWN_DETAILS} more")
    return "\n    ".join(lines)


def new_case(folder: Path, program: Program) -> Path:
    """Return a new folder for a program. Earlier folders of its seed stay."""
    folder.mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix=f"seed-{program.seed}-", dir=folder)).resolve()


def run_programs(programs: Sequence[Program], arguments: argparse.Namespace, temporary: Path) -> list[Result]:
    deadline = time.monotonic() + 60 * arguments.minutes
    os.environ["TMPDIR"] = str(temporary)  # torchrun leaves folders there
    runner = (
        Runner(IMPORTED) if arguments.mode is QUORUM else Runner(IMPORTED, {Origin(), *(p.origin for p in programs)})
    )

    def run(program: Program) -> Result | None:
        if time.monotonic() > deadline:
            return None
        case = new_case(arguments.keep or temporary, program)
        result = arguments.mode.run(runner, program, case)
        if arguments.results:
            with arguments.results.open("a") as file:
                file.write(json.dumps(asdict(result)) + "\n")
        text = report(result)
        if arguments.keep and result.outcome != "equal":
            text += f"\n    files and logs: {case}"
        else:
            shutil.rmtree(case)
        sys.stdout.write(f"{text}\n")
        sys.stdout.flush()
        return result

    with ThreadPoolExecutor(arguments.jobs) as pool:
        return [result for result in pool.map(run, programs) if result]


def print_programs(mode: Mode, programs: Sequence[Program], folder: Path) -> None:
    for program in programs:
        case = new_case(folder, program)
        mode.write_case(program, case)
        print(mode.describe(program, case))


def main(argv: Sequence[str] | None = None) -> int:
    arguments, programs = parse_arguments(argv)
    if arguments.write:
        print_programs(arguments.mode, programs, arguments.write)
        return 0

    known = read_results(arguments.results, programs)
    results = list(known.values())
    remaining = [program for program in programs if program.seed not in known]
    if remaining and arguments.minutes > 0:
        with tempfile.TemporaryDirectory(prefix="lmres-generated-") as temporary:
            results += run_programs(remaining, arguments, Path(temporary))
    has_failed = any(result.outcome in FAILURES for result in results)
    if has_failed and len(programs) == 1:
        print_programs(arguments.mode, programs, arguments.keep or Path(tempfile.gettempdir()))
    print(count_coverage(results) if arguments.mode is RESTART else count_kinds(results))
    print(summary(results, by_choice=arguments.by_choice))
    if len(results) < len(programs):
        print(f"{len(programs) - len(results)} programs have not run; repeat the command with --results to continue")
    if has_failed and len(programs) > 1:
        print("To see a program with its commands, pass its seed alone, or add --write FOLDER")
    return 1 if has_failed or len(results) < len(programs) else 0


if __name__ == "__main__":
    sys.exit(main())
