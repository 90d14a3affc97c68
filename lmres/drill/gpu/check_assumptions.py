"""A script that checks assumptions about the GPUs, and prints a ``reports.Checked`` for each.

The arguments are a folder for files, the number of GPUs, and the names of the assumptions. Each rank of each check is a
new process, so that one failure cannot affect the next check. They are forked from this one, which has imported torch
but never uses CUDA.
"""

import importlib
import json
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path

import torch
import torch.distributed as dist

from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from lmres.drill.gpu.assumptions.verdict import AssumptionBroken, CannotCheck
from lmres.drill.gpu.reports import Checked
from lmres.scout.evidence import ABORT_TYPE, abort_message, classify_exception

TIMEOUT_S = 120.0
POLL_S = 0.05
KILL_TIMEOUT_S = 30.0


def run_rank(name: str, rank: int, folder: Path) -> None:
    """Run one rank of a check. An exception leaves its result in the file ``RANK.json``."""
    assumption = ASSUMPTIONS[name]
    os.environ.update(assumption.env)
    os.dup2(os.open(folder / f"{rank}.log", os.O_WRONLY | os.O_CREAT), sys.stderr.fileno())
    try:
        torch.cuda.set_device(rank % torch.cuda.device_count())
        if assumption.ranks > 1:
            store = (folder / "store").as_uri()
            dist.init_process_group(assumption.backend, init_method=store, rank=rank, world_size=assumption.ranks)
        getattr(sys.modules[_module_of(name)], name)()
        if assumption.ranks > 1:
            dist.barrier()
            dist.destroy_process_group()
    except Exception as error:
        detail = str(error).strip().partition("\n")[0]
        if not isinstance(error, AssumptionBroken | CannotCheck):
            detail = f"{type(error).__name__}: {detail}"
        result = Checked(name=name, status="unchecked" if isinstance(error, CannotCheck) else "broken", detail=detail)
        (folder / f"{rank}.json").write_text(json.dumps(asdict(result)))
        os._exit(1)


def _module_of(name: str) -> str:
    return f"lmres.drill.gpu.assumptions.{ASSUMPTIONS[name].module}"


def run_ranks(name: str, folder: Path) -> list[int | None]:
    """Run the ranks of a check until all have ended, one has failed, or the time is up. Return their exit codes."""
    importlib.import_module(_module_of(name))
    context = multiprocessing.get_context("fork")
    ranks = [context.Process(target=run_rank, args=(name, rank, folder)) for rank in range(ASSUMPTIONS[name].ranks)]
    for process in ranks:
        process.start()
    deadline_s = time.monotonic() + TIMEOUT_S
    try:
        while True:
            exit_codes = [process.exitcode for process in ranks]
            if any(exit_codes) or None not in exit_codes or time.monotonic() > deadline_s:
                return exit_codes
            time.sleep(POLL_S)
    finally:
        for process in ranks:
            process.kill()
        for process in ranks:
            process.join(KILL_TIMEOUT_S)


def check(name: str, folder: Path) -> Checked:
    """Run the check of an assumption, with its files in a new ``folder``."""
    folder.mkdir()
    exit_codes = run_ranks(name, folder)
    for rank, code in enumerate(exit_codes):
        if code and (folder / f"{rank}.json").exists():
            return Checked(**json.loads((folder / f"{rank}.json").read_text()))

    if ASSUMPTIONS[name].aborts and exit_codes[0] == -signal.SIGABRT:
        message = abort_message((folder / "0.log").read_text(errors="replace"))
        if message and classify_exception(type_name=ABORT_TYPE, message=message).weight == "secondary":
            return Checked(name=name, status="holds")
        return Checked(name=name, status="broken", detail=f"the message of the abort was read as {message!r}")
    if set(exit_codes) == {0} and not ASSUMPTIONS[name].aborts:
        return Checked(name=name, status="holds")
    if None in exit_codes and not any(exit_codes):
        return Checked(name=name, status="broken", detail=f"the check had no result within {TIMEOUT_S:g} s")
    return Checked(name=name, status="broken", detail=f"the exit codes of the check's ranks are {exit_codes}")


def why_unchecked(name: str, gpus: int, earlier: Mapping[str, Checked]) -> str:
    """Return why an assumption cannot be checked, or an empty string."""
    assumption = ASSUMPTIONS[name]
    if "nccl" in assumption.backend and assumption.ranks > gpus:
        return f"needs {assumption.ranks} GPUs"
    for needed in assumption.needs:
        if needed in earlier and earlier[needed].status == "broken":
            return f"needs {needed}"
    return ""


def main(folder: Path, gpus: int, names: list[str]) -> None:
    results: dict[str, Checked] = {}
    for name in names:
        if reason := why_unchecked(name, gpus, results):
            results[name] = Checked(name=name, status="unchecked", detail=reason)
        else:
            results[name] = check(name, folder / name)
        print("report Checked", json.dumps(asdict(results[name])), flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
