"""Detect the current job's name and hosts from the environment variables of its scheduler or cloud platform."""

import itertools
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from lmres.errors import ConfigError
from lmres.policy.messages import format_value
from lmres.store import DEFAULT_TCP_PORT

MAX_HOSTS = 100_000
SLURM_PORTS = range(20_000, 28_000, 2)
"""Store ports for Slurm jobs, indexed by job and step id because jobs may share a host.

Only every second port is used, because etcd also needs the following port.
"""
STEP_STRIDE = 1009
"""The offset into ``SLURM_PORTS`` per job step, which keeps a job's steps off the ports of the next jobs."""
SAGEMAKER_PORT = 7777
RANK_VARIABLES = "WORLD_SIZE and RANK"
"""The value of ``Job.scheduler`` on platforms that set only the variables for ``init_method="env://"``."""
_RANGES = r"\[(\d{1,9}(?:-\d{1,9})?(?:,\d{1,9}(?:-\d{1,9})?)*)\]"
_HOSTS = rf"(?:[\w.-]|{_RANGES})+"


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """The scheduler job that this process belongs to. The defaults describe a single task without a scheduler.

    Attributes:
        scheduler: The name of the scheduler, as shown in messages.
        name: An identifier of the job that stays the same when the scheduler restarts it.
        count: The number of tasks that run the command.
        tasks_per_host: The maximum number of tasks on one host.
        hosts: The job's hosts in order. Some schedulers reveal only the first few, or none.
        port: A store port on which all tasks agree.
        index: The index of this task.
        node: The scheduler's name for this host, if the host runs only one task.
        allocated: The number of hosts allocated to the whole job, or 0 if unknown.
        attempt: Empty on the first attempt, and a different string after each requeue.
    """

    scheduler: str = ""
    name: str = ""
    count: int = 1
    tasks_per_host: int = 1
    hosts: tuple[str, ...] = ()
    port: int = DEFAULT_TCP_PORT
    index: str = ""
    node: str = ""
    allocated: int = 0
    attempt: str = ""

    def has_host(self, host: str) -> bool:
        """Return whether this is one of the known hosts, with or without its domain."""
        short_name = host.partition(".")[0]
        if short_name.isdecimal():
            return host in self.hosts
        return any(short_name == known_host.partition(".")[0] for known_host in self.hosts)


def detect_job(env: Mapping[str, str]) -> Job:
    """Detect the scheduler and its job from environment variables. Raises ConfigError if they are malformed."""
    # SkyPilot comes first, because it may run on top of Slurm.
    for detect in (_detect_skypilot, _detect_slurm, _detect_kubeflow, _detect_sagemaker, _detect_vertex):
        job = detect(env)
        if job is not None:
            return _detect_mpi(env, job) or job

    job = _detect_mpi(env, Job())
    if job is None:
        job = _detect_rank_variables(env)
    return job or Job()


def _read_int(env: Mapping[str, str], *names: str) -> int | None:
    """Return the value of the first of these variables that holds a number."""
    for name in names:
        value = env.get(name, "").strip()
        if re.fullmatch(r"[0-9]{1,9}", value):
            return int(value)
    return None


def _detect_skypilot(env: Mapping[str, str]) -> Job | None:
    hosts = tuple(env.get("SKYPILOT_NODE_IPS", "").split())
    if not hosts:
        return None
    name = env.get("SKYPILOT_TASK_ID", "")
    return Job(scheduler="SkyPilot", name=name, count=len(hosts), hosts=hosts, index=env.get("SKYPILOT_NODE_RANK", ""))


def _detect_slurm(env: Mapping[str, str]) -> Job | None:
    job_id = env.get("SLURM_JOB_ID", "")
    if not job_id.isdecimal():
        return None

    allocation = env.get("SLURM_JOB_NODELIST") or env.get("SLURM_NODELIST")
    restarts = _read_int(env, "SLURM_RESTART_COUNT")
    job = Job(
        scheduler="Slurm",
        name=job_id,
        port=SLURM_PORTS[int(job_id) % len(SLURM_PORTS)],
        allocated=len(expand_hostlist(allocation)) if allocation else 0,
        attempt=f"{job_id}.{restarts}" if restarts else "",
    )
    if not _is_srun_task(env):
        return job

    node_list = env.get("SLURM_STEP_NODELIST") or allocation
    hosts = expand_hostlist(node_list) if node_list else ()
    step = _read_int(env, "SLURM_STEP_ID") or 0
    port = SLURM_PORTS[(int(job_id) + STEP_STRIDE * step) % len(SLURM_PORTS)]
    job = replace(job, hosts=hosts, port=port)

    tasks_per_host = _slurm_tasks_per_host(env)
    if tasks_per_host == 1:
        index = env.get("SLURM_NODEID") or env.get("SLURM_PROCID", "")
        return replace(job, count=len(hosts) or 1, index=index, node=env.get("SLURMD_NODENAME", ""))
    count = _read_int(env, "SLURM_STEP_NUM_TASKS", "SLURM_NTASKS") or tasks_per_host * max(1, len(hosts))
    return replace(job, count=count, tasks_per_host=tasks_per_host, index=env.get("SLURM_PROCID", ""))


