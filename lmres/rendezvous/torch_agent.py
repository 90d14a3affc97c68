"""Access to the internals of torchelastic's agent. The only other such access is ``workers.monitor.install``.

``SimpleElasticAgent`` calls the rendezvous handler without passing itself, so this module finds the agent on the call
stack. If that fails, the run continues without knowing the number of remaining restarts.

torchrun does not pass ``--node-rank`` or ``--shutdown-timeout`` either. They are read from the parsed arguments or the
``LaunchConfig`` in the callers' frames, so these functions must be called on the rendezvous handler's thread.
"""

import argparse
import contextlib
import json
import logging
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import FrameType, TracebackType
from typing import NoReturn, TypeVar

import torch.distributed as dist
from torch.distributed.elastic.agent.server import WorkerState
from torch.distributed.elastic.agent.server.api import _TERMINAL_STATE_SYNC_ID, ElasticAgent
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.multiprocessing import api as multiprocessing
from torch.distributed.elastic.multiprocessing.errors import _NOT_AVAILABLE, ChildFailedError, ProcessFailure
from torch.distributed.elastic.utils import macros
from torch.distributed.elastic.utils.store import _NUM_MEMBERS

from lmres.errors import ConfigError
from lmres.link.environment import bootstrap_env
from lmres.rendezvous.protocol.plan import Cause
from lmres.rendezvous.protocol.planner.preemption import WARNING_SIGNALS
from lmres.rendezvous.workers.fork_safety import WorkerLaunch
from lmres.rendezvous.workers.process import torch_handled_signals
from lmres.system.linux import JOB_SIGNALS

_SUMMARY_HOST = re.compile(r"^(?P<label> +host +: ).*$", re.MULTILINE)
_TORCH_HANDLER_NAME = "_terminate_process_handler"
_signal_callback: Callable[[str], bool] | None = None
"""The callback that was most recently passed to ``install_signal_handlers``."""
_ignored_signals: set[int] = set()
"""Signals that were ignored when torchrun started, as under ``nohup``. torch's handler would exit on them."""
log = logging.getLogger("lmres")
T = TypeVar("T")

HOST_INDEX_VARIABLES = ("SLURM_NODEID", "JOB_COMPLETION_INDEX", "SKYPILOT_NODE_RANK")
"""Set by Slurm's ``srun``, by Kubernetes in the pods of an indexed Job, and by SkyPilot."""
SHUTDOWN_TIMEOUT_VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
DEFAULT_SHUTDOWN_TIMEOUT_S = 30


def find_calling_agent() -> ElasticAgent | None:
    """Return the ElasticAgent that has called the handler, or None."""
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((caller for caller in callers if isinstance(caller, ElasticAgent)), None)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSpec:
    """The parts of torch's worker spec that lmres needs.

    Attributes:
        local_world_size: The value of ``--nproc-per-node``.
        role: The value of ``--role``.
        event_handler: The value of ``--event-log-handler``.
        launch: The predicted command and environment of the first worker, which let an agent without workers start a
            fork server. None if unknown or if the entry point is a function. A wrong prediction is harmless: the first
            worker starts cold, and later fork servers use its actual launch.
    """

    local_world_size: int
    role: str
    event_handler: str
    launch: WorkerLaunch | None


def read_worker_spec(agent: ElasticAgent | None) -> WorkerSpec:
    """Read the worker spec from torch's agent, using defaults for anything that is unavailable."""
    spec = _torch_worker_spec(agent)
    launch = None
    program = getattr(spec, "entrypoint", None)
    if isinstance(program, str) and getattr(spec, "numa_options", None) is None:
        with contextlib.suppress(AttributeError, TypeError, ValueError, LookupError):
            args = macros.substitute([str(arg) for arg in getattr(spec, "args", ())], "0")
            env = bootstrap_env({"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", **os.environ})
            launch = WorkerLaunch(args=(program, *args), env=env)

    return WorkerSpec(
        local_world_size=int(getattr(spec, "local_world_size", 1)),
        role=str(getattr(spec, "role", "default_role")),
        event_handler=str(getattr(spec, "event_log_handler", None) or "null"),
        launch=launch,
    )


def worker_log_dir(agent: ElasticAgent | None) -> str | None:
    """Return the directory for the workers' log files. torch creates it when it first starts workers."""
    log_dir = getattr(getattr(agent, "_logs_specs", None), "_run_log_dir", None)
    return None if log_dir is None else str(Path(os.path.realpath("/proc/self/cwd"), log_dir))


def program_name(agent: ElasticAgent | None) -> str:
    get_name = getattr(_torch_worker_spec(agent), "get_entrypoint_name", lambda: "training")
    return str(get_name())


def _torch_worker_spec(agent: ElasticAgent | None) -> object:
    worker_group = getattr(agent, "_worker_group", None)
    return getattr(worker_group, "spec", None)


