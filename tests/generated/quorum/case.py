"""The files and the commands of a program in quorum mode. The folders are those of ``tests.generated.case``."""

from __future__ import annotations

from pathlib import Path

from tests.generated.case import CHECKPOINTS, Job, copy_packages
from tests.generated.quorum.choices import SYNC_EVERY, Program
from tests.generated.quorum.source import source_of


def write_case(program: Program, case: Path) -> None:
    copy_packages(case)
    policy = ["schema_version: 1", "mode: quorum", "workers.preload: true"]
    policy.append(f"checkpoint.interval_steps: {program['interval']}")
    if program["algorithm"] != "ddp":
        policy += [f"quorum.algorithm: {program['algorithm']}", f"quorum.sync_every: {SYNC_EVERY}"]
    (case / "policy.yaml").write_text("\n".join(policy) + "\n")
    (case / "work").mkdir()
    (case / "work" / "train.py").write_text(source_of(program))


def job_of(program: Program, case: Path, port: int) -> Job:
    """Return the job: an agent for each replica, and a standby if a host is lost."""
    hosts = program.replicas + (program["fault"] != "kill")
    torchrun = ["torchrun", f"--nnodes={program.replicas}:{hosts}", "--nproc-per-node=1", "--max-restarts=5"]
    torchrun += ["--rdzv-backend=lm_resiliency", f"--rdzv-endpoint=127.0.0.1:{port}", f"--rdzv-id=seed-{program.seed}"]
    conf = f"--rdzv-conf=policy=../policy.yaml,checkpoints={case / CHECKPOINTS}"
    env = {"FAULTS": program.faults}
    commands = [(env, [*torchrun, f"{conf},node_id=host{host}", "train.py"]) for host in range(hosts)]
    if program["fault"] == "lost_host_late_standby":
        return Job(commands[:-1], late_commands=commands[-1:])
    return Job(commands)


def describe(program: Program, case: Path) -> str:
    """Return the program, and the commands that run it in the folder that ``write_case`` has filled."""
    choices = " ".join(f"{axis}={value}" for axis, value in program.choices.items())
    commands = job_of(program, case, 29400).shell_line("work.log")
    return "\n".join([f"# seed {program.seed}: {choices}", source_of(program), f"cd {case}/work", commands])
