"""Prepare an agent's components for the workers of a new plan."""

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.link.environment import CHECKPOINT_VARIABLE, DISABLE_VARIABLE, WATCH_VARIABLE
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.lifecycle import AgentState
from lmres.rendezvous.agent.vault_controller import worker_settings
from lmres.rendezvous.protocol.plan import ExceptionInfo, Plan
from lmres.rendezvous.protocol.planner.fallback import is_verification_failure


class GenerationStarter:
    """Begins each generation on this node. Runs in torch's main thread."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self._context = parts.context
        self._workers = parts.workers
        self._lifecycle = parts.lifecycle
        self._reporter = parts.reporter
        self._code = parts.code
        self._vault = parts.vault
        self._detectors = parts.detectors
        self._slowdowns = parts.slowdowns
        self._required_step = 0

    def has_code_for(self, plan: Plan) -> bool:
        """Return whether this node has the plan's code version. If it cannot get that version, give up the slot."""
        problem = self._code.launch_problem(plan)
        if problem and self._reporter.is_first_time((plan.generation, problem)):
            cause = self._context.make_cause("node_unhealthy", problem)
            self._workers.faults.add(cause, generation=plan.generation, is_healthy=False)
        return problem == ""

    def begin(self, plan: Plan, slot: int, env: dict[str, str]) -> None:
        """Prepare all components for the plan's workers, and add their variables to the workers' ``env``."""
        fallback = plan.fallback
        self._required_step = self._next_required_step(plan)
        if self._vault is not None:
            assert self._parts.vault_plan is not None
            self._vault.begin_generation(self._parts.vault_plan)
            if plan.recovery_step or not fallback.stays_unprotected:
                env[CHECKPOINT_VARIABLE] = worker_settings(
                    self._context,
                    plan,
                    self._vault.directory,
                    self._slowdowns.estimate_for(plan),
                    required_step=self._required_step,
                ).encode()
        if self._detectors.is_enabled:
            env[WATCH_VARIABLE] = self._detectors.watch_settings(plan).encode()
        if disabled := self._context.policy.workers.disable:
            env[DISABLE_VARIABLE] = ",".join(disabled)
        # Workers that stay unprotected after a restore report that themselves.
        if fallback.hands_off and not (plan.recovery_step and fallback.stays_unprotected):
            reason = fallback.reason or fallback.hands_off_text
            self._context.events.emit(
                "protection_off", plan.generation, adapter="all", parts=["checkpoint"], reason=reason
            )

        self._reporter.recoveries.on_group_formed(plan.generation)
        restored = None
        if plan.recovery_step:
            restored = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        self._workers.faults.expect_step_after(self._unresolved_error(plan))
        self._code.begin_generation(plan)
        self._workers.begin_generation(
            plan.generation, self._context.local_world_size, env, restored=restored, origin=plan.origin
        )
        self._detectors.begin_generation(plan, slot)
        self._parts.workers_plan = plan
        self._lifecycle.enter(AgentState.RUNNING)

    def _next_required_step(self, plan: Plan) -> int:
        """Return the step that this node's ranks have completed before, and so must reach again. 0 if there is none."""
        if not plan.repeats_same_steps:
            return 0
        previous = self._parts.workers_plan
        if previous is None or previous.generation + 1 != plan.generation:  # other nodes have made those steps
            return 0 if plan.rehearsal else plan.steps_made
        # The ranks need not make equally many steps.
        local_step = min((worker.progress.step for worker in self._workers.current), default=0)
        is_retry = plan.recovery_step == previous.recovery_step or is_verification_failure(plan.cause)
        return max(self._required_step, local_step) if is_retry else local_step

    def _unresolved_error(self, plan: Plan) -> ExceptionInfo | None:
        """Return the user exception behind this plan's restart, if the launch command itself allows no restarts."""
        config = self._context.agent.view.config
        if config is None or config.restarts_without_state != 0 or self._context.is_quorum_mode:
            return None
        cause = plan.cause
        if plan.rejected_code is not None:
            return None
        if cause is None or cause.failure_class != "user_exception" or cause.in_set_up:
            return None
        return cause.exception