def restarts_left(agent: ElasticAgent | None) -> int | None:
    """Return how many of ``--max-restarts`` this agent has left; None if unknown."""
    remaining = getattr(agent, "_remaining_restarts", None)
    return remaining if isinstance(remaining, int) else None


def preserve_worker_logs(agent: ElasticAgent | None, generation: int) -> None:
    """Rename the log directory of the previous workers, which ran in ``generation``.

    torch would otherwise clear that directory on a restart that does not count against ``--max-restarts``.
    """
    log_dir = worker_log_dir(agent)
    if agent is None or log_dir is None or generation == 0:
        return

    attempt = agent._worker_group.spec.max_restarts - agent._remaining_restarts
    attempt_dir = Path(log_dir, f"attempt_{attempt}")
    with contextlib.suppress(FileNotFoundError):
        attempt_dir.rename(f"{attempt_dir}.generation_{generation}")


def group_state(agent: ElasticAgent | None) -> str:
    """Return torch's state of the local workers: ``succeeded``, ``failed`` or ``other``."""
    worker_group = getattr(agent, "_worker_group", None)
    state = getattr(worker_group, "state", None)
    if state == WorkerState.SUCCEEDED:
        return "succeeded"
    if state in (WorkerState.FAILED, WorkerState.UNHEALTHY):
        return "failed"
    return "other"


def completed_barrier_store(world_size: int) -> dist.Store:
    """Return a store in which torch's exit barrier is already complete, so that this agent does not wait.

    When torch sees its workers succeed, the end of the run is committed, so there is no agent left to wait for.
    """
    store = dist.HashStore()
    store.add(_TERMINAL_STATE_SYNC_ID + _NUM_MEMBERS, world_size - 1)
    return store


def make_child_failed_error(name: str, cause: Cause, directory: Path) -> ChildFailedError:
    """Build a ``ChildFailedError`` that reports the root cause of the whole run's failure.

    Args:
        name: The name of the program.
        cause: The root cause, which may be on another node.
        directory: Where to write the error file from which torch reads the traceback.
    """
    error_file = directory / "first_cause.json"
    if cause.exception is not None:
        last_lines = cause.exception.last_lines
    else:
        last_lines = cause.output

    headline = f"first cause: {cause.headline()}"
    extra_info = {"py_callstack": "\n".join([headline, *last_lines]), "timestamp": str(int(time.time()))}
    with contextlib.suppress(OSError):  # for example a full disk: the error is then raised without a traceback
        error_file.touch(mode=0o600)
        error_file.write_text(json.dumps({"message": {"message": headline, "extraInfo": extra_info}}))

    failure = ProcessFailure(
        local_rank=cause.local_rank or 0,
        pid=cause.pid or 0,
        exitcode=cause.exit_status if cause.exit_status is not None else 1,
        error_file=str(error_file),
    )
    error = ChildFailedError(name=name, failures={cause.rank or 0: failure})
    # torch reports only local failures, so its summary always names this host.
    error.args = (_SUMMARY_HOST.sub(lambda match: match["label"] + cause.host, str(error), count=1),)
    if "TORCHELASTIC_ERROR_FILE" not in os.environ:  # torch would log an error about having nowhere to copy the file
        failure.error_file = _NOT_AVAILABLE
    return error


