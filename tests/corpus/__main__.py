"""Run the programs of the corpus clean and with a failure, and print a row for each. README.md explains the table.

The exit code is 1 if a row is worse than expected.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any
from urllib.parse import quote

from lmres.drill.cluster import exit_on_signals
from tests.corpus.bench import Bench
from tests.corpus.row import HEADER, Result, Row
from tests.corpus.rows import ROWS
from tests.corpus.ways import run

ROW_S = 3600


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.corpus", description=__doc__)
    add = parser.add_argument
    add("patterns", nargs="*", help="a whole name, a part of names, or a pattern such as 'failing/*' (default: all)")
    add("--without", action="append", default=[], metavar="PATTERN", help="leave out these rows")
    add("--list", action="store_true", help="print the rows and what is expected of them")
    add("--steps", type=int, metavar="N", help="try N steps of each row, or N runs under an agent")
    add(
        "--at", type=int, action="append", default=[], metavar="STEP", help="resume from it; under an agent, kill there"
    )
    add("-v", "--verbose", action="store_true", help="print the differences and the standard error of wrong rows")
    add("--keep", type=Path, metavar="FOLDER", help="keep the folders of the runs there")
    add("--jobs", type=int, default=1, metavar="N", help="rows at a time")
    add("--json", type=Path, metavar="FILE", help="write all attempts to this file")
    add("--device", action="store_true", help="run on the simulated GPU, by default with one failure for each row")
    add("--seed", type=int, metavar="N", help="the seed of the simulated GPU's timing and noise (default: 1)")
    add("--results", type=Path, metavar="FOLDER", help="keep results and clean runs there; skip rows that were right")
    args = parser.parse_args()
    if not args.device and (args.seed is not None or args.results):
        parser.error("--seed and --results need --device")
    if args.steps is None:
        args.steps = 1 if args.device and not args.at else 0
    for pattern in (*args.patterns, *args.without):
        if not matching([pattern]):
            parser.error(f"no row matches {pattern!r}; --list prints their names")
    return args


def matching(patterns: Sequence[str]) -> set[str]:
    names, found = {row.name for row in ROWS}, set()
    for pattern in patterns:
        found |= {name for name in names if fnmatchcase(name, pattern)} or {name for name in names if pattern in name}
    return found


def work(waiting: Any, done: Any, cache: Path | None, given: dict[str, Any]) -> None:
    exit_on_signals()
    with Bench(cache) as bench:
        while (row := waiting.get(timeout=ROW_S)) is not None:
            done.put(run(bench, row, **given))


def results(rows: Sequence[Row], jobs: int, cache: Path | None, **given: Any) -> Iterator[Result]:
    if jobs <= 1:
        with Bench(cache) as bench:
            yield from (run(bench, row, **given) for row in rows)
        return
    context = multiprocessing.get_context("spawn")
    waiting, done = context.Queue(), context.Queue()
    waiting.cancel_join_thread()
    for row in (*rows, *[None] * jobs):
        waiting.put(row)
    from tests.corpus.__main__ import work  # a spawned process finds it only under this name

    workers = [context.Process(target=work, args=(waiting, done, cache, given)) for _ in range(jobs)]
    for worker in workers:
        worker.start()
    try:
        for _ in rows:
            yield done.get(timeout=ROW_S)
        for worker in workers:
            worker.join(60)
    finally:
        for worker in workers:
            worker.terminate()
            worker.join(60)


def as_json(result: Result) -> dict[str, Any]:
    expected = result.row.expected
    return {
        "name": result.row.name,
        "expected": expected,
        "skipped": result.skipped,
        "right": not result.wrong,
        "bitwise": result.is_bitwise,
        "seconds": round(result.seconds, 1),
        "attempts": [
            asdict(each) | {"bitwise": each.is_bitwise, "right": True, "stderr": ""}
            if each.is_right(expected)
            else asdict(each) | {"bitwise": each.is_bitwise, "right": False}
            for each in result.attempts
        ],
    }


def result_file(folder: Path, row: Row) -> Path:
    return folder / f"seed-{row.device_seed}" / f"{quote(row.name, safe=' ')}.json"


def earlier_results(folder: Path, rows: Sequence[Row]) -> dict[str, dict[str, Any]]:
    """Return the saved results of the rows that have run and were right, by name."""
    files = (result_file(folder, row) for row in rows)
    saved = (json.loads(file.read_text()) for file in files if file.exists())
    return {each["name"]: each for each in saved if each["right"] and not each["skipped"]}


def save_result(folder: Path, result: Result) -> None:
    file = result_file(folder, result.row)
    file.parent.mkdir(exist_ok=True)
    unfinished = file.with_suffix(".new")
    unfinished.write_text(json.dumps(as_json(result), indent=1))
    unfinished.replace(file)


def print_summary(found: Sequence[dict[str, Any]], *, on_device: bool) -> None:
    skipped = Counter(each["skipped"] for each in found if each["skipped"])
    for reason, count in skipped.most_common():
        print(f"{count} skipped: {reason}")
    equal = f"{sum(each['bitwise'] for each in found)} {'within the noise' if on_device else 'bitwise'}"
    wrong = sum(not each["right"] for each in found)
    print(f"{len(found)} rows: {equal}, {wrong} worse than expected, {skipped.total()} skipped")


def main() -> int:
    args = parse()
    names = matching(args.patterns or ["*"]) - matching(args.without)
    rows = [row for row in ROWS if row.name in names]
    if args.device:
        rows = [replace(row, device_seed=str(1 if args.seed is None else args.seed)) for row in rows]
    if args.list:
        print("\n".join(f"{row.expected:13}{row.name}" for row in rows))
        return 0
    os.environ["OMP_NUM_THREADS"] = "1"
    exit_on_signals()
    if args.keep:
        args.keep.mkdir(parents=True, exist_ok=True)
    print(HEADER, flush=True)
    found: dict[str, dict[str, Any]] = {}
    cache = None
    if args.results:
        cache = args.results / "clean"
        cache.mkdir(parents=True, exist_ok=True)
        found = earlier_results(args.results, rows)
    rows = [row for row in rows if row.name not in found]
    for result in results(rows, args.jobs, cache, count=args.steps, at=args.at, keep=args.keep and args.keep.resolve()):
        found[result.row.name] = as_json(result)
        print(result.line(), *[result.details()] * bool(args.verbose and result.wrong), sep="\n", flush=True)
        if args.results:
            save_result(args.results, result)
        if args.json:
            args.json.write_text(json.dumps(list(found.values()), indent=1))
    print_summary(list(found.values()), on_device=args.device)
    return int(not all(each["right"] for each in found.values()))


if __name__ == "__main__":
    sys.exit(main())
