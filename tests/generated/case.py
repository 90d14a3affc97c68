"""The files and the commands of a generated program.

CASE/data, CASE/site-packages    what the program reads and imports
CASE/clean, CASE/work            the working directories of the run without lmres, and of the run with the fault
"""

from __future__ import annotations

import random
import shlex
import shutil
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.kit.own_faults import FOLDER_VARIABLE, OwnFaults
from tests.generated import snippets
from tests.generated.choices import ENDINGS, STEPS, Program
from tests.generated.libraries import LIBRARIES
from tests.generated.oracle import SET_ASIDE
from tests.generated.source import BATCH, FEATURES, source_of

CHECKPOINTS = "lmres-checkpoints"
SET_ASIDE_LINK = "set-aside-state"
"""Points to the state that a job without a checkpoint directory has left, for the next job."""
DEADLINE = "SLURM_JOB_END_TIME"
FIRST_FAULT = "fired/0"
"""Exists once the first fault has occurred."""
OWN_FAULT = "own-fault"
LATE_S = 2
AUTO_STEP_S = 0.1
"""The duration of the steps before the first fault under the automatic interval, which is a time."""
_ROWS = 2 * STEPS * BATCH + 16

Command = tuple[dict[str, str], list[str]]


@dataclass(frozen=True)
class Job:
    """Commands that run at the same time, one for each host or rank.

    Attributes:
        commands: The variables and the words of each command.
        time_limit_s: The time from the start to the job's deadline, if it has one.
        late_commands: Commands that start ``LATE_S`` seconds after the first fault.
    """

    commands: list[Command] = field(default_factory=list)
    time_limit_s: int | None = None
    late_commands: list[Command] = field(default_factory=list)

    def shell_line(self, log: str) -> str:
        limit = [f"{DEADLINE}=$(($(date +%s) + {5 * self.time_limit_s}))"] if self.time_limit_s else []  # starts cold
        lines = [
            " ".join([*limit, *(f"{name}={shlex.quote(value)}" for name, value in env.items()), shlex.join(words)])
            + f" >> ../{log} 2>&1"
            for env, words in (*self.commands, *self.late_commands)
        ]
        if self.late_commands:
            wait = f"until [ -e ../{FIRST_FAULT} ]; do sleep 0.1; done; sleep {LATE_S}"
            lines[len(self.commands)] = f"{wait}\n{lines[len(self.commands)]}"
        return lines[0] if len(lines) == 1 else " &\n".join([*lines, "wait"])


def copy_packages(case: Path) -> None:
    shutil.copytree(Path(__file__).with_name("site-packages"), case / "site-packages")


def write_case(program: Program, case: Path, source: str = "") -> None:
    """Fill the folder of a case. ``source`` takes the place of the generated text of the program."""
    copy_packages(case)
    (case / "data").mkdir()
    chance = random.Random(program.seed)
    rows = []
    for _ in range(_ROWS):
        features = [chance.gauss(0, 1) for _ in range(FEATURES)]
        label = 0.5 * features[0] + chance.gauss(0, 1)  # noisy, so that any epoch can be the best
        rows.append(",".join(f"{number:.3f}" for number in (*features, label)))
    (case / "data" / "train.csv").write_text("\n".join(rows) + "\n")

    # Preloading lets the first workers be forked too. It has no effect on a recovery.
    policy = ["schema_version: 1", "workers.preload: true", LIBRARIES[program["library"]].policy]
    if program["interval"] != "auto":
        policy.append(f"checkpoint.interval_steps: {program['interval']}")
    if program["form"] == "declared":
        policy.append("workers.resume: declared")
    if program["own_fault"] != "none":
        kind, _, always = program["own_fault"].partition("_")
        rank = random.Random(f"{program.seed} own fault").choice([None, int(program["ranks"]) - 1])
        OwnFaults(case / OWN_FAULT).plant(program["phase"], kind, always=bool(always), rank=rank)
        if kind == "stalls":
            policy.append("detection.hang_timeout_s: 6")  # a large checkpoint may take half of that on a busy host
    (case / "policy.yaml").write_text("".join(f"{line}\n" for line in policy if line))
    for name in ("clean", "work"):
        (case / name).mkdir()
        (case / name / "train.py").write_text(source or source_of(program))
        if wrapper := snippets.FOLDERS[program["folder"]].wrapper:
            (case / name / "train.sh").write_text(f"set -eo pipefail\n{wrapper}\n")
        if program["folder"] == "backup":
            (case / name / "out").mkdir()
            (case / name / "out" / "result.txt").write_text("of an earlier experiment\n")


def _has_wrapper(program: Program) -> bool:
    return bool(snippets.FOLDERS[program["folder"]].wrapper)