def hide_launcher_traceback(exit_on_signal: Callable[[str], NoReturn]) -> None:
    """Report torch's uncaught errors without their tracebacks, which show only torchrun's own frames.

    The errors must still be raised: callers of ``elastic_launch`` catch them, and torch copies them to the error file.

    Args:
        exit_on_signal: Called with the signal of a ``SignalException``. Python would otherwise exit with code 1.
    """
    previous_hook = sys.excepthook

    def print_exception(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        if isinstance(error, SignalException):
            exit_on_signal(error.sigval.name)
        elif isinstance(error, ChildFailedError):
            previous_hook(kind, error.with_traceback(None), None)
        else:
            previous_hook(kind, error, frames)

    sys.excepthook = print_exception


def install_signal_handlers(on_signal: Callable[[str], bool]) -> None:
    """Intercept termination signals before torch acts on them. Does nothing outside the main thread.

    torch reinstalls its signal handler each time it starts workers, so that handler is wrapped as well.

    Args:
        on_signal: Called with the signal's name. If it returns True, torch does not see the signal, and the agent saves
            the training state and exits by itself.
    """
    global _signal_callback
    if threading.current_thread() is not threading.main_thread():
        return
    _signal_callback = on_signal

    torch_handler = getattr(multiprocessing, _TORCH_HANDLER_NAME, None)
    if torch_handler is not None and not getattr(torch_handler, "lmres", False):
        setattr(multiprocessing, _TORCH_HANDLER_NAME, _wrap_signal_handler(torch_handler))

    for signum in _handled_signals():
        handler = signal.getsignal(signum)
        if handler is signal.SIG_IGN:
            _ignored_signals.add(signum)
        elif not getattr(handler, "lmres", False):
            signal.signal(signum, _wrap_signal_handler(handler))

    # The remaining job signals are meant for the program. Use a no-op handler, because children would inherit SIG_IGN.
    for signum in JOB_SIGNALS:
        if signal.getsignal(signum) is signal.SIG_DFL:
            signal.signal(signum, lambda signum, frame: None)


def ignore_signals() -> None:
    """Ignore termination signals while the process exits."""
    if threading.current_thread() is threading.main_thread():
        for signum in _handled_signals():
            signal.signal(signum, signal.SIG_IGN)


@cache  # called at each of torch's polls
def _handled_signals() -> frozenset[signal.Signals]:
    return torch_handled_signals() | {signal.Signals[name] for name in WARNING_SIGNALS} | {signal.SIGXCPU}


def _wrap_signal_handler(previous: object) -> Callable[[int, FrameType | None], None]:
    def handle(signum: int, frame: FrameType | None) -> None:
        if signum in _ignored_signals:
            return
        if _signal_callback is not None and _signal_callback(signal.Signals(signum).name):
            return
        if callable(previous) and previous is not signal.default_int_handler:
            previous(signum, frame)
            return
        raise SignalException(f"Process {os.getpid()} got signal: {signum}", sigval=signal.Signals(signum))

    handle.lmres = True  # type: ignore[attr-defined]
    return handle


def _find_caller_local(function: str, name: str, kind: type[T]) -> T | None:
    """Return the local variable ``name`` of type ``kind`` from the nearest caller named ``function``, or None."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == function:
            value = frame.f_locals.get(name)
            if isinstance(value, kind):
                return value
    return None


def find_torchrun_args() -> argparse.Namespace | None:
    """Return torchrun's parsed arguments, or None if torchrun's ``run`` function is not on the call stack."""
    return _find_caller_local("run", "args", argparse.Namespace)


def explicit_shutdown_timeout_s() -> float | None:
    """Return the delay between SIGTERM and SIGKILL that the user configured for torchrun, or None.

    ``--shutdown-timeout`` takes precedence over ``TORCH_ELASTIC_SHUTDOWN_TIMEOUT``.

    Raises:
        ConfigError: If the environment variable is not a whole number of seconds.
    """
    # Older versions of torch lack this option. Newer versions fill in a default, which does not count as explicit.
    launch_config = _find_caller_local("launch_agent", "config", object)
    from_config = getattr(launch_config, "shutdown_timeout", None)
    if from_config == DEFAULT_SHUTDOWN_TIMEOUT_S:
        from_config = None
    from_arguments = getattr(find_torchrun_args(), "shutdown_timeout", None)
    for value in (from_config, from_arguments):
        if value is not None and value >= 0:
            return float(value)

    text = os.environ.get(SHUTDOWN_TIMEOUT_VARIABLE)
    if text is None:
        return None
    if not text.strip().isdecimal():
        raise ConfigError(
            f"{SHUTDOWN_TIMEOUT_VARIABLE}: found {text!r}, expected a whole number of seconds, such as 30"
        )
    return float(text)


def explicit_node_rank() -> int | None:
    """Return torchrun's ``--node-rank``, None if the user gave none. ``planner/ordering.py`` uses it."""
    args = find_torchrun_args()
    if args is None:
        return None
    return node_rank_from_args(args, sys.argv[1:], os.environ)


def node_rank_from_args(args: argparse.Namespace, argv: Sequence[str], environ: Mapping[str, str]) -> int | None:
    """Return the node rank in torchrun's parsed arguments, or None if the user did not set a valid rank.

    The default is 0, so ``argv`` and ``environ`` are needed to recognize an explicit 0.
    """
    rank = getattr(args, "node_rank", None)
    if rank is None:
        return None
    if rank != 0 or "PET_NODE_RANK" in environ:
        return _parse_index("--node-rank", str(rank))

    script = getattr(args, "training_script", None)
    script_args = getattr(args, "training_script_args", None) or ()
    program = [script, *script_args]
    if list(argv[-len(program) :]) != program:
        # A launcher called torchrun with arguments other than argv. The rank is ignored if all nodes report 0.
        return 0

    torchrun_args = argv[: -len(program)]
    if any(arg.startswith(("--node-", "--node_")) for arg in torchrun_args):
        return 0
    return None


def host_index(environ: Mapping[str, str] = os.environ) -> int | None:
    """Return the scheduler's index of this host in the job, None if there is none."""
    for name in HOST_INDEX_VARIABLES:
        if environ.get(name):
            return _parse_index(name, environ[name])
    return None


def _parse_index(name: str, text: str) -> int | None:
    if re.fullmatch(r"[0-9]{1,9}", text):
        return int(text)
    log.warning("%s: found %.40r, expected a non-negative integer; ignoring it when ordering the nodes", name, text)
    return None
