"""The environment variables through which an agent attaches lmres to an unchanged worker.

``lmres.adapters.bootstrap`` implements the worker's side.
"""

from __future__ import annotations

import os

TYPE_CHECKING = False  # defined here because importing typing is slow
if TYPE_CHECKING:
    from collections.abc import MutableMapping, Sequence

BOOTSTRAP_DIR = os.path.abspath(f"{__file__}/../../adapters/bootstrap/onpath")  # noqa: PTH100 (pathlib is slow to import)
"""The directory that is prepended to a worker's ``PYTHONPATH`` to load lmres at startup."""
PTH_VARIABLE = "LMRES_BOOTSTRAP"
"""Passes ``BOOTSTRAP_DIR`` to ``lmres.pth``."""
WORKER_FDS_VARIABLE = "LMRES_WORKER_FDS"
"""The file descriptors of the message channel and the progress page, as ``CHANNEL,PAGE``."""
LINK_VARIABLE = "LMRES_WORKER_LINK"
"""The name of the socket that a process connects to in order to attach: ``lmres-AGENT_PID-RANDOM``."""
TOKEN_VARIABLE = "LMRES_WORKER_TOKEN"
"""A token that identifies one agent's workers and all of their descendants."""
CHECKPOINT_VARIABLE = "LMRES_CHECKPOINT"
"""The encoded ``ResumeSettings``, if the worker takes snapshots."""
CODE_VARIABLE = "LMRES_CODE"
"""The encoded ``CodeSettings``, if the job keeps its own version of the program's files."""
REPLICA_VARIABLE = "LMRES_REPLICA"
"""In quorum mode, the function that attaches the worker (``module:name``), followed by a space and its settings."""
KEY_FILES_VARIABLE = "LMRES_KEY_FILES"
"""The secret files with which a worker encrypts the credentials in its snapshots, one per line."""
WATCH_VARIABLE = "LMRES_WATCH"
"""Set if the worker should record its progress."""
DISABLE_VARIABLE = "LMRES_DISABLE"
"""The comma-separated names in the policy's ``workers.disable``, if there are any."""
RUN_VARIABLE = "LMRES_RUN"
"""The options of ``lmres run``. Set until a launcher consumes them."""
REHEARSAL_VARIABLE = "LMRES_REHEARSAL"
"""The folder of the script and the records, in a run of ``lmres rehearse``."""
ALONE_VARIABLE = "LMRES_ALONE"
"""Set to 1 if the run's only worker should behave as if it had been started without a launcher."""
COMMAND_PORT_VARIABLE = "LMRES_COMMAND_PORT"
"""The ``--master-port`` of the command that ``lmres run`` wraps."""
COMMAND_ID_VARIABLE = "LMRES_COMMAND_ID"
"""The ``TORCHELASTIC_RUN_ID`` that the wrapped command's workers would have had. Programs use it in directory names."""
FORK_SERVER_FD_VARIABLE = "LMRES_WARM_FD"
"""The file descriptor of a fork server's connection to its agent."""
TOKEN_PLACEHOLDER_VARIABLE = "LMRES_FORKED_TOKEN"
"""Reserves space for a forked worker's token in the memory that ``/proc/PID/environ`` exposes.

The name has the same length as ``TOKEN_VARIABLE``, which overwrites it.
"""


_LAUNCHERS = "torchrun torch.distributed.run torch.distributed.launch accelerate deepspeed mpirun mpiexec srun"


def bootstrap_env(env: dict[str, str]) -> dict[str, str]:
    """Return a copy of ``env`` that makes a Python worker attach to its agent.

    The attached process restores the user's ``PYTHONPATH``, so its children see the original value.
    """
    pythonpath = BOOTSTRAP_DIR
    if user_path := env.get("PYTHONPATH"):
        pythonpath += os.pathsep + user_path
    return {**env, "PYTHONPATH": pythonpath}


def has_bootstrap(pythonpath: str) -> bool:
    """Return whether this ``PYTHONPATH`` makes a process load the lmres bootstrap."""
    return pythonpath.split(os.pathsep, maxsplit=1)[0] == BOOTSTRAP_DIR


def hide_bootstrap(env: MutableMapping[str, str]) -> None:
    """Remove the entries from ``env`` that would load lmres into a child process."""
    env.pop(PTH_VARIABLE, None)
    entries = env.get("PYTHONPATH", "").split(os.pathsep)
    if entries == [BOOTSTRAP_DIR]:
        del env["PYTHONPATH"]
    elif BOOTSTRAP_DIR in entries:
        env["PYTHONPATH"] = os.pathsep.join(entry for entry in entries if entry != BOOTSTRAP_DIR)


def find_launcher(command: Sequence[str]) -> tuple[str, Sequence[str]]:
    """Return the name and arguments of the launcher, such as torchrun, that a command runs, or ``("", ())`` if none."""
    for index, argument in enumerate(command):
        name = argument.rpartition("/")[2]
        if name in _LAUNCHERS.split():
            return name, command[index + 1 :]
        if not name.startswith("python") and name not in ("-u", "-m"):
            break
    return "", ()


def is_declared_mode(encoded_settings: str | None) -> bool:
    """Return whether the value of ``CHECKPOINT_VARIABLE`` selects ``workers.resume: declared``, without parsing it."""
    return '"resume": "declared"' in (encoded_settings or "")
