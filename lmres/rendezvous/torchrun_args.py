"""Read what torchrun does not pass to a rendezvous backend: ``--node-rank`` and ``--shutdown-timeout``.

They are read from the callers on the stack: the parsed arguments of torchrun, or the ``LaunchConfig`` of a program. So
call these functions from the rendezvous handler's thread.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import sys
import traceback
from collections.abc import Mapping, Sequence
from typing import TypeVar

from lmres.errors import ConfigError

log = logging.getLogger("lmres")
T = TypeVar("T")

INDEX_VARIABLES = ("SLURM_NODEID", "JOB_COMPLETION_INDEX")
"""Set by Slurm's ``srun``, and by Kubernetes in the pods of an indexed Job."""
TIMEOUT_VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
_TORCHS_TIMEOUT_S = 30


def _local_of_caller(function: str, name: str, kind: type[T]) -> T | None:
    """Return the local variable of this name and type in the nearest such caller; None if there is none."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == function and isinstance(value := frame.f_locals.get(name), kind):
            return value
    return None


def given_shutdown_timeout_s() -> float | None:
    """Return the seconds from SIGTERM to SIGKILL that the user has given: the option, else the variable, else None.

    Raises ConfigError if the variable is no number of seconds.
    """
    # Older versions of torch have no such option. Newer ones put their own default into the ``LaunchConfig``.
    configured = getattr(_local_of_caller("launch_agent", "config", object), "shutdown_timeout", None)
    given = getattr(_local_of_caller("run", "args", argparse.Namespace), "shutdown_timeout", None)
    for value in (None if configured == _TORCHS_TIMEOUT_S else configured, given):
        if value is not None and value >= 0:
            return float(value)
    text = os.environ.get(TIMEOUT_VARIABLE)
    if text is not None and not text.strip().isdecimal():
        raise ConfigError(f"{TIMEOUT_VARIABLE}: found {text!r}, expected a whole number of seconds, such as 30")
    return float(text) if text is not None else None


def given_node_rank() -> int | None:
    """Return torchrun's ``--node-rank``, None if the user gave none. ``planner/ordering.py`` uses it."""
    args = _local_of_caller("run", "args", argparse.Namespace)
    return node_rank_in(args, sys.argv[1:], os.environ) if args is not None else None


def node_rank_in(args: argparse.Namespace, words: Sequence[str], environ: Mapping[str, str]) -> int | None:
    """Return the node rank of these parsed arguments. Only the command's ``words`` tell a 0 from torchrun's default."""
    rank = getattr(args, "node_rank", None)
    if rank is None or rank != 0 or "PET_NODE_RANK" in environ:
        return None if rank is None else _number("--node-rank", str(rank))
    program = [getattr(args, "training_script", None), *(getattr(args, "training_script_args", None) or ())]
    if list(words[-len(program) :]) != program:
        return 0  # a launcher has called torchrun with other words; if all nodes have this 0, it does not count
    return 0 if any(word.startswith(("--node-", "--node_")) for word in words[: -len(program)]) else None


def host_index(environ: Mapping[str, str] = os.environ) -> int | None:
    """Return the scheduler's index of this host in the job, None if there is none."""
    return next((_number(name, environ[name]) for name in INDEX_VARIABLES if environ.get(name)), None)


def _number(name: str, text: str) -> int | None:
    if re.fullmatch(r"[0-9]{1,9}", text):
        return int(text)
    log.warning("%s: found %.40r, expected a number from 0; it is not used for the order of the slots", name, text)
    return None
