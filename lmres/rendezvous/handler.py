"""The adapter between torchelastic's ``RendezvousHandler`` interface and ``AgentNode``.

The agent exits by raising ``SystemExit`` with a documented exit code, or torch's ``ChildFailedError`` if training
failed.
"""

import logging
import os
import sys
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import ClassVar, NoReturn

from torch.distributed.elastic.agent.server import ElasticAgent
from torch.distributed.elastic.multiprocessing import SignalException
from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousInfo

from lmres.errors import ExitCode, InternalError, exit_code_for_signal
from lmres.policy.schema import Policy
from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.context import Extensions
from lmres.rendezvous.agent.node import AgentNode
from lmres.rendezvous.agent.reporting.log_output import report_dropped, set_drop_handler
from lmres.rendezvous.agent.reporting.protection import warn_if_snapshots_disabled
from lmres.rendezvous.options import BACKEND, AgentOptions
from lmres.rendezvous.protocol.control_cycle import AgentExit
from lmres.system.container import leave_exit_code
from lmres.system.internal_errors import as_internal_error

log = logging.getLogger("lmres")

_LEAVE_CODES = (ExitCode.TRAINING_FAILED, ExitCode.STOPPED, ExitCode.PREEMPTED)


class LmresHandler(RendezvousHandler):  # type: ignore[misc]
    """The rendezvous handler of one agent. Only torch's main thread uses it.

    Args:
        options: The validated launch options.
        policy: The policy, or None if the run has none.
        extensions: Optional components for the agent, such as the notifier.
    """

    has_stopped_itself: ClassVar[bool] = False
    """``AgentNode.has_stopped_early`` of the handler that was shut down last. This is a class attribute because torch
    does not expose the handler to its caller.
    """
    _is_started = False
    _leave_code: int | None = None
    """The user's replacement for ``_LEAVE_CODES``, which applies if another agent can continue the run."""

    def __init__(self, options: AgentOptions, policy: Policy | None, extensions: Extensions) -> None:
        self._options = options
        self._policy = policy
        self._extensions = extensions
        self._agent: ElasticAgent | None = None
        self._node = AgentNode(options, policy, extensions)
        set_drop_handler(self._on_lines_dropped)
        torch_agent.install_signal_handlers(self._node.leave_on_signal)

    def get_backend(self) -> str:
        return BACKEND

    @property
    def use_agent_store(self) -> bool:
        # Each generation creates a new store on a new port, so that workers never see an earlier generation's keys.
        return False

    def get_run_id(self) -> str:
        return self._options.run_id

    def is_closed(self) -> bool:
        return False

    def set_closed(self) -> None:
        """Do nothing. The records in the store determine when a run ends."""

    def next_rendezvous(self) -> RendezvousInfo:
        """Block until this node is part of a formed worker group. The first call starts the ``AgentNode``."""
        with self._exit_on_error():
            self._leave_code = leave_exit_code()
            if not self._is_started:
                self._start()
            torch_agent.preserve_worker_logs(self._agent, self._node.generation)
            group = self._node.next_group(torch_agent.restarts_left(self._agent))
        if isinstance(group, AgentExit):
            self._exit(group)

        # All nodes run the same number of workers (checked when they join), so ranks follow from the slot.
        os.environ["TORCH_ELASTIC_WORKER_IDENTICAL"] = "1"
        return group

    def num_nodes_waiting(self) -> int:
        """Return 1 to make torch restart the local workers, otherwise 0.

        The result is 1 exactly when a newer plan affects this node and its old workers have exited.
        """
        if not self._is_started:
            return 0
        with self._exit_on_error():
            torch_agent.install_signal_handlers(self._node.leave_on_signal)
            self._node.record_worker_log_dir(torch_agent.worker_log_dir(self._agent))
            verdict = self._node.next_action()
        if isinstance(verdict, AgentExit):
            self._exit(verdict)
        return 1 if verdict else 0

    def shutdown(self) -> bool:
        """Leave the run and release the agent's resources."""
        report_dropped()
        LmresHandler.has_stopped_itself = self._node.has_stopped_early
        self._node.close(torch_agent.group_state(self._agent))
        if self._extensions.notifier is not None:
            self._extensions.notifier.close()
        return True

    @contextmanager
    def _exit_on_error(self) -> Iterator[None]:
        """Turn an exception into an exit with that error's code, so that it is not mistaken for a training failure."""
        try:
            yield
        except SignalException:  # torch shuts this agent down itself
            raise
        except Exception as error:
            lmres_error = as_internal_error(error)
            if isinstance(lmres_error, InternalError):
                log.exception("internal lmres error in this agent; please report it with this traceback")
            self._exit_with_code(int(lmres_error.exit_code), str(lmres_error))

    def _start(self) -> None:
        self._agent = torch_agent.find_calling_agent()
        self._is_started = True
        torch_agent.hide_launcher_traceback(self._exit_on_signal)

        if torch_agent.restarts_left(self._agent) == 0:
            log.warning(
                "--max-restarts is 0, so this agent exits the first time one of its workers crashes; "
                "increase --max-restarts to allow restarts"
            )
        warn_if_snapshots_disabled(self._policy)

        if self._policy is not None:
            # A fixed seed keeps the order of string sets across restarts, so the program's setup builds the same data.
            hash_seed = zlib.crc32(self._options.run_id.encode()) or 1
            os.environ.setdefault("PYTHONHASHSEED", str(hash_seed))

        try:
            self._node.start(torch_agent.read_worker_spec(self._agent))
        except SignalException as error:  # the agent is still waiting for the store, so there are no workers to stop
            self._exit_on_signal(error.sigval.name)

    def _exit_on_signal(self, name: str) -> NoReturn:
        self._exit_with_code(self._leave_code or int(exit_code_for_signal(name)), f"{name} received")

    def _on_lines_dropped(self, stream: str, lines: int) -> None:
        self._node.events.emit("output_dropped", self._node.generation, stream=stream, lines=lines)

    def _exit(self, agent_exit: AgentExit) -> NoReturn:
        """Exit the agent, reporting the root cause of a training failure in torch's ``ChildFailedError`` format."""
        # Whether another agent can continue the run, in this job or in the next.
        can_continue = not agent_exit.run_over or agent_exit.by_signal
        if self._leave_code is not None and agent_exit.exit_code in _LEAVE_CODES and can_continue:
            self._exit_with_code(self._leave_code, agent_exit.reason)

        if agent_exit.cause is not None and agent_exit.exit_code in (ExitCode.TRAINING_FAILED, ExitCode.NO_PROGRESS):
            error = torch_agent.make_child_failed_error(
                torch_agent.program_name(self._agent), agent_exit.cause, self._node.state_dir
            )
            log.error("%s", agent_exit.reason)
            if agent_exit.exit_code == ExitCode.TRAINING_FAILED:
                raise error
            print(error, file=sys.stderr, flush=True)
            raise SystemExit(agent_exit.exit_code)

        self._exit_with_code(agent_exit.exit_code, agent_exit.reason)

    def _exit_with_code(self, code: int, reason: str) -> NoReturn:
        level = logging.INFO if code == 0 else logging.ERROR
        log.log(level, "this agent ends with exit code %d: %s", code, reason)
        raise SystemExit(code)
