"""Read a job's hosts and its name from the variables of Slurm, Kubeflow or SkyPilot."""

import itertools
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass

from lmres.errors import ConfigError
from lmres.policy.messages import shown
from lmres.rendezvous.options import DEFAULT_PORT

MAX_HOSTS = 100_000
SLURM_PORTS = range(20_000, 28_000, 2)
"""Jobs may share a host, so the port follows from the job's number. A member of etcd needs the next one too."""
_RANGES = r"\[(\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*)\]"
_HOSTS = rf"(?:[\w.-]|{_RANGES})+"


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """A job in which ``count`` hosts run the command. ``hosts``: the first ones, as far as they are known. ``index``,
    ``node``: the number and the name of this one. ``name`` stays the same if the scheduler starts the job again."""

    scheduler: str = ""
    name: str = ""
    count: int = 1
    hosts: tuple[str, ...] = ()
    port: int = DEFAULT_PORT
    index: str = ""
    node: str = ""


def job_in(env: Mapping[str, str]) -> Job:
    """Return the job of a process with these variables. Raises ConfigError."""
    if addresses := tuple(env.get("SKYPILOT_NODE_IPS", "").split()):  # first, since SkyPilot may run on Slurm
        name, index = env.get("SKYPILOT_TASK_ID", ""), env.get("SKYPILOT_NODE_RANK", "")
        return Job(scheduler="SkyPilot", name=name, count=len(addresses), hosts=addresses, index=index)
    if (name := env.get("SLURM_JOB_ID", "")).isdecimal():
        listed = env.get("SLURM_STEP_NODELIST") or env.get("SLURM_JOB_NODELIST") or env.get("SLURM_NODELIST")
        hosts = expand(listed) if listed and _is_task_of_srun(env) else ()
        return Job(
            scheduler="Slurm",
            name=name,
            count=len(hosts) or 1,
            hosts=hosts,
            port=SLURM_PORTS[int(name) % len(SLURM_PORTS)],
            index=env.get("SLURM_NODEID", ""),
            node=env.get("SLURMD_NODENAME", ""),
        )
    first, nodes = env.get("PET_MASTER_ADDR", ""), env.get("PET_NNODES", "").rpartition(":")[2]
    if nodes.isdecimal() and (pod := re.fullmatch(r"([\w.-]+)-0(\.[\w.-]+)?", first)):
        # Kubeflow Trainer numbers its pods: JOB-node-0-INDEX.JOB. The older operator names only the first one.
        hosts = tuple(f"{pod[1]}-{index}{pod[2]}" for index in range(min(3, int(nodes)))) if pod[2] else (first,)
        return Job(scheduler="Kubeflow", name=first, count=int(nodes), hosts=hosts, index=env.get("PET_NODE_RANK", ""))
    return Job()


def _is_task_of_srun(env: Mapping[str, str]) -> bool:
    """A batch script and an interactive shell have most of a task's variables, but run only once."""
    has_rank = "SLURM_PROCID" in env or "SLURM_NODEID" in env
    is_task = "SLURM_STEP_NODELIST" in env or (has_rank and env.get("ENVIRONMENT") != "BATCH")
    return is_task and not ("SLURM_PTY_PORT" in env and os.isatty(0))  # the tasks of its sruns inherit the variable


def expand(listed: str) -> tuple[str, ...]:
    """Return the hosts in one of Slurm's lists, such as ``gpu[08-10,12],big``. Raises ConfigError."""
    if not re.fullmatch(rf"{_HOSTS}(?:,{_HOSTS})*", listed):
        raise ConfigError(f"Slurm's list of nodes: found {shown(listed)}; expected one such as gpu[08-10,12]")
    hosts: list[str] = []
    for group in re.finditer(_HOSTS, listed):
        parts = [_numbers(part) if i % 2 else [part] for i, part in enumerate(re.split(_RANGES, group[0]))]
        hosts += itertools.islice(map("".join, itertools.product(*parts)), MAX_HOSTS - len(hosts))
    return tuple(hosts)


def _numbers(ranges: str) -> list[str]:
    ends = [(part.partition("-")[0], part.rpartition("-")[2]) for part in ranges.split(",")]
    return [str(n).zfill(len(first)) for first, last in ends for n in range(int(first), int(last) + 1)[:MAX_HOSTS]]


def check_one_task(env: Mapping[str, str]) -> None:
    """Raise ConfigError if srun or mpirun has started this command more than once on a host."""
    found = {"mpirun": env.get("OMPI_COMM_WORLD_LOCAL_SIZE") or env.get("MPI_LOCALNRANKS") or ""}
    if _is_task_of_srun(env):
        names = ("SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE", "SLURM_NTASKS_PER_NODE")
        least = int(rank) + 1 if (rank := env.get("SLURM_LOCALID", "")).isdecimal() else 1
        found["srun"] = next(filter(None, map(env.get, names)), str(least))
    for launcher, counts in found.items():
        tasks = max(map(int, re.findall(r"(?:^|,)(\d{1,9})", counts)), default=1)  # such as 8(x2),4
        if tasks > 1:
            one = "srun --ntasks-per-node=1" if launcher == "srun" else "mpirun -N 1"
            raise ConfigError(
                f"{launcher} has started {tasks} tasks on a host, but lmres run must run once on each, and start the "
                f"workers itself. Use: {one} lmres run --nproc-per-node={tasks} -- python PROGRAM"
            )
