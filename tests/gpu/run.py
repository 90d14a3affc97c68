"""The command behind ``tests/gpu.sh``: runs each part in a process of its own, and prints a table in Markdown.

Imports only the standard library: what else is needed may be missing on the machine. ``Site`` makes a folder that looks
as if this package and the missing ones were installed there.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
WHEELS = ROOT / ".wheels"
TOTAL_S = 900.0
"""For all parts but ``cases``, which has its own limit."""
SLOWER_WITHOUT = 4
"""Without a GPU the machine may be any, and busy: the limits are so many times as long."""
SIZES_GB = (1.0, 20.0)
SIMULATED_GB = (0.004,)
LAST_LINES = 40
CLEANUP_S = 15.0
NEEDED = {
    "cryptography": "cryptography",
    "cffi": "cffi",
    "pycparser": "pycparser",
    "msgspec": "msgspec",
    "psutil": "psutil",
    "ruamel": "ruamel.yaml",
    "tenacity": "tenacity",
    "xxhash": "xxhash",
    "pynvml": "nvidia-ml-py",
}
"""Modules, and the packages that they come from."""
FOR_CASES = {name: name for name in ("pytest", "iniconfig", "packaging", "pluggy")} | {
    "pygments": "Pygments",
    "yaml": "PyYAML",
}
PLATFORMS = [f"manylinux_2_{minor}_x86_64" for minor in (28, 27, 17, 12, 5)] + ["manylinux2014_x86_64"]
PARTS = {
    "machine": 90, "health": 30, "assumptions": 300, "state": 170, "replay": 60, "graph": 180, "training": 300,
    "quorum": 180, "cases": 1800,
}  # fmt: skip
"""Each with the seconds it may take; ``state`` is run for each size, and as Megatron runs, with one connection."""
NEED_CUDA = ("health", "assumptions", "graph", "cases")
SIMULATED = ("assumptions", "state", "replay", "graph", "training", "cases")
ROW = "row: "
"""Begins a line of a part's output that belongs in the table."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="tests/gpu.sh")
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)} (default: all)")
    parser.add_argument("--gb", type=float, action="append", help="size of the training state (default: 1 and 20)")
    without = parser.add_mutually_exclusive_group()
    without.add_argument("--cpu", action="store_true", help="without a GPU, as far as it makes sense")
    without.add_argument("--simulated", action="store_true", help="on the simulated device, whose times say nothing")
    parser.add_argument("--pack", nargs="?", const=WHEELS, type=Path, metavar="DIR", help="fetch missing packages")
    parser.add_argument("--python", default="3.12", help="with --pack: the Python of the other machine")
    options = parser.parse_args()
    unknown = sorted(set(options.parts) - set(PARTS))
    if unknown:
        parser.error(f"no part is called {', '.join(unknown)}: there are {', '.join(PARTS)}")
    if options.pack is not None:
        return pack(options.pack, options.python)
    with tempfile.TemporaryDirectory(prefix="lmres-gpu-") as folder:
        return run(options, Path(folder))


