"""Describe a launch for its agent, which decides from that whether it continues a state that is set aside."""

import contextlib
import json
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict

from lmres.errors import ConfigError
from lmres.prefix.run_ids import command_digest, program_inputs
from lmres.prefix.scheduler import Job, detect_job
from lmres.rendezvous.agent.set_aside import Launch
from lmres.rendezvous.torch_agent import find_torchrun_args

_VARIABLE = "LMRES_LAUNCH_IDENTITY"


def record_launch(args: Sequence[str], *, is_module: bool, is_named: bool, is_first: bool) -> None:
    """Leave the description of a launch under ``lmres run`` for ``current_launch`` in the same process.

    Args:
        args: The worker's command without the interpreter.
        is_module: Whether the first argument is the name of a module.
        is_named: Whether the user has chosen the run id.
        is_first: Whether the wrapped command has launched no training before.
    """
    fields = asdict(_describe(args, is_module=is_module)) | {"is_named": is_named, "is_first": is_first}
    os.environ[_VARIABLE] = json.dumps(fields)


def current_launch() -> Launch:
    """Describe the launch whose agent this process is creating."""
    if recorded := os.environ.pop(_VARIABLE, ""):
        return Launch(**json.loads(recorded))
    args = find_torchrun_args()
    if args is None:
        return _describe(sys.argv, is_module=False)
    return _describe([args.training_script, *args.training_script_args], is_module=args.module)


def current_job() -> Job:
    """Return the scheduler's job, or an empty one if its variables are malformed, which torchrun alone tolerates."""
    with contextlib.suppress(ConfigError):
        return detect_job(os.environ)
    return Job()


def _describe(args: Sequence[str], *, is_module: bool) -> Launch:
    inputs = program_inputs(args, is_module=is_module)
    job = current_job().name
    program = args[0] if is_module else os.path.abspath(args[0])  # noqa: PTH100
    return Launch(program=program, command=command_digest([*args, json.dumps(inputs, sort_keys=True)]), job=job)
