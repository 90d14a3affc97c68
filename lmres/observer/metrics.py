"""Define an agent's metrics, and compute their values from its events and control cycles.

``exporter`` publishes the values to Prometheus and OpenTelemetry. All label values are enumerated here, so the number
of series is fixed and every counter can be initialized to zero. This matters because Prometheus misses the first
increase of a counter that appears later.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import product
from typing import Literal, get_args

from lmres.link.messages import Participation
from lmres.observer.events import EventFields
from lmres.observer.run import RunStateName
from lmres.rendezvous import phases
from lmres.rendezvous.protocol.control_cycle import AgentStatus, CycleInputs, CycleOutcome
from lmres.rendezvous.protocol.levels import LEVELS
from lmres.rendezvous.protocol.plan import Action, Plan
from lmres.rendezvous.protocol.quorum_history import count_steps
from lmres.rendezvous.protocol.records import Recovered, ResumeWarning, Stepped, Unprotected, VaultSummary
from lmres.scout.failures import FAILURE_CLASSES, failure_traits

MetricValues = dict[str, dict[tuple[str, ...], float]]
"""Metric values, keyed by metric name and then by the tuple of label values."""

ACTIONS = tuple(action for action in get_args(Action) if action not in ("start", "stop"))
ROLES: tuple[str, ...] = get_args(AgentStatus)
RUN_STATES = tuple(state for state in get_args(RunStateName) if state not in ("no_answer", "unknown"))
"""The states that an agent can report. In the other two, there is no agent."""
PHASES = tuple(name.removesuffix("_s") for name in phases.PHASES if name != "total_s")
MODES = ("restart", "quorum")
STEP_KINDS = ("new", "repeated")
KEPT_STEP_KINDS = ("restorable", "verified", "durable")
OVERHEAD_SOURCES = ("steps", "captures", "copies", "replays", "beside")


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of a metric. ``labels`` maps each label name to its possible values."""

    name: str
    help: str
    labels: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @property
    def kind(self) -> Literal["counter", "gauge"]:
        if self.name.endswith("_total"):
            return "counter"
        return "gauge"


