"""Build the components of one agent, and pass the messages of its workers and its vault to them."""

import logging
import math
import os
import uuid
from collections.abc import Callable
from pathlib import Path

from lmres.gemini import vault_events
from lmres.link.code import CODE_DIR
from lmres.link.messages import LinkMessage, Losses, UpdatedSettings
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.code.keeper import CodeKeeper
from lmres.rendezvous.agent.connect import StoreConnection, new_incarnation
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.rendezvous.agent.driver import StoreWatch
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.lifecycle import Lifecycle
from lmres.rendezvous.agent.master_port import MasterPort
from lmres.rendezvous.agent.monitors.node_monitors import NodeMonitors
from lmres.rendezvous.agent.readiness import Readiness
from lmres.rendezvous.agent.registration import make_settings, process_is_dead
from lmres.rendezvous.agent.reporting.reporter import AgentReporter
from lmres.rendezvous.agent.set_aside import Launch
from lmres.rendezvous.agent.site.check import SiteCheck
from lmres.rendezvous.agent.slowdown_memory import SlowdownMemory
from lmres.rendezvous.agent.trial_monitor import TrialMonitor
from lmres.rendezvous.agent.update_stager import UpdateStager
from lmres.rendezvous.agent.vault_controller import VaultController
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.control_cycle import AgentExit, CycleOutcome
from lmres.rendezvous.protocol.leases import with_losses
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import (
    LossCurve,
)
from lmres.rendezvous.protocol.stalls import StallClock
from lmres.rendezvous.protocol.vault_commands import VaultPlan
from lmres.rendezvous.torch_agent import WorkerSpec
from lmres.rendezvous.workers.guardian import Guardian
from lmres.rendezvous.workers.process import WorkerProcess

log = logging.getLogger("lmres")