def _slurm_tasks_per_host(env: Mapping[str, str]) -> int:
    for name in ("SLURM_STEP_TASKS_PER_NODE", "SLURM_TASKS_PER_NODE", "SLURM_NTASKS_PER_NODE"):
        if counts := re.findall(r"(?:^|,)(\d{1,9})", env.get(name, "")):  # such as 8(x2),4
            return max(map(int, counts))
    local_rank = _read_int(env, "SLURM_LOCALID") or 0
    return local_rank + 1


def _detect_kubeflow(env: Mapping[str, str]) -> Job | None:
    master = env.get("PET_MASTER_ADDR", "")
    _, _, max_nodes = env.get("PET_NNODES", "").rpartition(":")
    pod = re.fullmatch(r"([\w.-]+)-0(\.[\w.-]+)?", master)
    if pod is None or not max_nodes.isdecimal():
        return None

    prefix, domain = pod.groups()
    hosts: tuple[str, ...] = (master,)
    # Kubeflow Trainer names its pods JOB-node-0-INDEX.JOB. With the older operator, only the first pod is known.
    if domain:
        hosts = tuple(f"{prefix}-{index}{domain}" for index in range(min(MAX_HOSTS, int(max_nodes))))
    return Job(scheduler="Kubeflow", name=master, count=int(max_nodes), hosts=hosts, index=env.get("PET_NODE_RANK", ""))


def _detect_sagemaker(env: Mapping[str, str]) -> Job | None:
    if not env.get("SM_HOSTS"):
        return None

    try:
        hosts = tuple(map(str, json.loads(env["SM_HOSTS"])))
        index = 0
        if len(hosts) > 1:
            index = hosts.index(env.get("SM_CURRENT_HOST", ""))
    except (ValueError, TypeError) as error:
        expected = "a JSON list of hosts that includes SM_CURRENT_HOST"
        raise ConfigError(
            f"SM_HOSTS: found {format_value(env['SM_HOSTS'])}; expected {expected}. Correct or unset it"
        ) from error

    port = _read_int(env, "SM_MASTER_PORT") or SAGEMAKER_PORT
    return Job(scheduler="SageMaker", count=len(hosts) or 1, hosts=hosts, port=port, index=str(index))


def _detect_vertex(env: Mapping[str, str]) -> Job | None:
    """Detect a Vertex AI job from ``CLUSTER_SPEC``.

    Only the first two worker pools train. The remaining pools are parameter servers and evaluators.
    """
    if not env.get("CLUSTER_SPEC"):
        return None

    try:
        spec = json.loads(env["CLUSTER_SPEC"])
        addresses = {}
        for pool in ("workerpool0", "chief", "master", "workerpool1", "worker"):
            for index_in_pool, address in enumerate(spec["cluster"].get(pool, ())):
                addresses[pool, index_in_pool] = address

        this_task = (spec["task"]["type"], spec["task"]["index"])
        if this_task not in addresses:
            return None

        tasks = list(addresses)
        host, _, port = addresses[tasks[0]].rpartition(":")
        index = tasks.index(this_task)
        return Job(scheduler="Vertex AI", count=len(tasks), hosts=(host,), port=int(port), index=str(index))
    except (ValueError, TypeError, LookupError, AttributeError) as error:
        expected = "JSON with the keys cluster and task, as Vertex AI sets it. Correct or unset it"
        raise ConfigError(f"CLUSTER_SPEC: found {format_value(env['CLUSTER_SPEC'])}; expected {expected}") from error


def _detect_mpi(env: Mapping[str, str], outer: Job) -> Job | None:
    """Detect tasks started by Open MPI, MPICH or PALS.

    Args:
        env: The environment variables.
        outer: The enclosing scheduler job, or an empty job. The tasks may run on only some of its hosts.
    """
    tasks_per_host = _read_int(env, "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS", "PALS_LOCAL_SIZE")
    count = _read_int(env, "OMPI_COMM_WORLD_SIZE", "PMI_SIZE", "MV2_COMM_WORLD_SIZE")
    index = _read_int(
        env, "OMPI_COMM_WORLD_RANK", "PMI_RANK", "MV2_COMM_WORLD_RANK", "PALS_RANKID", "PMIX_RANK", "PMI_ID"
    )

    is_started_by_srun = outer.scheduler == "Slurm" and tasks_per_host is None and "OMPI_COMM_WORLD_SIZE" not in env
    has_mpi_variables = count is not None or tasks_per_host is not None or bool(index)
    if is_started_by_srun or not has_mpi_variables:
        return None

    rank = index or 0
    job = replace(outer, scheduler="MPI", tasks_per_host=tasks_per_host or 1, index=str(rank), hosts=(), node="")
    if count is None:  # the size is unknown; with no hosts listed, a launch without an endpoint fails with advice
        return replace(job, count=max(job.tasks_per_host, rank + 1, _pbs_host_count(env)))

    job = replace(job, count=count)
    # Use the whole allocation, because Slurm's step variables describe MPI's daemons.
    if outer.scheduler == "Slurm" and outer.allocated == count:
        hosts = expand_hostlist(env.get("SLURM_JOB_NODELIST") or env["SLURM_NODELIST"])
        job = replace(job, hosts=hosts, port=SLURM_PORTS[int(outer.name) % len(SLURM_PORTS)])
    elif outer.scheduler != "Slurm" and outer.count == count:
        job = replace(job, hosts=outer.hosts)
    return _with_master(job, env)


