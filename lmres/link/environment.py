"""The environment variables by which an agent makes an unchanged worker attach (``lmres.adapters.bootstrap``)."""

from __future__ import annotations

import os

TYPE_CHECKING = False  # defined here because importing typing is slow
if TYPE_CHECKING:
    from collections.abc import MutableMapping, Sequence

BOOTSTRAP_DIR = os.path.abspath(f"{__file__}/../../adapters/bootstrap/onpath")  # noqa: PTH100 (pathlib is slow to import)
"""The folder that comes first on the worker's path."""
PTH_VARIABLE = "LMRES_BOOTSTRAP"
"""``BOOTSTRAP_DIR``, for ``lmres.pth``."""
WORKER_FDS_VARIABLE = "LMRES_WORKER_FDS"
"""The descriptors of the channel and the progress page, as ``CHANNEL,PAGE``."""
LINK_VARIABLE = "LMRES_WORKER_LINK"
"""The name of the socket at which a process asks to be attached: ``lmres-AGENT_PID-RANDOM``."""
TOKEN_VARIABLE = "LMRES_WORKER_TOKEN"
"""Marks the workers of one agent, and all their descendants."""
CHECKPOINT_VARIABLE = "LMRES_CHECKPOINT"
"""The encoded ``ResumeSettings``, if the worker takes snapshots."""
REPLICA_VARIABLE = "LMRES_REPLICA"
"""For a replica of quorum mode: the function that attaches it, as ``module:name``, a space, and its settings."""
WATCH_VARIABLE = "LMRES_WATCH"
"""Set if the worker's progress is to be recorded."""
RUN_VARIABLE = "LMRES_RUN"
"""The options of ``lmres run``, until a launcher has taken them."""
ALONE_VARIABLE = "LMRES_ALONE"
"""1 if the only worker of a run is to behave as without a launcher."""
COMMAND_PORT_VARIABLE = "LMRES_COMMAND_PORT"
"""The ``--master-port`` of the command that ``lmres run`` wraps."""
COMMAND_ID_VARIABLE = "LMRES_COMMAND_ID"
"""The ``TORCHELASTIC_RUN_ID`` that the workers of that command would have had. Programs name folders after it."""
FORK_SERVER_FD_VARIABLE = "LMRES_WARM_FD"
"""The descriptor of a fork server's connection to its agent."""
TOKEN_PLACEHOLDER_VARIABLE = "LMRES_FORKED_TOKEN"
"""Reserves the space for a forked worker's token in the memory block that /proc/PID/environ shows. It is as long as
``TOKEN_VARIABLE``, which replaces it."""


_LAUNCHERS = "torchrun torch.distributed.run torch.distributed.launch accelerate deepspeed mpirun mpiexec srun"


def bootstrap_env(env: dict[str, str]) -> dict[str, str]:
    """Return a copy of ``env`` that makes a Python worker attach. The attached process restores the user's PYTHONPATH,
    so its children see the original value."""
    pythonpath = BOOTSTRAP_DIR
    if user_path := env.get("PYTHONPATH"):
        pythonpath += os.pathsep + user_path
    return {**env, "PYTHONPATH": pythonpath}


def has_bootstrap(pythonpath: str) -> bool:
    """Return whether a process with this PYTHONPATH attaches."""
    return pythonpath.split(os.pathsep, maxsplit=1)[0] == BOOTSTRAP_DIR


def hide_bootstrap(env: MutableMapping[str, str]) -> None:
    """Remove what would load lmres into a child."""
    env.pop(PTH_VARIABLE, None)
    entries = env.get("PYTHONPATH", "").split(os.pathsep)
    if entries == [BOOTSTRAP_DIR]:
        del env["PYTHONPATH"]
    elif BOOTSTRAP_DIR in entries:
        env["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if entry != BOOTSTRAP_DIR)


def find_launcher(command: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the launcher of workers that this command starts, and its arguments; "" if it starts none."""
    for index, argument in enumerate(command):
        name = argument.rpartition("/")[2]
        if name in _LAUNCHERS.split():
            return name, command[index + 1 :]
        if not name.startswith("python") and name not in ("-u", "-m"):
            break
    return "", ()
