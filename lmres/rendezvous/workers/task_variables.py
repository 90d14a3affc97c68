"""The variables that srun, mpirun and DeepSpeed's launcher give a task, for a worker in its slot (``slot_variables``).

Those that the agent has inherited describe one task on each host, standbys included. A program that reads them would
take a wrong rank. So they are replaced, for each start of the workers.

A program for plain ``python`` may switch to DDP if it finds a rank. So a worker that is *alone* gets none.
"""

from collections.abc import Mapping

from lmres.link.environment import ALONE_VARIABLE, COMMAND_ID_VARIABLE

HOSTS_VARIABLE = "LMRES_SLOT_HOSTS"
"""The hosts of the slots, with commas between them; outside Slurm only the first. Set if the variables are wanted."""
ROLE_VARIABLE = "LMRES_ROLE_NODES"
"""``INDEX/COUNT``: the node's place among those with its ``--role``. Set if the group has several roles."""
_CPUS = "SLURM_CPUS_PER_TASK"
_SOURCES = {
    "RANK": "SLURM_PROCID OMPI_COMM_WORLD_RANK PMI_RANK PMIX_RANK",
    "LOCAL_RANK": "SLURM_LOCALID OMPI_COMM_WORLD_LOCAL_RANK OMPI_COMM_WORLD_NODE_RANK MPI_LOCALRANKID",
    "WORLD_SIZE": "SLURM_NTASKS SLURM_NPROCS SLURM_STEP_NUM_TASKS OMPI_COMM_WORLD_SIZE PMI_SIZE",
    "LOCAL_WORLD_SIZE": "SLURM_NTASKS_PER_NODE OMPI_COMM_WORLD_LOCAL_SIZE MPI_LOCALNRANKS LOCAL_SIZE",
    "GROUP_RANK": "SLURM_NODEID CROSS_RANK NODE_RANK",
    "GROUP_WORLD_SIZE": "SLURM_NNODES SLURM_JOB_NUM_NODES SLURM_STEP_NUM_NODES CROSS_SIZE",
    HOSTS_VARIABLE: "SLURM_NODELIST SLURM_JOB_NODELIST SLURM_STEP_NODELIST",
}
_OF_A_LAUNCHER = frozenset({*_SOURCES, "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID"})
_COUNTS = ("SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE")
TASK_VARIABLES = frozenset({HOSTS_VARIABLE, _CPUS, "SLURM_GTIDS", *_COUNTS, *" ".join(_SOURCES.values()).split()})


def _with_role_ranks(env: Mapping[str, str]) -> dict[str, str]:
    found = dict(env)
    if place := found.pop(ROLE_VARIABLE, ""):
        index, count = map(int, place.split("/"))
        workers = int(env["LOCAL_WORLD_SIZE"])
        found["ROLE_RANK"] = str(index * workers + int(env["RANK"]) % workers)
        found["ROLE_WORLD_SIZE"] = str(count * workers)
    return found


def as_task(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a worker that gets ``env`` from torchrun and its agent."""
    if env.get(ALONE_VARIABLE) == "1" == env.get("WORLD_SIZE"):
        return {name: value for name, value in env.items() if name not in _OF_A_LAUNCHER}
    env = _with_role_ranks(env)
    if command_id := env.get(COMMAND_ID_VARIABLE):
        env = {**env, "TORCHELASTIC_RUN_ID": command_id}
    if HOSTS_VARIABLE not in env:
        return dict(env)
    found = dict(env) | {name: env[source] for source, names in _SOURCES.items() for name in names.split()}
    workers = int(env["LOCAL_WORLD_SIZE"])
    nodes = int(env["GROUP_WORLD_SIZE"])
    found |= dict.fromkeys(_COUNTS, f"{workers}(x{nodes})" if nodes > 1 else str(workers))
    found["SLURM_GTIDS"] = ",".join(str(int(env["GROUP_RANK"]) * workers + rank) for rank in range(workers))
    if env.get(_CPUS, "").isdecimal():
        found[_CPUS] = str(max(1, int(env[_CPUS]) // workers))
    return found