def _pbs_host_count(env: Mapping[str, str]) -> int:
    try:
        return len(set(Path(env["PBS_NODEFILE"]).read_bytes().split()))
    except (KeyError, OSError):
        return 0


def _detect_rank_variables(env: Mapping[str, str]) -> Job | None:
    """Detect a job from ``WORLD_SIZE`` and ``RANK``, as set by Azure ML, Volcano and the older Kubeflow operator."""
    count = _read_int(env, "WORLD_SIZE")
    index = _read_int(env, "RANK", "NODE_RANK")
    if count is None or count <= 1 or index is None:
        return None

    tasks_per_host = _read_int(env, "LOCAL_WORLD_SIZE")
    if not tasks_per_host:
        local_rank = _read_int(env, "LOCAL_RANK") or 0
        tasks_per_host = local_rank + 1

    host_count = _read_int(env, "AZUREML_NODE_COUNT", "NNODES")
    if host_count and "LOCAL_RANK" in env:
        tasks_per_host = max(tasks_per_host, count // host_count)
    elif host_count:  # a script computed WORLD_SIZE from the host count
        count = host_count

    job = Job(scheduler=RANK_VARIABLES, count=count, tasks_per_host=tasks_per_host, index=str(index))
    return _with_master(job, env)


def _with_master(job: Job, env: Mapping[str, str]) -> Job:
    """Replace the job's hosts and port with the master address from the environment, if one is set."""
    host = env.get("MASTER_ADDR")
    if not host:
        host, _, _ = env.get("AZ_BATCH_MASTER_NODE", "").partition(":")
    if not host:
        return job
    return replace(job, hosts=(host,), port=_read_int(env, "MASTER_PORT") or DEFAULT_TCP_PORT)


def _is_srun_task(env: Mapping[str, str]) -> bool:
    """Return whether this process belongs to a task that srun started.

    A batch script or an interactive shell has most of the same variables, but runs only once per job.
    """
    has_rank = "SLURM_PROCID" in env or "SLURM_NODEID" in env
    is_task = "SLURM_STEP_NODELIST" in env or (has_rank and env.get("ENVIRONMENT") != "BATCH")
    # Tasks started from an interactive shell inherit SLURM_PTY_PORT, so check for a terminal too.
    return is_task and not ("SLURM_PTY_PORT" in env and os.isatty(0))


def expand_hostlist(hostlist: str) -> tuple[str, ...]:
    """Expand a Slurm host list such as ``gpu[08-10,12],big``. Raises ConfigError if it is malformed."""
    if not re.fullmatch(rf"{_HOSTS}(?:,{_HOSTS})*", hostlist):
        raise ConfigError(
            f"Slurm's list of nodes: found {format_value(hostlist)}; expected a host list such as gpu[08-10,12]. "
            "Correct it, or unset SLURM_JOB_ID"
        )

    hosts: list[str] = []
    for pattern in re.finditer(_HOSTS, hostlist):
        alternatives = []
        for index, part in enumerate(re.split(_RANGES, pattern.group())):
            is_in_brackets = index % 2 == 1
            if is_in_brackets:
                alternatives.append(_expand_ranges(part))
            else:
                alternatives.append([part])

        names = map("".join, itertools.product(*alternatives))
        hosts += itertools.islice(names, MAX_HOSTS - len(hosts))
    return tuple(hosts)


def _expand_ranges(ranges: str) -> list[str]:
    """Expand ranges such as ``08-10,12`` into individual numbers, keeping the zero padding."""
    padded_numbers = []
    for part in ranges.split(","):
        first, _, last = part.partition("-")
        numbers = range(int(first), int(last or first) + 1)[:MAX_HOSTS]
        padded_numbers += [str(number).zfill(len(first)) for number in numbers]
    return padded_numbers


def check_one_task_per_host(env: Mapping[str, str]) -> None:
    """Raise ConfigError if a launcher has started a worker's command more than once on a host."""
    job = detect_job(env)
    if job.tasks_per_host == 1:
        return

    # By default, Open MPI binds each task to one core or socket, which would confine all workers of the host.
    launchers = {"Slurm": "srun --ntasks-per-node=1", "MPI": "mpirun -N 1 --bind-to none"}
    launcher = launchers.get(job.scheduler, "one process per node, with")
    raise ConfigError(
        f"this job has {job.tasks_per_host} tasks on a host, but lmres run must run once per host, because it starts "
        f"the workers itself. Use: {launcher} lmres run --nproc-per-node={job.tasks_per_host} -- python PROGRAM"
    )
