"""Run ``lmres rehearse`` on generated programs. They are right, so any other verdict is a false alarm.

Every tenth seed is made noisy, in turn by a missing seed, by the last bits of its gradients, and by times in its files.
"""

from __future__ import annotations

import functools
import json
import time
from collections.abc import Mapping
from pathlib import Path

from tests.e2e.kit.rehearsing import forked_torchrun
from tests.generated import case as restart_case
from tests.generated import choices, snippets
from tests.generated.choices import Program
from tests.generated.runner import Result, Runner, python_of
from tests.generated.source import source_of

TIMEOUT_S = 900
NOISE = {
    "seed": ("torch.manual_seed(SEED)", "torch.seed()"),
    "kernels": (
        "def report(text):",
        "def disturb(module, inputs, output):\n"
        "    if isinstance(module, nn.Linear) and output.requires_grad:\n"
        "        output.register_hook(lambda gradient: gradient * (1 + (os.urandom(1)[0] % 3 - 1) * 2**-22))\n\n\n"
        "nn.modules.module.register_module_forward_hook(disturb)\n\n\ndef report(text):",
    ),
    "times": (
        "def report(text):",
        "def report(text):\n"
        "    import time\n\n"
        '    with open(f"rank{RANK}.log", "a") as file:\n'
        '        file.write(f"{time.ctime()} {os.getpid()} {text}\\n")',
    ),
}
"""A part of every program's source, and what takes its place."""
_WITHOUT_FAULTS = {"fault": "kill", "second_fault": "none", "own_fault": "none", "interval": "auto"}
"""The rehearsal chooses the faults. ``site-packages/faults.py`` does nothing without its variable."""


def draw(seed: int, fixed: Mapping[str, str]) -> Program:
    program = choices.draw(seed, {**_WITHOUT_FAULTS, **fixed})
    if program.expected_stop:
        program = choices.draw(seed, {**_WITHOUT_FAULTS, **fixed, "library": "none"})
    noise = "none" if seed % 10 else list(NOISE)[seed // 10 % len(NOISE)]
    return Program(seed, {**program.choices, "noise": noise})


def write_case(program: Program, case: Path) -> None:
    source = source_of(program)
    if program["noise"] != "none":
        old, new = NOISE[program["noise"]]
        assert old in source
        source = source.replace(old, new)
    restart_case.write_case(program, case, source)


def _arguments(program: Program, case: Path) -> list[str]:
    torchrun = ["torchrun", "--standalone", f"--nproc-per-node={program['ranks']}"]
    worker = ["--no-python", "bash", "train.sh"] if snippets.FOLDERS[program["folder"]].wrapper else ["train.py"]
    return ["rehearse", "--json", "--policy=../policy.yaml", f"--logs={case}/logs", "--", *torchrun, *worker]


def describe(program: Program, case: Path) -> str:
    command = " ".join(["lmres", *_arguments(program, case)])
    return "\n".join([(case / "work" / "train.py").read_text(), f"cd {case}/work", command])


def _rehearse(runner: Runner, program: Program, case: Path) -> int:
    python = python_of(program.origin.layer)
    with (
        forked_torchrun(case / "bin", functools.partial(runner.start, origin=program.origin), python) as option,
        (case / "out").open("w") as out,
        (case / "err").open("w") as err,
    ):
        env = runner.env | {"PATH": f"{case}/bin:{python.parent}:{runner.env['PATH']}"}
        name, *options = _arguments(program, case)
        words = ["-m", "lmres.cli.main", name, option, *options]
        process = runner.start(words, env, out.fileno(), err.fileno(), folder=case / "work")
        try:
            return process.wait(TIMEOUT_S)
        finally:
            process.kill()


def run(runner: Runner, program: Program, case: Path) -> Result:
    write_case(program, case)
    began_s = time.monotonic()
    exit_code = _rehearse(runner, program, case)
    report = json.loads((case / "out").read_text() or json.dumps({"error": (case / "err").read_text()}))
    seconds = round(time.monotonic() - began_s, 1)
    if "error" in report:
        return Result(program.seed, program.choices, "invalid", [report["error"]], [], seconds)

    summary = [f"{report['verdict']} after {report['runs']} runs", *(fault["kind"] for fault in report["faults"])]
    # A program may also be noisy by itself, as with a date in its folder's name.
    is_right = exit_code == 0 and (program["noise"] == "none" or report["verdict"] == "within_noise")
    if program["noise"] in ("none", "times") and report["noise"]:
        is_right = False
    details = [
        f"{name}: {report[name]}" for name in ("difference", "different_files", "stopped", "noise") if report[name]
    ]
    return Result(program.seed, program.choices, "equal" if is_right else "different", details, summary, seconds)