def clean_job(program: Program, port: int) -> Job:
    """Return the job without lmres and without the fault."""
    words = ["bash", "train.sh"] if _has_wrapper(program) else ["python", "train.py"]
    return plain_job(words, int(program["ranks"]), port)


def plain_job(words: list[str], ranks: int, port: int) -> Job:
    """Return a job that runs a command as each rank, without an agent."""
    group = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port)}
    return Job([({"RANK": str(rank), **group}, words) for rank in range(ranks)])


def jobs_of(program: Program, case: Path, port: int) -> list[Job]:
    """Return the jobs under lmres. Each starts when the one before has ended."""
    has_next_job = any(action in ENDINGS for action in program.actions)
    directory = str(case / CHECKPOINTS) if program["directory"] == "yes" else None
    limits = (5, 3600) if program["fault"] == "deadline" else (None, None)
    jobs = [Job(_commands(program, case, port, directory, has_id=has_next_job), limits[0])]
    if has_next_job:
        if program["files"] == "cache" and not _has_wrapper(program):
            jobs = [Job([(env, [*words, "first"]) for env, words in jobs[0].commands], limits[0])]
        directory = directory or str(case / SET_ASIDE_LINK)
        commands = _commands(program, case, port + 1, directory, has_id=True)
        if program["fault"] == "deadline":  # which may have passed before the first job reached its fault
            commands = [(env | {"FAULTS": "none"}, words) for env, words in commands]
        jobs.append(Job(commands, limits[1]))
    return jobs


def _commands(program: Program, case: Path, port: int, directory: str | None, *, has_id: bool) -> list[Command]:
    worker = ["--no-python", "bash", "train.sh"] if _has_wrapper(program) else ["train.py"]
    run_id = f"seed-{program.seed}"
    env = {"FAULTS": program.faults}
    if program["interval"] == "auto":
        env["STEP_S"] = str(AUTO_STEP_S)
    if program["own_fault"] != "none":
        env[FOLDER_VARIABLE] = str(case / OWN_FAULT)
    ranks = int(program["ranks"])
    if program["launcher"] == "lmres_run":
        options = ["--policy=../policy.yaml"]
        if has_id:
            options.append(f"--id={run_id}")
        if directory:
            options.append(f"--checkpoints={directory}")
        if "stop" in program.actions:
            env["STOP"] = f"--rdzv-id={run_id}"
        torchrun = ["torchrun", "--standalone", f"--nproc-per-node={ranks}"]
        return [(env, ["lmres", "run", *options, "--", *torchrun, *worker])]

    address = [f"--rdzv-endpoint=127.0.0.1:{port}", f"--rdzv-id={run_id}"]
    if "stop" in program.actions:
        env["STOP"] = " ".join(address)
    conf = "policy=../policy.yaml" + (f",checkpoints={directory}" if directory else "")
    active = ranks if program["fault"] == "lost_host" else 1
    hosts = active + 1 if program.loses_host else 1
    if program["fault"] == "standby_has_other_data":
        conf += ",join_timeout=10"  # no other host will come
    torchrun = ["torchrun", f"--nnodes={active}:{hosts}", f"--nproc-per-node={ranks // active}", "--max-restarts=5"]
    torchrun += ["--rdzv-backend=lm_resiliency", *address]
    return [(env, [*torchrun, f"--rdzv-conf={conf},node_id=host{host}", *worker]) for host in range(hosts)]


def describe(program: Program, case: Path) -> str:
    """Return the program, and the commands that run it in the folder that ``write_case`` has filled."""
    choices = " ".join(f"{axis}={value}" for axis, value in program.choices.items())
    parts = [f"# seed {program.seed}: {choices}"]
    if program.expected_stop:
        parts.append(f"# The run may stop, because {program.expected_stop}.")
    if program.origin.layer:
        parts.append(f"# The commands must be those of the layer {program.origin.layer}.")
    if program.origin.imported:
        parts.append(f"# The fault of lmres needs a sitecustomize that imports {', '.join(program.origin.imported)}.")
    parts.append(source_of(program))
    if wrapper := snippets.FOLDERS[program["folder"]].wrapper:
        parts += ["# train.sh", wrapper, ""]
    parts += [f"cd {case}/clean", clean_job(program, 29500).shell_line("clean.log"), f"cd {case}/work"]
    for number, job in enumerate(jobs_of(program, case, 29400)):
        if number and program["directory"] == "no":
            parts.append(f"ln -s {case}/work/{SET_ASIDE}/* {case / SET_ASIDE_LINK}")
        parts.append(job.shell_line("work.log"))
    return "\n".join(parts)