COMMON_LABELS = ("run_id", "node_id")
METRICS = (
    Metric(
        "lmres_run_state",
        "1 for the state that lmres status shows, 0 for the others. One node reports it, while it reaches the store.",
        {"state": RUN_STATES},
    ),
    # Node
    Metric("lmres_mode", "1 for the mode of the run, 0 for the other.", {"mode": MODES}),
    Metric("lmres_role", "1 for this node's current role, 0 for the others.", {"role": ROLES}),
    Metric("lmres_slot", "Slot that this node holds; in quorum mode, the number of its replica."),
    Metric("lmres_generation", "Number of the newest recovery plan; in quorum mode, the newest for this replica."),
    Metric("lmres_restarts_left", "Worker restarts that this agent has left (see --max-restarts)."),
    Metric("lmres_heartbeat_age_seconds", "Time since the store last responded to this agent."),
    Metric("lmres_waiting_for_node", "1 while the run waits for a standby."),
    Metric("lmres_waiting_for_update", "1 while the run waits for lmres update, because the program keeps failing."),
    # Training progress
    Metric("lmres_step", "Newest step completed by a worker on this node."),
    Metric("lmres_steps_total", "Completed steps, either new or repeated after a recovery.", {"steps": STEP_KINDS}),
    Metric("lmres_training_seconds_total", "Time spent in new and in repeated steps.", {"steps": STEP_KINDS}),
    Metric("lmres_active_seconds_total", "Time during which this node was active (held a slot)."),
    Metric("lmres_goodput_ratio", "Fraction of this node's active time spent in new steps, since the agent started."),
    Metric("lmres_loss", "Loss of a recent step, reported by one node of the run; absent if it is not finite."),
    Metric("lmres_update_size", "Root mean square of a recent step's update, over a sample of the parameters."),
    Metric("lmres_skipped_steps", "Steps whose optimizer updates are skipped, including those of earlier jobs."),
    Metric("lmres_code_version", "Number of the code version that the workers run; each job starts at 1."),
    Metric("lmres_updates_total", "Code updates that restarted the workers.", {"outcome": ("accepted", "rolled_back")}),
    # Failures
    Metric(
        "lmres_faults_total",
        "Faults detected in the run. During the trial of an update, only the faults of nodes count.",
        {"failure_class": FAILURE_CLASSES, "verdict": ("attributed", "inconclusive")},
    ),
    Metric(
        "lmres_recoveries_total",
        "Recovery plans of the run, excluding its start, its end, rehearsals, rollbacks, updates and scale-ups.",
        {"failure_class": FAILURE_CLASSES, "action": ACTIONS},
    ),
    Metric(
        "lmres_recovery_seconds_total",
        "Time that this node spent in successful recovery attempts; lmres_goodput_ratio also reflects failed ones.",
        {"failure_class": FAILURE_CLASSES, "phase": PHASES},
    ),
    Metric(
        "lmres_bad_numbers_total",
        "Non-finite values and loss anomalies in the run. recover: triggers a recovery; report: training continues.",
        {"trouble": ("nonfinite", "spike", "shift"), "reaction": ("recover", "report")},
    ),
    Metric("lmres_steps_lost_total", "Steps lost in the recoveries of this node."),
    Metric(
        "lmres_recovery_level",
        "1 for the level of this node's last resume, 0 for the other levels.",
        {"level": tuple(LEVELS)},
    ),
    # Snapshots and checkpoints
    Metric("lmres_unprotected", "1 while this node has no usable snapshot: they are off, missing or incomplete."),
    Metric(
        "lmres_kept_step",
        "Newest step that is in memory for all ranks (restorable), agreed among the replicas (verified), "
        "or in a checkpoint (durable).",
        {"state": KEPT_STEP_KINDS},
    ),
    Metric(
        "lmres_lag_steps",
        "Steps completed since the newest restorable, agreed or durable step.",
        {"state": KEPT_STEP_KINDS},
    ),
    Metric("lmres_checkpoint_failing", "1 from a failed checkpoint write on this node until a write succeeds."),
    Metric("lmres_worst_lag_seconds", "Highest age of the restorable snapshot in the last minute."),
    Metric("lmres_worst_lag_steps", "Maximum number of steps that a fault would have cost in the last minute."),
    Metric("lmres_safe_after_seconds", "Maximum time until a snapshot could survive a node loss, in the last minute."),
    Metric("lmres_verified_age_seconds", "Age of the newest state that has passed replay."),
    Metric("lmres_state_copies", "In-memory copies of this node's newest snapshot, including the local one."),
    Metric("lmres_state_copies_wanted", "Target for lmres_state_copies: checkpoint.replicas, or less with few nodes."),
    Metric("lmres_vault_memory_bytes", "Memory used by this node's vault, the process that holds its snapshots."),
    Metric(
        "lmres_vault_memory_limit_bytes", "Memory limit of this node's vault, the process that holds its snapshots."
    ),
    Metric(
        "lmres_protection_cost_ratio",
        "Steady overhead of lmres as a fraction of one rank's time. Absent until it is known.",
        {"source": OVERHEAD_SOURCES},
    ),
    Metric("lmres_protection_startup_seconds", "One-time overhead of lmres in the first steps of the current workers."),
    # Quorum mode
    Metric("lmres_quorum_replicas", "Number of replicas in the quorum."),
    Metric("lmres_quorum_changes_total", "Changes of the quorum's membership, including reconnections."),
    Metric("lmres_quorum_epoch", "Number of the newest membership epoch (the quorum id)."),
    Metric("lmres_quorum_starts", "Number of times that this replica's workers were started."),
    Metric("lmres_quorum_heals_from", "Replica from which this replica is currently receiving the training state."),
    Metric("lmres_quorum_untrained_ratio", "Fraction of batches skipped because their replica was not in the quorum."),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class StepDelta:
    """The steps completed since the previous update, and the time that they took."""

    new_steps: int = 0
    repeated_steps: int = 0
    new_s: float = 0.0
    repeated_s: float = 0.0


@dataclass(slots=True)
class StepTracker:
    """Classifies a node's steps as new or repeated, to separate useful training time from time lost to failures.

    A step is new when it is completed for the first time in the run::

        step      1  2  3  4  5  6  7   crash     5  6  7  8  9  10
        time      |------ new -------|  recovery  |-rep.-|-- new --|
        captured           4

    The time until the workers complete their first step counts as startup or recovery, not as training.

    Attributes:
        highest_step: The highest step that the run is known to have completed.
    """

    highest_step: int = 0
    _generation: int = 0
    _step: int = 0
    _last_step_ms: int | None = None

    def resume(self, generation: int, step: int) -> None:
        """Start tracking a new generation, given the first step that a worker completed in it."""
        if generation > self._generation:
            self._generation = generation
            self._step = step - 1
            self._last_step_ms = None

    def update(self, generation: int, step: int | None, now_ms: int) -> StepDelta:
        """Record the newest completed step and return the progress since the previous update.

        Time spent in an unfinished step is not counted yet, because it is lost if the workers fail during that step.
        """
        if generation != self._generation or step is None or step <= self._step:
            return StepDelta()

        elapsed_s = 0.0
        if self._last_step_ms is not None:
            elapsed_s = (now_ms - self._last_step_ms) / 1000
        steps = step - self._step
        new_steps = max(0, step - max(self.highest_step, self._step))

        self.highest_step = max(self.highest_step, step)
        self._step = step
        self._last_step_ms = now_ms

        new_s = elapsed_s * new_steps / steps
        return StepDelta(
            new_steps=new_steps, repeated_steps=steps - new_steps, new_s=new_s, repeated_s=elapsed_s - new_s
        )


class MetricsAggregator:
    """Computes the current values of one agent's metrics. Unknown values are omitted."""

    def __init__(self) -> None:
        self._counters: MetricValues = {}
        for metric in METRICS:
            if metric.kind == "counter":
                label_combinations = product(*metric.labels.values())
                self._counters[metric.name] = dict.fromkeys(label_combinations, 0.0)

        self._gauges: MetricValues = {"lmres_role": _one_hot("joining", ROLES)}
        self._quorum_gauges: MetricValues = {}
        self._failure_classes: dict[int, str] = {}
        """The failure class of each plan, by its generation."""
        self._requested_generations: set[int] = set()
        self._trial_generations: set[int] = set()
        """The generations of the updates that have not been accepted."""
        self._is_waiting_for_update = False
        self.run_state: RunStateName | None = None
        """The state of the run, on the node that reports it."""
        self._step_tracker = StepTracker()
        self._vault_summary: VaultSummary | None = None
        self._vault_gauges: MetricValues = {}
        self._last_cycle_ms: int | None = None
        self._had_slot = False

    def add_event(self, event: EventFields) -> None:
        """Update the metrics from one of the agent's events."""
        failure_class: str = event.get("failure_class", "")
        if failure_class not in FAILURE_CLASSES:  # Agents of another lmres version may report other classes.
            failure_class = "unknown"

        is_node_fault = failure_traits(failure_class).origin in ("node", "outside")
        if event["event"] == "plan_committed":
            self._is_waiting_for_update = False
            if event.get("update"):
                self._trial_generations.add(event["to_generation"])

        match event["event"]:
            case "training_resumed":
                self._step_tracker.resume(event["generation"], event["step"])
            case "waiting_for_update":
                self._is_waiting_for_update = True
            case "update_accepted":
                self._trial_generations.clear()
                self._increment("lmres_updates_total", "accepted")
            case "update_rolled_back":
                self._increment("lmres_updates_total", "rolled_back")
            case "fault_detected" if is_node_fault or event["generation"] not in self._trial_generations:
                self._increment("lmres_faults_total", failure_class, event["verdict"])
                if "trouble" in event:
                    self._increment("lmres_bad_numbers_total", event["trouble"], event["reaction"])
            case "plan_committed" if event.get("rehearsal") or event.get("rollback") or event.get("newcomers"):
                self._requested_generations.add(event["to_generation"])
            case "plan_committed" if (event.get("update") or event.get("rejected_version")) and not is_node_fault:
                self._requested_generations.add(event["to_generation"])
            case "plan_committed" if event["action"] in ACTIONS:
                self._failure_classes[event["to_generation"]] = failure_class
                self._increment("lmres_recoveries_total", failure_class, event["action"])
            case "recovery_completed" if event["generation"] not in self._requested_generations:
                failure_class = self._failure_classes.get(event["generation"], "unknown")
                for phase in PHASES:
                    self._increment("lmres_recovery_seconds_total", failure_class, phase, by=event[f"{phase}_s"] or 0.0)
                self._increment("lmres_steps_lost_total", by=event.get("steps_lost") or 0)
            case "quorum_changed":
                self._quorum_gauges = _unlabeled(
                    lmres_quorum_replicas=len(event["members"]), lmres_quorum_epoch=event["quorum_id"]
                )
                self._increment("lmres_quorum_changes_total")

    def add_cycle(self, outcome: CycleOutcome, inputs: CycleInputs, slot: int | None) -> None:
        """Update the metrics from a completed control cycle. ``slot`` is the value to report as ``lmres_slot``."""
        now_ms = inputs.now_ms
        plan = outcome.plan
        lease = inputs.lease
        has_slot = outcome.status == "active"
        if has_slot and self._had_slot and self._last_cycle_ms is not None:
            self._increment("lmres_active_seconds_total", by=(now_ms - self._last_cycle_ms) / 1000)
        self._last_cycle_ms = now_ms
        self._had_slot = has_slot

        # Take the run's progress from the plan, because a former standby has not seen the earlier steps.
        if plan is not None and plan.cause is not None:
            self._step_tracker.highest_step = max(
                self._step_tracker.highest_step, plan.cause.step or 0, plan.steps_made
            )
        progress = self._step_tracker.update(inputs.workers_generation, lease.step, now_ms)
        self._increment("lmres_steps_total", "new", by=progress.new_steps)
        self._increment("lmres_steps_total", "repeated", by=progress.repeated_steps)
        self._increment("lmres_training_seconds_total", "new", by=progress.new_s)
        self._increment("lmres_training_seconds_total", "repeated", by=progress.repeated_s)

        # The vault's steps are comparable to the workers' step only right after the vault was queried.
        if lease.keeping is not self._vault_summary:
            self._vault_summary = lease.keeping
            if lease.keeping is None:
                self._vault_gauges = {}
            else:
                self._vault_gauges = _snapshot_gauges(lease.keeping, lease.step or None)

        is_waiting = outcome.alert and outcome.needs_standby
        gauges = _unlabeled(
            lmres_slot=slot, lmres_restarts_left=inputs.restarts_left, lmres_waiting_for_node=is_waiting
        )
        levels = [report.level for report in inputs.reports if isinstance(report, Recovered) and report.level]
        gauges["lmres_recovery_level"] = _one_hot(levels[-1], LEVELS) if levels else {}
        gauges["lmres_role"] = _one_hot(outcome.status, ROLES)
        gauges |= self._vault_gauges
        if has_slot:
            gauges |= _training_gauges(inputs, plan)
        if plan is not None:
            skipped_steps = sum(last - first + 1 for first, last in plan.skipped)
            gauges |= _unlabeled(lmres_generation=plan.generation, lmres_skipped_steps=skipped_steps)
            gauges |= _unlabeled(lmres_code_version=plan.code_version.number)
            gauges |= _replica_gauges(plan, inputs)
        if has_slot and (step_counts := count_steps(outcome.quorum_history, lease.step)):
            gauges |= _unlabeled(lmres_quorum_untrained_ratio=step_counts.untrained_share)
        self._gauges = gauges

    def values(self, now_ms: int) -> MetricValues:
        """Return the values of all metrics as of ``now_ms``."""
        values = {name: dict(series) for name, series in self._counters.items()}
        values |= self._gauges
        values |= self._quorum_gauges
        if self.run_state is not None:
            values["lmres_run_state"] = _one_hot(self.run_state, RUN_STATES)
        values |= _unlabeled(lmres_waiting_for_update=self._is_waiting_for_update)
        if self._last_cycle_ms:
            values |= _unlabeled(lmres_heartbeat_age_seconds=(now_ms - self._last_cycle_ms) / 1000)

        active_s = self._counters["lmres_active_seconds_total"][()]
        new_s = self._counters["lmres_training_seconds_total"][("new",)]
        if new_s and active_s:
            values |= _unlabeled(lmres_goodput_ratio=min(1.0, new_s / active_s))
        return values

    def _increment(self, name: str, *labels: str, by: float = 1.0) -> None:
        self._counters[name][labels] += by


def _one_hot(value: str, choices: Iterable[str]) -> dict[tuple[str, ...], float]:
    """Return one series per choice of a label, set to 1 for ``value`` and to 0 otherwise."""
    return {(choice,): float(choice == value) for choice in choices}


def _unlabeled(**values: float | None) -> MetricValues:
    """Convert keyword arguments to metrics without labels, omitting those that are None."""
    return {name: {(): float(value)} for name, value in values.items() if value is not None}


def _training_gauges(inputs: CycleInputs, plan: Plan | None) -> MetricValues:
    is_unprotected = any(isinstance(report, Unprotected) and report.reason for report in inputs.reports)
    is_refused = any(isinstance(report, ResumeWarning) and report.is_blocking for report in inputs.reports)
    vault = inputs.lease.keeping
    has_snapshot = vault is not None and bool(vault.safe_step or (plan is not None and plan.recovery_step))
    gauges = _unlabeled(
        lmres_unprotected=is_unprotected or is_refused or not has_snapshot,
        lmres_step=inputs.lease.step or None,  # Workers report 0 until they have restored their step.
    )

    curve = inputs.lease.losses
    if curve is not None and curve.points:
        newest_point = curve.points[-1]
        if newest_point.generation == inputs.workers_generation:
            gauges |= _unlabeled(lmres_loss=newest_point.loss, lmres_update_size=curve.update)
    return gauges


def _replica_gauges(plan: Plan, inputs: CycleInputs) -> MetricValues:
    """Return the gauges for the run's mode and, in quorum mode, for this node's replica group."""
    is_quorum = bool(plan.generations) or plan.group is not None
    gauges = _unlabeled(lmres_quorum_starts=plan.starts)
    gauges["lmres_mode"] = _one_hot("quorum" if is_quorum else "restart", MODES)

    participation = inputs.lease.participation or Participation()
    has_stepped = any(isinstance(report, Stepped) and report.generation == plan.generation for report in inputs.reports)
    if not has_stepped:
        gauges |= _unlabeled(lmres_quorum_heals_from=participation.sender)
    return gauges


def _snapshot_gauges(vault: VaultSummary, step: int | None) -> MetricValues:
    """Return the gauges for a vault's snapshots and checkpoints. Lags are relative to the newest completed ``step``."""
    newest_steps = (vault.safe_step, vault.verified_step, vault.durable_step)
    kept_steps: dict[tuple[str, ...], float] = {}
    lag_steps: dict[tuple[str, ...], float] = {}
    for label, kept_step in zip(KEPT_STEP_KINDS, newest_steps, strict=True):
        if kept_step is None:
            continue
        kept_steps[(label,)] = kept_step
        if step is not None:
            lag_steps[(label,)] = max(0, step - kept_step)

    return {
        "lmres_protection_cost_ratio": {
            (name,): cost for name, cost in vault.overhead.items() if name in OVERHEAD_SOURCES
        },
        "lmres_kept_step": kept_steps,
        "lmres_lag_steps": lag_steps,
        **_unlabeled(
            lmres_checkpoint_failing=vault.is_write_failing,
            lmres_protection_startup_seconds=vault.startup_cost_s,
            lmres_worst_lag_seconds=vault.lag_s,
            lmres_worst_lag_steps=vault.lag_steps,
            lmres_safe_after_seconds=vault.safe_after_s,
            lmres_verified_age_seconds=vault.certified_age_s,
            lmres_state_copies=vault.copies,
            lmres_state_copies_wanted=vault.copies_wanted,
            lmres_vault_memory_bytes=vault.memory_bytes,
            lmres_vault_memory_limit_bytes=vault.memory_limit_bytes,
        ),
    }
