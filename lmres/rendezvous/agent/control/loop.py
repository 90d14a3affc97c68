"""Run the background threads of an agent.

- The *control* thread runs control cycles against the store and executes the resulting commands.
- The *watch* thread wakes the control thread when the store changes. This only reduces latency: the control thread
  would also see the change at its next heartbeat.
- The *pulse* thread sends heartbeats to the guardian, to show that this process is not frozen.
- The *peer monitor* keeps connections to other agents, and reports broken connections.
- The *storeless* thread asks the other hosts of the group, while the store is silent, whether it is still complete.
- The *worker monitor* receives the workers' messages and exit statuses.

If any of these threads except the peer monitor fails, the workers are stopped and torch's main thread shuts the agent
down (``node.py``).
"""

import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator

from lmres.errors import LmresError, StoreError, StoreLost
from lmres.rendezvous.agent.context import now_ms, start_thread
from lmres.rendezvous.agent.control.closing import AgentCloser
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.control.generations import GenerationStarter
from lmres.rendezvous.agent.control.notices import NoticeHandler
from lmres.rendezvous.agent.control.outages import OutageHandler
from lmres.rendezvous.agent.control.rescue import StateRescue
from lmres.rendezvous.agent.control.timeouts import SilenceGuard
from lmres.rendezvous.agent.driver import LEAVE_TIMEOUT_S, CycleDriver, LeaseFence
from lmres.rendezvous.agent.lifecycle import AgentState
from lmres.rendezvous.agent.recovery_notice import announce_recovery
from lmres.rendezvous.agent.vault_controller import VaultController
from lmres.rendezvous.protocol import control_cycle
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome, FreezeVault
from lmres.rendezvous.protocol.exiting import are_peers_exiting
from lmres.rendezvous.protocol.leases import with_progress_point
from lmres.rendezvous.protocol.planner import signals
from lmres.rendezvous.protocol.records import (
    Lease,
    ProgressPoint,
    SaveOrder,
    SignalDelivery,
)
from lmres.rendezvous.protocol.store_cache import NUM_DECIDERS
from lmres.rendezvous.protocol.vault_commands import build_vault_plan
from lmres.rendezvous.workers.error_handlers import NoRestore
from lmres.store.backends.table import type_of

log = logging.getLogger("lmres")

POLL_TIMEOUT_S = 2.0
"""Maximum time for which a poll by torch blocks while there is nothing to act on."""


