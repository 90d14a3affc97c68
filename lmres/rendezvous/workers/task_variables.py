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
_CPUS_VARIABLE = "SLURM_CPUS_PER_TASK"
_ALIASES = {
    "RANK": "SLURM_PROCID OMPI_COMM_WORLD_RANK PMI_RANK PMIX_RANK",
    "LOCAL_RANK": "SLURM_LOCALID OMPI_COMM_WORLD_LOCAL_RANK OMPI_COMM_WORLD_NODE_RANK MPI_LOCALRANKID",
    "WORLD_SIZE": "SLURM_NTASKS SLURM_NPROCS SLURM_STEP_NUM_TASKS OMPI_COMM_WORLD_SIZE PMI_SIZE",
    "LOCAL_WORLD_SIZE": "SLURM_NTASKS_PER_NODE OMPI_COMM_WORLD_LOCAL_SIZE MPI_LOCALNRANKS LOCAL_SIZE",
    "GROUP_RANK": "SLURM_NODEID CROSS_RANK NODE_RANK",
    "GROUP_WORLD_SIZE": "SLURM_NNODES SLURM_JOB_NUM_NODES SLURM_STEP_NUM_NODES CROSS_SIZE",
    HOSTS_VARIABLE: "SLURM_NODELIST SLURM_JOB_NODELIST SLURM_STEP_NODELIST",
}
_LAUNCHER_VARIABLES = frozenset({*_ALIASES, "MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID"})
_TASKS_PER_NODE_VARIABLES = ("SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE")
TASK_VARIABLES = frozenset(
    {HOSTS_VARIABLE, _CPUS_VARIABLE, "SLURM_GTIDS", *_TASKS_PER_NODE_VARIABLES, *" ".join(_ALIASES.values()).split()}
)


def _with_role_ranks(env: Mapping[str, str]) -> dict[str, str]:
    worker_env = dict(env)
    if role_position := worker_env.pop(ROLE_VARIABLE, ""):
        node_index, node_count = map(int, role_position.split("/"))
        workers = int(env["LOCAL_WORLD_SIZE"])
        worker_env["ROLE_RANK"] = str(node_index * workers + int(env["RANK"]) % workers)
        worker_env["ROLE_WORLD_SIZE"] = str(node_count * workers)
    return worker_env


def with_task_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a worker that gets ``env`` from torchrun and its agent."""
    if env.get(ALONE_VARIABLE) == "1" and env.get("WORLD_SIZE") == "1":
        return {name: value for name, value in env.items() if name not in _LAUNCHER_VARIABLES}

    worker_env = _with_role_ranks(env)
    if command_id := env.get(COMMAND_ID_VARIABLE):
        worker_env["TORCHELASTIC_RUN_ID"] = command_id
    if HOSTS_VARIABLE not in env:
        return worker_env

    for source, aliases in _ALIASES.items():
        for name in aliases.split():
            worker_env[name] = env[source]

    workers = int(env["LOCAL_WORLD_SIZE"])
    nodes = int(env["GROUP_WORLD_SIZE"])
    tasks_per_node = str(workers)
    if nodes > 1:
        tasks_per_node += f"(x{nodes})"
    for name in _TASKS_PER_NODE_VARIABLES:
        worker_env[name] = tasks_per_node

    first_rank = int(env["GROUP_RANK"]) * workers
    worker_env["SLURM_GTIDS"] = ",".join(str(first_rank + local_rank) for local_rank in range(workers))
    if env.get(_CPUS_VARIABLE, "").isdecimal():
        worker_env[_CPUS_VARIABLE] = str(max(1, int(env[_CPUS_VARIABLE]) // workers))
    return worker_env
