"""Run the programs of the corpus clean and with a failure, and print a row for each. README.md explains the table.

The exit code is 1 if a row is worse than expected.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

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
    add("--steps", type=int, default=0, metavar="N", help="try N steps of each row, or N runs under an agent")
    add(
        "--at", type=int, action="append", default=[], metavar="STEP", help="resume from it; under an agent, kill there"
    )
    add("-v", "--verbose", action="store_true", help="print the differences and the standard error of wrong rows")
    add("--keep", type=Path, metavar="FOLDER", help="keep the folders of the runs there")
    add("--jobs", type=int, default=1, metavar="N", help="rows at a time")
    add("--json", type=Path, metavar="FILE", help="write all attempts to this file")
    args = parser.parse_args()
    for pattern in (*args.patterns, *args.without):
        if not matching([pattern]):
            parser.error(f"no row matches {pattern!r}; --list prints their names")
    return args


def matching(patterns: Sequence[str]) -> set[str]:
    names, found = {row.name for row in ROWS}, set()
    for pattern in patterns:
        found |= {name for name in names if fnmatchcase(name, pattern)} or {name for name in names if pattern in name}
    return found


def work(waiting: Any, done: Any, given: dict[str, Any]) -> None:
    exit_on_signals()
    with Bench() as bench:
        while (row := waiting.get(timeout=ROW_S)) is not None:
            done.put(run(bench, row, **given))


def results(rows: Sequence[Row], jobs: int, **given: Any) -> Iterator[Result]:
    if jobs <= 1:
        with Bench() as bench:
            yield from (run(bench, row, **given) for row in rows)
        return
    context = multiprocessing.get_context("spawn")
    waiting, done = context.Queue(), context.Queue()
    waiting.cancel_join_thread()
    for row in (*rows, *[None] * jobs):
        waiting.put(row)
    from tests.corpus.__main__ import work  # a spawned process finds it only under this name

    workers = [context.Process(target=work, args=(waiting, done, given)) for _ in range(jobs)]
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


def main() -> int:
    args = parse()
    names = matching(args.patterns or ["*"]) - matching(args.without)
    rows = [row for row in ROWS if row.name in names]
    if args.list:
        print("\n".join(f"{row.expected:13}{row.name}" for row in rows))
        return 0
    os.environ["OMP_NUM_THREADS"] = "1"
    exit_on_signals()
    if args.keep:
        args.keep.mkdir(parents=True, exist_ok=True)
    print(HEADER, flush=True)
    found = []
    for result in results(rows, args.jobs, count=args.steps, at=args.at, keep=args.keep and args.keep.resolve()):
        found.append(result)
        print(result.line(), *[result.details()] * bool(args.verbose and result.wrong), sep="\n", flush=True)
        if args.json:
            args.json.write_text(json.dumps([as_json(each) for each in found], indent=1))
    wrong, skipped = sum(bool(each.wrong) for each in found), sum(bool(each.skipped) for each in found)
    bitwise = sum(each.is_bitwise for each in found)
    print(f"{len(found)} rows: {bitwise} bitwise, {wrong} worse than expected, {skipped} skipped")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