class ControlLoop:
    """Drives the components of one agent. ``AgentNode`` creates this object and calls its public methods.

    Args:
        build: Builds the components, given their ``on_error``.
    """

    def __init__(self, build: Callable[..., Components]) -> None:
        parts = build(on_error=self.fail)
        self._parts = parts
        self.context = parts.context
        self.workers = parts.workers
        self.pending_exit = parts.pending_exit
        self._lifecycle = parts.lifecycle
        self._reporter = parts.reporter
        self._code = parts.code
        self._readiness = parts.readiness
        self._vault = parts.vault
        self._detectors = parts.detectors
        self.generations = GenerationStarter(parts)
        self._rescue = StateRescue(parts)
        self._notices = NoticeHandler(parts)
        self._silence = SilenceGuard(parts)
        self._outages = OutageHandler(parts, self._rescue, self._notices, self._silence)

        self._restarts_left: int | None = None
        self._progress_history: tuple[ProgressPoint, ...] = ()
        self._outcome_changed = threading.Condition()
        self._control_thread = threading.Thread()
        self._action_needed = threading.Event()

    def start(self, on_cycle: Callable[[CycleOutcome, CycleInputs], None]) -> None:
        """Start the components and threads. The control thread calls ``on_cycle`` after each control cycle."""
        self._parts.start()
        self._lifecycle.enter(AgentState.RUNNING)
        start_thread("lmres-pulse", self._silence.send_heartbeats, self.fail)
        # This call blocks, so the pulse thread must already run, or the guardian would consider the agent frozen.
        self._detectors.start()
        self._control_thread = start_thread("lmres-control", lambda: self._run(on_cycle), self.fail)
        start_thread("lmres-watch", self._parts.store_watch.run, self.fail)
        start_thread("lmres-storeless", self._outages.link.run, self.fail)

    @property
    def outcome(self) -> CycleOutcome | None:
        """The outcome of the latest control cycle."""
        return self._parts.outcome

    # -- torch's main thread ------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def waiting_for_group(self, restarts_left: int | None) -> Iterator[Callable[[float], object]]:
        """Announce that this node is ready to join a new worker group.

        Yields:
            A function that waits for the next control cycle, with a timeout in seconds. Inside the ``with`` block,
            ``outcome`` changes only during that wait.
        """
        with self._outcome_changed:
            self._restarts_left = restarts_left
            self._parts.master_port.reserve(self.context.agent.me.address)
            self._lifecycle.enter(AgentState.WAITING)
            self._lifecycle.wake()
            yield self._outcome_changed.wait

    def wait_for_action(self) -> None:
        """Block until the workers have stopped or the agent must exit, for at most ``POLL_TIMEOUT_S``.

        Exit codes are hidden from torch until then, so more frequent polls would be useless.
        """
        if self.workers.current:  # Empty with a function entry point, whose workers torch monitors itself.
            self._action_needed.wait(POLL_TIMEOUT_S)

    def close(self, torch_state: str) -> None:
        """Leave the run and shut down all components. Finishes in bounded time and never raises."""
        AgentCloser(self._parts, self._rescue, self._notices, self._silence, self._outages).close(
            torch_state,
            finish_workers=lambda: self._finish_unmanaged_workers(torch_state),
            join_control_thread=self._join_control_thread,
        )

    def _join_control_thread(self) -> None:
        if self._control_thread.is_alive():
            self._control_thread.join(LEAVE_TIMEOUT_S + 2.0)

    def _finish_unmanaged_workers(self, torch_state: str) -> None:
        """Report the success of workers that lmres did not start, and wait for the success of the other nodes."""
        if torch_state == "succeeded" and not self.workers.current and self.pending_exit() is None:
            self.workers.record_success()
            with self._outcome_changed:
                self._outcome_changed.wait_for(self.pending_exit, self._parts.options.join_timeout_s)

    # -- control thread -----------------------------------------------------------------------------------------------

    def _run(self, on_cycle: Callable[[CycleOutcome, CycleInputs], None]) -> None:
        store = self._parts.connection.store
        heartbeat = self.context.policy.heartbeat
        fence = LeaseFence(
            timeout_s=heartbeat.full_timeout_s,
            is_cut_off=lambda timeout_ms: store.is_cut_off(timeout_ms=timeout_ms),
            on_fence=self._outages.fence_workers,
            only_group_s=self._outages.only_group_s,
            short_timeout_s=lambda: self._silence.short_timeout_s,
        )
        driver = CycleDriver(
            agent=self.context.agent,
            store=store,
            get_inputs=self._collect_inputs,
            sleep=self._lifecycle.sleep,
            endpoint=self._parts.options.endpoint,
            read_timeout_s=self._parts.options.read_timeout_s,
            heartbeat_interval_s=heartbeat.interval_for(self._parts.options.min_nodes),
            heartbeat_timeout_s=heartbeat.full_timeout_s,
            complete_s=lambda: self._outages.link.complete_s,
            expects_new_store=self._outages.expects_new_store,
            on_outage=self._outages.on_outage,
            on_preempted_outage=lambda: self._rescue.save_as_precaution(may_use_fallbacks=self._rescue.wants_files),
            on_long_outage=self._outages.on_long_outage,
            first_request_ms=type_of(self._parts.options.store).first_request_ms,
            # Quorum mode needs no fence, because a partitioned replica cannot change the membership epoch.
            fence=None if self.context.is_quorum_mode else fence,
        )

        while self._lifecycle.error is None:
            self._outages.link.asking_since_ms = now_ms()
            outcome, inputs = driver.run_cycle()
            self._outages.link.asking_since_ms = None
            self._silence.record_silence(outcome)
            self._apply_outcome(outcome)
            on_cycle(outcome, inputs)
            if inputs.leave is not None:
                return
            self._lifecycle.sleep(outcome.next_cycle_ms / 1000)

    def _collect_inputs(self) -> CycleInputs:
        """Collect this node's current state and reports for the next control cycle."""
        workers = self.workers
        vault = self._vault
        detectors = self._detectors
        outcome = self._parts.outcome
        step = workers.step
        self._parts.stalls.observe(workers.generation, step, now_ms())
        clock_s = round(time.time(), 3)
        if outcome is not None and outcome.slot == 0 and not outcome.group:
            self._progress_history = with_progress_point(self._progress_history, clock_s, step)
        timeout_revision = self._silence.apply_timeouts(self._outages.link.silent_ms)

        return CycleInputs(
            now_ms=now_ms(),
            waiting=self._lifecycle.state is AgentState.WAITING,
            workers_generation=workers.generation,
            workers_alive=workers.alive,
            succeeded=workers.succeeded_generation,
            has_stopped_itself=bool(workers.succeeded_generation) and workers.has_stopped_early,
            restarts_left=self._restarts_left,
            master_port=self._parts.master_port.number,
            address=self._parts.site.address,
            lease=Lease(
                incarnation="",
                counter=0,
                step=step,
                warm=None if workers.is_wrapped else self._readiness.warm_workers,
                cold_reason=None if workers.is_wrapped else self._readiness.cold_reason,
                keeping=vault.summary if vault is not None else None,
                paces=detectors.paces,
                round_trips_us=detectors.round_trips.measured_us or None,
                clock_s=clock_s,
                trail=self._progress_history,
                losses=self._parts.losses,
                participation=self._reporter.recoveries.participation,
                facts=workers.status_facts or None,
                worker_pids=tuple(worker.pid for worker in workers.current) or None,
                timeout_ms=self._silence.lease_timeout_ms,
                timeout_revision=timeout_revision,
                longest_silence_ms=self.context.agent.silences.longest_ms,
                recovery_s=self.context.recovery_cost.ms // 1000 if workers.generation else None,
                hang_timeouts=detectors.hang_timeouts,
                is_exiting=workers.is_exiting or None,
                stalled_s=self._parts.stalls.stalled_s(now_ms()) if workers.alive and not workers.stopping else None,
            ),
            reports=(
                *workers.reports,
                *self._reporter.reports,
                *filter(None, (self._parts.stager.report, self._parts.trial.report)),
                *self._code.with_health(detectors.reports),
                *self._readiness.reports,
                *self._parts.peers.loss_reports,
                *self._parts.site.reports,
            ),
            inventory=vault.inventory if vault is not None else None,
            saved=vault.save_result if vault is not None else None,
            host_check=detectors.host_check,
            notice=self._lifecycle.preemption_notice,
            leave=self._lifecycle.leave_request,
        )

    def _apply_outcome(self, outcome: CycleOutcome) -> None:
        """Pass the outcome of a control cycle to all components, then execute its commands."""
        agent = self.context.agent
        workers = self.workers
        notice = self._notices.take()
        if outcome.end is not None and outcome.end.starts_over:
            workers.stop(skip_grace=True)
            self._publish_outcome(outcome)
            return

        self._outages.is_storeless = False
        gone = agent.view.gone(agent.me.node_id)
        self._rescue.was_unheard |= gone is not None and gone.how == "lost"
        self._rescue.was_unheard &= outcome.status != "active"
        if agent.restorer.joined_id and self._reporter.is_first_time(agent.restorer.joined_id):
            self._code.on_store_replaced(must_publish=agent.cache.decider_index() in range(NUM_DECIDERS))
            self._readiness.on_store_replaced()
        is_settling = agent.restorer.is_settling  # Nodes that have yet to rejoin would look lost.
        if self._vault is not None and not is_settling:
            self._update_vault(self._vault, outcome)
        self._outages.write_final_files()
        if outcome.plan is not None:
            self._code.follow(outcome.plan, outcome.slot, agent.view.open_trial())
        vault_summary = self._vault.summary if self._vault is not None else None
        if not is_settling:
            self._detectors.on_cycle(outcome, vault_summary)
        if workers.is_exiting and self._parts.workers_plan is not None:
            workers.are_peers_exiting = are_peers_exiting(agent.cache, self._parts.workers_plan)
        self._parts.site.on_cycle(agent)
        self._parts.peers.set_members(agent.me, agent.cache.peers())
        self._reporter.on_cycle(outcome, workers, vault_summary, warm_workers=self._readiness.warm_workers or 0)
        self._parts.trial.check(outcome.plan, self._reporter.recoveries.resume, vault_summary)
        self._parts.stager.on_cycle(outcome)
        self._readiness.on_cycle(outcome, has_had_workers=workers.generation > 0)

        delivery = agent.view.get(SignalDelivery)
        held_signal = workers.held_signal
        if delivery is not None and (held_signal is None or signals.is_delivered(agent.view, held_signal)):
            # Deliver before a command ends the pause, so that all workers receive the signals at the same step.
            workers.deliver_signals(delivery.revision)
        has_snapshot = outcome.plan is not None and self._parts.has_snapshot(outcome.plan)
        announce_recovery(workers, agent, outcome, has_snapshot=has_snapshot)
        if notice is not None and outcome.find_command(control_cycle.StopWorkers) is not None:
            self._notices.leave_time_to_handlers(notice, has_snapshot=has_snapshot)
        for command in outcome.commands:
            self._execute(command)
        leases = agent.cache.leases
        for node_id in leases.awaited_nodes(now_ms(), leases.timeout_ms):
            if self._reporter.is_first_time((node_id, leases.last_seen(node_id).revision)):
                log.warning(
                    "%s is silent, but its connections are open and there is no snapshot yet, so the run waits for it"
                    " for up to %.0f s (join_timeout)",
                    node_id,
                    leases.timeout_of(node_id) / 1000,
                )

        self._parts.store_watch.on_cycle(agent)
        self._publish_outcome(outcome)

    def _publish_outcome(self, outcome: CycleOutcome) -> None:
        """Hand an outcome to torch's main thread."""
        workers = self.workers
        with self._outcome_changed:
            self._parts.outcome = outcome
            self._outcome_changed.notify_all()

        workers_stopped = outcome.find_command(control_cycle.StopWorkers) is not None and not workers.alive
        if workers_stopped or self.pending_exit() is not None:
            self._action_needed.set()
        else:
            self._action_needed.clear()

    def _execute(self, command: control_cycle.NodeCommand) -> None:
        match command:
            case control_cycle.StopWorkers():
                self.workers.stop(generation=command.generation, skip_grace=command.skip_grace)
            case control_cycle.EvictWorkers():
                self.workers.stop(generation=command.generation)
            case control_cycle.ReportSuccess():
                self.workers.expose_success()
            case control_cycle.PauseWorkers():
                self.workers.pause.request(command)
            case control_cycle.InspectWorkers():
                self._detectors.request_hang_report(command.generation)
            case FreezeVault() if self._vault is not None:
                self._vault.freeze(command.generation, list_all_ranks=command.list_all_ranks)
            case control_cycle.UnfreezeVault() if self._vault is not None:
                self._vault.unfreeze()
            case control_cycle.SaveStep() if self._vault is not None:
                self._vault.save(command)

    def _update_vault(self, vault: VaultController, outcome: CycleOutcome) -> None:
        """Bind the vault to this run and replica group, and pass it the current plan."""
        agent = self.context.agent
        config = agent.view.config
        vault.follow_address(agent.me.address)
        group = outcome.group
        freeze = outcome.find_command(FreezeVault)
        # If a replica group is about to take this node, keep its freeze command so that the vault reports immediately.
        if group is None or freeze is None:
            freeze = FreezeVault(generation=0, list_all_ranks=not agent.settings.config.is_large)
        group_matches_mode = (group is not None) == self.context.is_quorum_mode
        if config is not None and agent.cache.registered and group_matches_mode:
            vault.bind_to_run(config.token, group, freeze.generation, list_all_ranks=freeze.list_all_ranks)

        if outcome.plan is not None:
            view = agent.group_records
            build_plan = functools.partial(build_vault_plan, outcome.plan, outcome.slot, view)
            self._parts.vault_plan = view.memoize(("vault", outcome.slot), build_plan)
            vault.update_plan(self._parts.vault_plan)
            self._parts.slowdowns.on_cycle(agent, outcome.plan, vault.summary)
            order = agent.view.get(SaveOrder)
            is_due = order is not None and order.generation == agent.view.generation and outcome.slot == 0
            if order is not None and is_due and self._reporter.is_first_time(order):
                vault.write_checkpoint(order.step)
            files = agent.view.finished.files if agent.view.finished is not None else None
            for plan in () if files is None else (files, *files.parts):
                if plan.set_aside is not None and plan.group == outcome.plan.group:
                    vault.set_aside_at_end(build_vault_plan(plan, outcome.slot, view))

    # -- any thread ---------------------------------------------------------------------------------------------------

    def fail(self, error: BaseException) -> None:
        """Stop the workers, and pass a thread's fatal error to the main thread, which shuts the agent down."""
        if isinstance(error, StoreError) and not isinstance(error, StoreLost):
            error = StoreLost(f"the store at {self._parts.options.endpoint} is no longer usable: {error}")
        if isinstance(error, StoreLost):
            log.error("%s; stopping the workers", error)
            self.context.events.emit(
                "fault_detected",
                self.workers.generation,
                failure_class="store_lost",
                verdict="attributed",
                suspects=[],
                evidence=[{"reporter": self.context.me.node_id}],
                detail=str(error),
            )
            self._rescue.save_as_precaution(may_use_fallbacks=self._rescue.wants_files)
            self.workers.rule_out_recovery(NoRestore(is_final=True, has_dead_peer=True), self.workers.generation)
        elif not isinstance(error, LmresError):
            log.error("a thread of lmres failed; stopping the workers and this agent", exc_info=error)

        self.workers.stop()
        with self._outcome_changed:
            self._lifecycle.fail(error)
            self._outcome_changed.notify_all()
        self._action_needed.set()
