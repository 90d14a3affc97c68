"""Time the commands, the start of a job, and each interface at its usual and at ten times that size.

    python -m benchmarks.interfaces [commands] [start] [files] [tenfold] [--runs 5] [--only NAME ...]

- ``commands``: processor time of each command, as a multiple of that of ``python -c pass``.
- ``start``: from the launch to the first step of one worker, under ``lmres run`` and under plain torchrun. ``path`` is
  the processor time of the main threads that the first step waits for: the prefix, the agent and the worker. Unlike the
  wall-clock time, it does not depend on other load.
- ``files``: processor time of a setup that reads 20,000 small files, under both launchers.
- ``tenfold``: processor time and peak memory of a command. For a training, which fails once and recovers: the processor
  time of its two workers after the import of torch, the time of all processes, and the peak of the largest process.

The variants take turns, and all figures are medians.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from benchmarks.measure import show
from lmres.drill.cluster import wait_until

BIN = Path(sys.executable).parent
LMRES = str(BIN / "lmres")
PROGRAM = str(Path(__file__).with_name("programs") / "sized.py")
TORCHRUN = (str(BIN / "torchrun"), "--standalone", PROGRAM)
POLICY = "schema_version: 1\ncheckpoint.interval_steps: 5\n"
TIMEOUT_S = 600
Figures = dict[str, float]
Variant = Callable[[], Figures]


@contextlib.contextmanager
def started(command: Sequence[str], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command with its output in the file ``log``, and kill what is left of it afterwards."""
    env = os.environ | {"OMP_NUM_THREADS": "1", "XDG_RUNTIME_DIR": str(folder)}
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    with (folder / "log").open("ab") as log:
        process = subprocess.Popen(command, cwd=folder, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield process
    finally:
        if process.returncode is None:
            for each in (*psutil.Process(process.pid).children(recursive=True), process):
                with contextlib.suppress(psutil.NoSuchProcess):
                    each.kill()
            process.wait()


def measure(command: Sequence[str], folder: Path, exit_code: int = 0) -> Figures:
    """Run a command to its end, and return the processor time and the peak memory of it and its children."""
    with started(["timeout", str(TIMEOUT_S), *command], folder) as process:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode != exit_code:
        raise RuntimeError(f"{command} exited with {process.returncode}: {(folder / 'log').read_bytes()[-2000:]!r}")
    return {"cpu_s": usage.ru_utime + usage.ru_stime, "mb": usage.ru_maxrss / 1024}


def medians(variants: Mapping[str, Variant], runs: int) -> dict[str, Figures]:
    results: dict[str, list[Figures]] = {name: [] for name in variants}
    for number in range(runs):
        for name in list(variants)[:: -1 if number % 2 else 1]:
            results[name].append(variants[name]())
    return {
        name: {key: statistics.median(each[key] for each in figures) for key in figures[0]}
        for name, figures in results.items()
    }


def new_folder(top: Path) -> Path:
    return Path(tempfile.mkdtemp(dir=top))


def notes(folder: Path, what: str) -> list[Figures]:
    """Return the times that the program has noted at one point, one entry for each worker."""
    lines = (folder / "times.jsonl").read_text().split("\n")[:-1] if (folder / "times.jsonl").exists() else []
    return [note for note in map(json.loads, lines) if note["what"] == what]


def make_data(folder: Path, count: int, suffix: str) -> None:
    (folder / "data").mkdir()
    for number in range(count):
        (folder / "data" / f"{number}.{suffix}").write_text(json.dumps({"text": f"sample {number} " * 10}))


def make_checkpoint(top: Path, tensors: int) -> Path:
    """Train briefly, and return a folder that has the checkpoint directory ``files`` and the agent's state."""
    folder = top / f"checkpoint-{tensors}"
    if not folder.exists():
        folder.mkdir()
        (folder / "policy.yaml").write_text(POLICY)
        options = ("--id=sized", "--policy=policy.yaml", "--checkpoints=files")
        measure([LMRES, "run", *options, "--", *TORCHRUN, "tensors", str(tensors), "--steps=12", "--fail"], folder)
    return folder


def commands(top: Path, runs: int, _: Sequence[str]) -> None:
    folder = new_folder(top)
    export = f"checkpoints export {make_checkpoint(top, 0)}/files --to export --overwrite"
    lines = {"--help": "--help", "version": "version", "status": "status", "export": export}
    variants = {"python -c pass": lambda: measure([sys.executable, "-c", "pass"], folder)}
    variants |= {name: lambda line=line: measure([LMRES, *line.split()], folder) for name, line in lines.items()}
    variants["import torch"] = lambda: measure([sys.executable, "-c", "import torch"], folder)
    with started([LMRES, "run", "--", *TORCHRUN, "samples", "100000", "--steps=50000"], folder):
        wait_until("the first step", lambda: notes(folder, "first step"), TIMEOUT_S)
        results = medians(variants, runs)
    base_s = results["python -c pass"]["cpu_s"]
    rows = [[name, f"{each['cpu_s']:.3f}", f"{each['cpu_s'] / base_s:.1f}"] for name, each in results.items()]
    show([["command", "processor s", "to python -c pass"], *rows])


def first_step(prefix: Sequence[str], folder: Path, *arguments: str) -> Figures:
    (folder / "times.jsonl").unlink(missing_ok=True)
    start_s = time.time()
    with started([*prefix, *TORCHRUN, *arguments, "--pause"], folder) as process:
        wait_until("the first step", lambda: notes(folder, "first step"), TIMEOUT_S)
        (step,) = notes(folder, "first step")
        launcher = psutil.Process(process.pid)
        everything = [launcher, *launcher.children(recursive=True)]
        worker = psutil.Process(int(step["pid"]))
        path = [each for each in (worker, *worker.parents()) if each in everything]
        main_threads = [thread for each in path for thread in each.threads() if thread.id == each.pid]
        all_s = 0.0
        for each in everything:
            with contextlib.suppress(psutil.NoSuchProcess):  # a helper has ended, and counts for its parent
                all_s += sum(each.cpu_times()[:4])
        return {
            "wall s": step["at_s"] - start_s,
            "path s": sum(thread.user_time + thread.system_time for thread in main_threads),
            "all processes s": all_s,
            "reading s": notes(folder, "read")[0]["cpu_s"] - notes(folder, "start")[0]["cpu_s"],
        }


def compare_launchers(folder: Path, runs: int, arguments: Sequence[str], keys: Sequence[str]) -> list[list[str]]:
    prefixes = {"plain": (), "lmres": (LMRES, "run", "--")}
    variants = {name: lambda words=words: first_step(words, folder, *arguments) for name, words in prefixes.items()}
    plain, ours = medians(variants, runs).values()
    return [[key, f"{plain[key]:.2f}", f"{ours[key]:.2f}", f"{ours[key] / plain[key]:.2f}"] for key in keys]


def start(top: Path, runs: int, _: Sequence[str]) -> None:
    rows = compare_launchers(new_folder(top), runs, ("none", "0"), ("wall s", "path s", "all processes s"))
    show([["to the first step", "torchrun", "lmres run", "ratio"], *rows])


def files(top: Path, runs: int, only: Sequence[str]) -> None:
    for case, suffix in (("files", "txt"), ("json", "json")):
        if not only or case in only:
            folder = new_folder(top)
            make_data(folder, 20_000, suffix)
            rows = compare_launchers(folder, runs, (case, "20000"), ("reading s", "path s"))
            show([[f"20,000 files .{suffix}", "torchrun", "lmres run", "ratio"], *rows])


def training(case: str) -> Callable[[Path, int], Figures]:
    def run(top: Path, size: int) -> Figures:
        folder = new_folder(top)
        (folder / "policy.yaml").write_text(POLICY)
        if case == "files":
            make_data(folder, size, "txt")
        figures = measure([LMRES, "run", "--policy=policy.yaml", "--", *TORCHRUN, case, str(size), "--fail"], folder)
        (events,) = folder.glob("lmres-*/events.jsonl")
        (recovery,) = (json.loads(line) for line in events.open() if '"recovery_completed"' in line)
        if recovery["level"] != "exact":
            raise RuntimeError(f"{case} {size}: {recovery}")
        figures["workers_s"] = notes(folder, "failure")[0]["cpu_s"] + notes(folder, "end")[0]["cpu_s"]
        shutil.rmtree(folder)
        return figures

    return run


def policy_check(top: Path, keys: int) -> Figures:
    folder = new_folder(top)
    (folder / "policy.yaml").write_text("schema_version: 1\n" + "".join(f"key_{i}: 1\n" for i in range(keys)))
    return measure([LMRES, "policy", "check", "policy.yaml"], folder, exit_code=64)


def with_incidents(line: str) -> Callable[[Path, int], Figures]:
    """Repeat the events of a real recovery, each time with a later generation, and run a command on them."""

    def run(top: Path, count: int) -> Figures:
        folder = new_folder(top)
        (source,) = make_checkpoint(top, 0).glob("lmres-*/events.jsonl")
        events = [event for event in map(json.loads, source.open()) if event.get("action") not in ("start", "stop")]
        with (folder / "events.jsonl").open("w") as file:
            for number in range(count):
                for event in events:
                    later = {key: event[key] + number for key in event if key.endswith("generation")}
                    later |= {"time": event["time"] + 1000 * number, "plan_id": f"g{number + 2}"}
                    print(json.dumps(event | later), file=file)
        return measure([LMRES, *line.split()], folder)

    return run


def on_checkpoint(action: str) -> Callable[[Path, int], Figures]:
    return lambda top, tensors: measure([LMRES, "checkpoints", *action.split()], make_checkpoint(top, tensors))


def list_steps(top: Path, count: int) -> Figures:
    folder = new_folder(top)
    *_, step = sorted(make_checkpoint(top, 0).glob("files/*/step-*"))
    for number in range(count):
        shutil.copytree(step, folder / "files" / step.parent.name / f"step-{number:012d}-g000001")
    return measure([LMRES, "checkpoints", "list", "files"], folder)


INTERFACES: dict[str, tuple[str, int, Callable[[Path, int], Figures]]] = {
    "policy": ("policy check: unknown keys", 40, policy_check),
    "incidents": ("incidents --html: recoveries", 100, with_incidents("incidents --events . --html page.html")),
    "report": ("report: recoveries", 100, with_incidents("report --events .")),
    "list": ("checkpoints list: steps", 100, list_steps),
    "verify": ("checkpoints verify: tensors", 1000, on_checkpoint("verify files")),
    "export": ("checkpoints export: tensors", 1000, on_checkpoint("export files --to export --overwrite")),
    "simulate": ("simulate: nodes", 128, lambda top, nodes: measure([LMRES, "simulate", f"--nodes={nodes}"], top)),
    "tensors": ("training: parameter tensors", 1000, training("tensors")),
    "losses": ("training: losses in a list", 100_000, training("losses")),
    "samples": ("training: samples in the dataset", 100_000, training("samples")),
    "slow": ("training: ms for each sample", 20, training("slow")),
    "files": ("training: files that the setup reads", 2000, training("files")),
    "outputs": ("training: files that a step writes", 150, training("outputs")),
    "print": ("training: MB a second printed", 10, training("print")),
    "exception": ("training: MB in an exception", 5, training("exception")),
}


def tenfold(top: Path, runs: int, only: Sequence[str]) -> None:
    rows = [["interface", "size", "processor s", "ratio", "workers s", "ratio", "MB", "ratio"]]
    for name in only or INTERFACES:
        label, size, run = INTERFACES[name]
        variants = {str(each): lambda each=each, run=run: run(top, each) for each in (size, 10 * size)}
        usual, large = medians(variants, runs).values()
        row = [label, f"{size:,} -> {10 * size:,}"]
        for key, digits in (("cpu_s", 2), ("workers_s", 2), ("mb", 0)):
            if key in usual:
                row += [f"{usual[key]:.{digits}f} -> {large[key]:.{digits}f}", f"{large[key] / usual[key]:.1f}"]
            else:
                row += ["-", "-"]
        rows.append(row)
        print(*row, sep=" | ", flush=True)
    show(rows)


PARTS = {part.__name__: part for part in (commands, start, files, tenfold)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)} (default: all)")
    parser.add_argument("--runs", type=int, default=5, help="of each variant")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME", help=f"of {', '.join(INTERFACES)}")
    options = parser.parse_args()
    if unknown := set(options.parts) - PARTS.keys():
        parser.error(f"unknown parts: {', '.join(sorted(unknown))}")
    with tempfile.TemporaryDirectory(prefix="lmres-sizes-") as top:
        for name in options.parts or PARTS:
            PARTS[name](Path(top), options.runs, options.only)


if __name__ == "__main__":
    main()