def pack(folder: Path, python: str) -> int:
    """Wheels for x86-64, of the versions that are tested."""
    pins = dict(re.findall(r"^([\w-]+)==([\w.]+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE))
    command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--only-binary=:all:"]
    command += [f"--python-version={python}", "--implementation=cp", *(f"--platform={p}" for p in PLATFORMS)]
    packages = (NEEDED | FOR_CASES).values()
    command += ["-d", str(folder), *(f"{name}=={pins[name]}" if name in pins else name for name in packages)]
    status = subprocess.run(command, check=False).returncode
    size = sum(wheel.stat().st_size for wheel in folder.glob("*.whl")) if folder.exists() else 0
    print(f"{folder}: {size / 1e6:.1f} MB for Python {python}" if status == 0 else "the packages were not fetched")
    return status


def make_site(folder: Path) -> Path:
    """A folder for PYTHONPATH in which this package, its entry point and missing packages are installed."""
    site = folder / "site"
    site.mkdir()
    (site / "lmres").symlink_to(ROOT / "lmres")
    entry = re.search(
        r'^\[project\.entry-points\."(.+)"\]\n(.+) = "(.+)"$', (ROOT / "pyproject.toml").read_text(), re.M
    )
    assert entry is not None, "pyproject.toml names no entry point"
    about = site / "lmres-0.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: lmres\nVersion: 0\n")
    (about / "entry_points.txt").write_text("[{}]\n{} = {}\n".format(*entry.groups()))
    for module, package in (NEEDED | FOR_CASES).items():
        if importlib.util.find_spec(module) is None:
            stem = re.sub("[-.]", "_", package).lower()
            for wheel in WHEELS.glob("*.whl") if WHEELS.exists() else ():
                if wheel.name.lower().startswith(f"{stem}-"):
                    zipfile.ZipFile(wheel).extractall(site)
    return site


def run(options: argparse.Namespace, folder: Path) -> int:
    site = make_site(folder)
    path = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))
    env = {**os.environ, "PYTHONPATH": path, "PYTHONUNBUFFERED": "1", "TMPDIR": str(folder)}
    slower = SLOWER_WITHOUT if options.cpu or options.simulated else 1
    given = {"cpu": options.cpu, "simulated": options.simulated}
    began_s = time.monotonic()
    problems: dict[str, str] = {}
    if options.simulated:
        print("The device is simulated, so no time below says anything about a GPU.\n")
    print("| part | what | result |\n| --- | --- | --- |", flush=True)
    for title, name, limit_s, extra in chosen(options):
        left_s = limit_s * slower if name == "cases" else began_s + TOTAL_S * slower - time.monotonic()
        problem, last_lines = one(title, name, folder, env, min(limit_s * slower, left_s), {**given, **extra})
        if problem:
            problems[title] = last_lines
            show(title, "**FAILED**", problem)
    for title, last_lines in problems.items():
        print(f"\n{title}:\n\n{last_lines}")
    took = f"in {time.monotonic() - began_s:.0f} s"
    print(f"\nFAILED {took}: {'; '.join(problems)}" if problems else f"\nall parts worked, {took}")
    return int(bool(problems))


def show(*cells: str) -> None:
    print("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |", flush=True)


def chosen(options: argparse.Namespace) -> Iterator[tuple[str, str, float, dict[str, Any]]]:
    """Title, part, seconds and options of each run."""
    for name, limit_s in PARTS.items():
        if options.parts and name not in options.parts:
            continue
        if (options.cpu and name in NEED_CUDA) or (options.simulated and name not in SIMULATED):
            show(name, "not run", "needs a GPU")
        elif name == "state":
            sizes = options.gb or (SIMULATED_GB if options.simulated else SIZES_GB)
            for gb in sizes:
                yield f"state of {gb:g} GB", name, limit_s, {"gb": gb}
            if not options.cpu:
                yield "state with one connection", name, limit_s, {"gb": min(sizes), "has_one_connection": True}
        else:
            yield name, name, limit_s, {}


def one(
    title: str, name: str, folder: Path, env: dict[str, str], limit_s: float, options: dict[str, Any]
) -> tuple[str, str]:
    """Run a part, and print its rows as they come. Return why it failed, and the last lines of its other output."""
    if limit_s <= 0:
        return "no time was left for it", ""
    log = folder / f"{title}.log"
    command = [sys.executable, "-m", f"tests.gpu.{name}", json.dumps({**options, "folder": str(folder)})]
    with log.open("a") as errors:
        process = subprocess.Popen(
            command, cwd=ROOT, env=env, stdout=subprocess.PIPE, stderr=errors, text=True, start_new_session=True
        )
        timer = signal.signal(signal.SIGALRM, lambda number, frame: os.killpg(process.pid, signal.SIGKILL))
        signal.setitimer(signal.ITIMER_REAL, limit_s)
        try:
            assert process.stdout is not None
            for line in process.stdout:
                if line.startswith(ROW):
                    show(title, *line.removeprefix(ROW).rstrip().split("\t"))
                else:
                    print(line, end="", file=errors, flush=True)
            status = process.wait()
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, timer)
            if process.poll() is None:
                stop(process)
    if status == 0:
        return "", ""
    lines = "\n".join(f"    {line}" for line in log.read_text(errors="replace").splitlines()[-LAST_LINES:])
    return "it took too long" if status == -signal.SIGKILL else f"exit code {status}", lines


def stop(process: subprocess.Popen[str]) -> None:
    """End a part after Ctrl-C. SIGTERM lets it kill its agents, which are not in its process group."""
    os.killpg(process.pid, signal.SIGTERM)
    try:
        process.wait(CLEANUP_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main())