class Components:
    """The components of one agent, and the plans that they work by. They do not run until ``start``.

    Args:
        options: The agent's launch options.
        policy: The user's policy. If None, lmres does not attach to the workers.
        lifecycle: The agent's state and shutdown requests, shared with ``AgentNode``.
        connection: The open connection to the store.
        site: The completed site check, with this agent's registration record and its port for other agents.
        state_dir: The agent's private directory.
        events: The agent's event log.
        worker_spec: Describes the workers that torch will start.
        launch: Describes the agent's command and the scheduler's job.
        on_error: Gets the fatal error of a component's thread.
    """

    def __init__(
        self,
        options: AgentOptions,
        policy: Policy | None,
        lifecycle: Lifecycle,
        connection: StoreConnection,
        *,
        site: SiteCheck,
        state_dir: Path,
        events: EventLog,
        worker_spec: WorkerSpec,
        launch: Launch,
        on_error: Callable[[BaseException], None],
    ) -> None:
        self.options = options
        self.lifecycle = lifecycle
        self.connection = connection
        effective_policy = options.effective_policy(policy)
        token = uuid.uuid4().hex
        self.site = site
        self.peers = site.peers
        settings = make_settings(
            options, policy, worker_spec, me=site.member, store_exits_with_agent=connection.store_exits_with_agent
        )
        agent = Agent(settings=settings, new_incarnation=new_incarnation, process_is_dead=process_is_dead)

        # The only node of a run cannot be replaced, so its workers may keep training while the agent is starved.
        is_only_node = options.max_nodes == 1 and connection.server is not None
        guardian_timeout_s = math.inf if is_only_node else effective_policy.heartbeat.full_timeout_s
        context = AgentContext(
            run_id=options.run_id,
            policy=effective_policy,
            attaches_to_workers=policy is not None,
            agent=agent,
            events=events,
            guardian=Guardian(token=token, timeout_s=guardian_timeout_s, private_dirs=(state_dir / CODE_DIR,)),
            state_dir=state_dir,
            local_world_size=worker_spec.local_world_size,
            wake=lifecycle.wake,
            secret_file=connection.secret_file,
            secret=connection.secret,
            ports=options.ports,
            is_from_lmres_run=options.restarts_without_state is not None,
            check_identity=options.check_identity,
            launch=launch,
        )
        self.context = context

        self.store_watch = StoreWatch(
            connection.store.clone(),
            agent,
            wake=lifecycle.wake,
            retry_s=effective_policy.heartbeat.interval_for(options.min_nodes),
        )
        self.reporter = AgentReporter(context)
        is_trusted = connection.is_private  # Workers execute what the store carries.
        self.code = CodeKeeper(
            context, connection.store.clone(), is_trusted=is_trusted, has_other_nodes=options.max_nodes > 1
        )
        self.readiness = Readiness(
            context, token=token, launch=worker_spec.launch, store=connection.store, is_trusted=is_trusted
        )
        self.workers = WorkerGroup(
            context,
            connection.store.clone(),
            token=token,
            fork_server=self.readiness.fork_server,
            on_message=self._on_worker_message,
            on_error=on_error,
            on_out_of_memory=self._on_out_of_memory,
            lmres_pids=self._lmres_pids,
            prepare_launch=self.code.prepare_launch,
        )
        self.vault: VaultController | None = None
        if Checkpointing.from_policy(policy).enabled:
            self.vault = VaultController(
                context,
                on_event=self._on_vault_event,
                check_oom_kill=self.workers.faults.check_oom_kill,
                get_step=lambda: self.workers.step,
            )
        self.detectors = NodeMonitors(context, self.workers)
        self.trial = TrialMonitor(context, self.workers)
        self.stager = UpdateStager(context, self.code, self.trial, on_error)
        self.slowdowns = SlowdownMemory()
        self.master_port = MasterPort(options.ports)
        self.stalls = StallClock(now_ms())

        self.losses: LossCurve | None = None
        """Written by the worker monitor's thread."""
        self.outcome: CycleOutcome | None = None
        """The outcome of the latest control cycle. Written by the control thread."""
        self.vault_plan: VaultPlan | None = None
        """Derived from the plan in ``outcome``."""
        self.workers_plan: Plan | None = None
        """The plan with which the present workers were started."""

    def start(self) -> None:
        """Start all components but the detectors."""
        for component in (self.vault, self.context.guardian, self.code, self.readiness, self.workers):
            if component is not None:
                component.start()

    @property
    def plan(self) -> Plan | None:
        """The plan of the latest control cycle."""
        return self.outcome.plan if self.outcome is not None else None

    def has_snapshot(self, plan: Plan) -> bool:
        """Return whether the generation of ``plan`` has restored a snapshot or taken a safe one."""
        summary = self.vault.summary if self.vault is not None else None
        return plan.recovery_step > 0 or (summary is not None and summary.safe_step is not None)

    def pending_exit(self) -> AgentExit | None:
        """Return the exit that a thread's error or the latest control cycle requires, or None to keep running."""
        error_exit = self.lifecycle.exit_for_error()
        if error_exit is not None:
            return error_exit
        if self.outcome is None:
            return None
        return self.outcome.end

    def _lmres_pids(self) -> dict[str, int | None]:
        fork_server = self.readiness.fork_server
        return {
            "vault": self.vault.pid if self.vault is not None else None,
            "agent": os.getpid(),
            "warm workers": fork_server.pid if fork_server is not None else None,
        }

    def _on_out_of_memory(self) -> None:
        if self.vault is not None:
            self.vault.reduce_memory_limit()

    def _on_worker_message(self, worker: WorkerProcess, message: LinkMessage) -> None:
        self.readiness.on_worker_message(message, is_wrapped=self.workers.is_wrapped)
        self.reporter.on_worker_message(worker, message)
        if isinstance(message, Losses):
            self.losses = with_losses(self.losses, worker.identity.generation, message)
        elif isinstance(message, UpdatedSettings):
            self.trial.on_settings(worker.identity.generation, message)

    def _on_vault_event(self, event: vault_events.VaultEvent) -> None:
        """Dispatch a vault event to the other components. Runs in the vault client's thread."""
        self.reporter.on_vault_event(event)
        match event:
            case vault_events.CorruptionFound():
                self.detectors.report_corruption(event)
            case vault_events.ForcedSnapshotSafe():
                self.workers.faults.record_safe_step(event.step)
