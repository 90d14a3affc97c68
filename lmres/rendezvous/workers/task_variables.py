"""Emulate the per-task environment variables of srun, mpirun and DeepSpeed's launcher (the ``slot_variables`` option).

The values that the agent inherited describe one task per host, including standbys, so a program that read them would
get the wrong rank. They are therefore recomputed from the node's slot each time the workers start.

A program written for plain ``python`` may switch to DDP when it finds a rank in its environment. A single worker that
runs in ``--alone`` mode therefore gets no rank variables.
"""

from collections.abc import Mapping

from lmres.link.environment import ALONE_VARIABLE, COMMAND_ID_VARIABLE

HOSTS_VARIABLE = "LMRES_SLOT_HOSTS"
"""Lists the slots' hosts, separated by commas (only the first host outside Slurm). Setting it enables the emulation."""
ROLE_VARIABLE = "LMRES_ROLE_NODES"
"""Gives the node's position among the nodes with the same ``--role``, as ``INDEX/COUNT``.

It is set only if the group has several roles.
"""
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
    """Return a copy of ``env`` in which ``ROLE_VARIABLE`` is converted to ``ROLE_RANK`` and ``ROLE_WORLD_SIZE``."""
    worker_env = dict(env)
    if role_position := worker_env.pop(ROLE_VARIABLE, ""):
        node_index, node_count = map(int, role_position.split("/"))
        workers = int(env["LOCAL_WORLD_SIZE"])
        worker_env["ROLE_RANK"] = str(node_index * workers + int(env["RANK"]) % workers)
        worker_env["ROLE_WORLD_SIZE"] = str(node_count * workers)
    return worker_env


def with_task_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return a copy of a worker's environment, with the launchers' task variables adjusted to the worker's rank."""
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
