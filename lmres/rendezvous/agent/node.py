"""An agent as torch's main thread uses it: wait for a group, ask whether to continue, end.

``runtime.py`` has the other threads. They pass their results and errors to the main thread through ``_outcome`` and
``_error``.
"""

from __future__ import annotations

import contextlib
import logging
import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass

from lmres.adapters.bootstrap import protect
from lmres.errors import ConfigError, ExitCode, LmresError
from lmres.rendezvous import torch_agent
from lmres.rendezvous.agent.driver import LEAVE_S
from lmres.rendezvous.agent.runtime import Runtime
from lmres.rendezvous.agent.state_dir import write_private_json
from lmres.rendezvous.agent.worker_group import now_ms
from lmres.rendezvous.protocol.codec import to_plain
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.preemption import heard
from lmres.rendezvous.protocol.rounds import End, Leave, Outcome, StopWorkers

log = logging.getLogger("lmres")

CLOSE_S = 8.0
_CONTINUES = "continues"
"""In place of torch's state, if the agent does not end with its node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FormedGroup:
    """The group that torch may start, with this node's place in it."""

    generation: int
    slot: int
    world_size: int
    master_address: str
    master_port: int


class AgentNode(Runtime):
    """One agent. Its public methods are called by torch's main thread."""

    def next_group(self, restarts_left: int | None) -> FormedGroup | End:
        """Block until this node is in a formed group, or must end."""
        self._blame_unseen_restart()
        with self._changed:
            self._restarts_left = restarts_left
            self._port.reserve(self._agent.me.address)
            self._waiting = True
            self._poke()
            while True:
                ended = self._over()
                if ended is not None:
                    return ended
                group = self._formed_group()
                if group is not None:
                    self._enter(group)
                    return group
                self._changed.wait(1.0)

    def verdict(self) -> bool | End:
        """Return what torch must do now. torch asks at each of its polls.

        False: continue. True: call ``next_group`` again, since the old workers are gone. ``End``: end the agent.
        """
        if self._crew.unkillable:
            return self._unkillable_end()
        ended = self._over()
        if ended is not None and ended.exit_code != 0:
            self._crew.stop()
            if self._crew.alive:
                return False
            self._crew.open_gate()  # the workers are gone, so torch has nothing to stop
            return ended
        outcome = self._outcome
        if outcome is None or ended is not None or not self._must_stop(outcome) or self._crew.alive:
            return False
        if outcome.standing == "ended":  # the run is over, but this agent still writes its state
            return False
        self._crew.open_gate()
        # The charged node returns False: torch then sees the failure itself and uses up a restart.
        return not (outcome.charged and self._crew.has_failure)

    def stop_workers(self) -> bool:
        """Stop the workers, and return whether they are gone, so that torch can call ``next_rendezvous``."""
        self._crew.stop()
        if self._crew.alive:
            return False
        self._crew.open_gate()
        return True

    def step_down(self, reason: str) -> None:
        """Leave the run, although this process continues. It may create another node then."""
        self._leave = Leave(reason=reason, planned=True)
        self.close(_CONTINUES)
        self._folder.release()

    def _must_stop(self, outcome: Outcome) -> bool:
        order = outcome.order(StopWorkers)
        return order is not None and order.generation == self._crew.generation

    def leave_on_signal(self, name: str) -> bool:
        """Return True if this agent saves its state first and then ends by itself, False if it must end now.

        It is called in a signal handler, so it takes no lock.
        """
        if not hasattr(self, "_store"):  # it still waits for the store, and nothing would act on a notice
            return False
        notice = heard(self._notice, name, now_ms(), round(self.policy.recovery.leave_within_s * 1000))
        self._notice = notice or self._notice
        if notice is None and self._leave is None:
            self._leave = Leave(reason=f"{name} received again", planned=True)
        self._poke()
        return notice is not None

    def close(self, torch_state: str) -> None:
        """Leave the run and end everything that this agent started. Idempotent, takes a limited time, never raises."""
        if self._closed or not hasattr(self, "_control"):
            return
        self._closed = True
        self._at_exit = torch_state == "exit"
        steps: tuple[Callable[[], object], ...] = (
            lambda: self._upkeep.stop() if self._upkeep is not None else None,
            lambda: self._finish_unwatched(torch_state),
            lambda: self._request_leave(torch_state),
            self._crew.stop,
            self._join_control,
            lambda: self._crew.join_stop(self.policy.workers.stop_grace_s + CLOSE_S),
            lambda: self._report_left() if torch_state != _CONTINUES else None,
            self._crew.close,
            self._detectors.close,
            self._neighbours.close,
            self._close_vault,
            self._guardian.close,
            self._watch.stop,
            self._watch_store.close,
            self._leave_store,
            self._port.free,
            self._reap_server,
            lambda: self._metrics.close() if self._metrics is not None else None,
            self.events.close,
        )
        for step in steps:
            try:
                step()
            except Exception:
                log.exception("an error while this agent was ending; the remaining steps follow")

    def _request_leave(self, torch_state: str) -> None:
        over = self._outcome is not None and self._outcome.end is not None and self._outcome.end.run_over
        if self._leave is None:
            notice = self._notice.reason if self._notice is not None else ""
            reason = notice or ("the run is over" if over else f"the agent ended ({torch_state})")
            self._leave = Leave(reason=reason, planned=over or bool(notice))
        self._closing.set()
        self._poke()

    def _join_control(self) -> None:
        if self._control.is_alive():  # ``start`` starts it last, so it may not run yet
            self._control.join(LEAVE_S + 2.0)

    def _close_vault(self) -> None:
        if self._safe is not None:
            self._safe.close(hurry=self._notice is not None and self._notice.is_over(now_ms()))

    def _report_left(self) -> None:
        me, leave = self._agent.me, self._leave
        reason = leave.reason if leave is not None else ""
        self.events.emit("agent_left", self._agent.view.generation, address=me.address, reason=reason)
        if self._at_exit:
            torch_agent.ignore_signals()  # a second signal would interrupt the interpreter while it exits

    # -- helpers of the main thread ------------------------------------------------------------------------------------

    def _over(self) -> End | None:
        """Return how this agent must end, because of an error or by the plan; None while it continues."""
        if self._error is not None:
            if self._notice is not None:
                return End(exit_code=int(ExitCode.TRAINING_FAILED), reason=f"{self._notice.reason}; {self._error}")
            if isinstance(self._error, LmresError):
                return End(exit_code=int(self._error.exit_code), reason=str(self._error))
            reason = f"a thread of lmres failed and this agent can not continue: {self._error!r}; submit the job again"
            return End(exit_code=int(ExitCode.INFRASTRUCTURE_LOST), reason=reason)
        return self._outcome.end if self._outcome is not None else None

    def _formed_group(self) -> FormedGroup | None:
        """Return the newest group if it has formed, includes this node, and has no workers here yet."""
        outcome = self._outcome
        if outcome is None or outcome.formed is None or outcome.plan is None or outcome.slot is None:
            return None
        formed = outcome.formed
        if formed.generation <= self._crew.generation or formed.generation != outcome.plan.generation:
            return None
        return FormedGroup(
            generation=formed.generation,
            slot=outcome.slot,
            world_size=len(outcome.plan.active),
            master_address=formed.master_address,
            master_port=formed.master_port,
        )

    def _enter(self, group: FormedGroup) -> None:
        """Prepare everything for the workers of this generation, which torch starts next."""
        outcome = self._outcome
        assert outcome is not None and outcome.plan is not None
        self._folder.renew()
        self._write_context(outcome.plan, group)
        env = self._worker_env(outcome.plan, group)
        os.environ.update(env)
        hands_off = outcome.plan.fallback.hands_off
        if self._safe is not None:
            assert self._scene is not None
            self._safe.begin(self._scene)
            if outcome.plan.recovery_step or not hands_off:
                env[protect.VARIABLE] = self._safe.settings(outcome.plan).encode()
        if not hands_off:
            env |= self._detectors.worker_env()
        elif not outcome.plan.recovery_step:  # otherwise the workers report it when they have restored their state
            reason = outcome.plan.fallback.reason or "protection may be the cause of the last failures"
            self.events.emit("protection_off", group.generation, adapter="all", parts=["checkpoint"], reason=reason)
        env |= self.worker_env
        self._narrator.formed(group.generation)
        plan = outcome.plan
        restored = (plan.recovery_step, plan.recovery_origin) if plan.recovery_step else None
        self._crew.begin(group.generation, self._local_world_size, env, restored=restored, origin=plan.origin)
        self._detectors.begin(plan, group.slot)
        self._waiting = False

    def _worker_env(self, plan: Plan, group: FormedGroup) -> dict[str, str]:
        step = str(plan.recovery_step)
        return {
            "LMRES_RUN_ID": self._run_id,
            "LMRES_NODE_ID": self.node_id,
            "LMRES_GENERATION": str(group.generation),
            "LMRES_SLOT": str(self.replica.slot(group.slot) if self.replica else group.slot),
            "LMRES_RESUME_STEP": step,
            "LMRES_STATE_DIR": str(self.state_dir),
            "LMRES_RESTART_CONTEXT": str(self.context_path),
            "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP": step,
        }

    def _write_context(self, plan: Plan, group: FormedGroup) -> None:
        body = {"run_id": self._run_id, "node_id": self.node_id, "slot": group.slot, **to_plain(plan)}
        if self.replica is not None:
            for holder in (body, *body["active"]):
                holder["slot"] = self.replica.slot(holder["slot"])
            body["recovery_source"] = self.replica.by_slot(plan.recovery_source)
        try:
            write_private_json(self.context_path, body)
        except (OSError, ConfigError) as error:
            log.warning("the restart context can not be written, the workers start without it: %s", error)
            with contextlib.suppress(OSError):
                self.context_path.unlink()  # workers would take an old file for the current one

    def _blame_unseen_restart(self) -> None:
        """Report a restart by torch itself as a failure.

        torch does so when the workers are functions instead of a command, because lmres does not start those.
        """
        outcome, generation = self._outcome, self._crew.generation
        if outcome is None or outcome.plan is None or generation == 0 or outcome.plan.generation != generation:
            return
        if outcome.order(StopWorkers) is not None or outcome.end is not None:
            return
        me = self._agent.me
        cause = Cause(
            failure_class="process_crash",
            node_id=me.node_id,
            incarnation=me.incarnation,
            host=me.host,
            detail="torch found a failed worker and restarts the group",
            rank=(outcome.slot or 0) * self._local_world_size,
            local_rank=0,
        )
        self._crew.add_evidence(cause, "primary", now_ms())

    def _finish_unwatched(self, torch_state: str) -> None:
        """Report the success of workers that lmres did not start, and wait for the success of the other nodes."""
        if torch_state != "succeeded" or self._crew.pids() or self._over() is not None:
            return
        self._crew.succeeded = self._crew.generation
        self._poke()
        with self._changed:
            self._changed.wait_for(
                lambda: self._error is not None or (self._outcome is not None and self._outcome.end is not None),
                self.options.join_timeout_s,
            )

    def _unkillable_end(self) -> End:
        pids = ", ".join(map(str, self._crew.unkillable))
        reason = f"worker processes on this node can not be killed (pid {pids}), so the node is unfit"
        me = self._agent.me
        cause = Cause(
            failure_class="node_unhealthy", node_id=me.node_id, incarnation=me.incarnation, host=me.host, detail=reason
        )
        plan = self._outcome.plan if self._outcome is not None else None  # may be newer than the workers
        generation = plan.generation if plan is not None else None
        self._crew.add_evidence(cause, "primary", now_ms(), generation=generation, fit=False)
        return End(exit_code=int(ExitCode.QUARANTINED), reason=reason)

    def _leave_store(self) -> None:
        """Sign off at the store, whose process ends when the last agent has done so."""
        self._store.bye(timeout_ms=1_000)
        self._store.close()

    def _reap_server(self) -> None:
        """Wait at most a second for the store process, which ends by itself when the last agent has left."""
        if self._server is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._server.wait(1.0)
