"""Read the numbers that the user and the scheduler have given this node (``planner/ordering.py`` uses them).

torchrun passes ``--node-rank`` only to its backend ``static``. So it is read from the parsed arguments on the stack.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import sys
from collections.abc import Mapping, Sequence
from types import FrameType

log = logging.getLogger("lmres")

INDEX_VARIABLES = ("SLURM_NODEID", "JOB_COMPLETION_INDEX")
"""Set by Slurm's ``srun``, and by Kubernetes in the pods of an indexed Job."""


def given_node_rank() -> int | None:
    """Return torchrun's ``--node-rank``, None if the user gave none. Call it from the rendezvous handler's thread."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "run" and isinstance(args := frame.f_locals.get("args"), argparse.Namespace):
            return node_rank_in(args, sys.argv[1:], os.environ)
        frame = frame.f_back
    return None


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
