"""The metrics of an agent: their definitions, and how their values follow from its events and rounds.

``exporter.py`` hands them to Prometheus and OpenTelemetry. Labels take only the values that are listed here. So the
number of series is fixed, and every counter exists from the start: Prometheus does not see the first increase of a
counter that appears later.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import product
from typing import Literal, get_args

from lmres.link.messages import Participation
from lmres.observer.events import EventFields
from lmres.rendezvous import phases
from lmres.rendezvous.protocol.levels import LEVELS
from lmres.rendezvous.protocol.plan import Action, Plan
from lmres.rendezvous.protocol.records import Recovered, Stepped, Unprotected, VaultSummary
from lmres.rendezvous.protocol.rounds import Inputs, Outcome, Standing
from lmres.scout.failures import CLASSES

Values = dict[str, dict[tuple[str, ...], float]]
"""The values of each metric, by its labels."""

ACTIONS = tuple(action for action in get_args(Action) if action not in ("start", "stop"))
ROLES: tuple[str, ...] = get_args(Standing)
PHASES = tuple(name.removesuffix("_s") for name in phases.PHASES if name != "total_s")
MODES = ("restart", "quorum")
STEPS = ("new", "repeated")
KEPT = ("restorable", "verified", "durable")
SOURCES = ("steps", "captures", "replays", "beside")


@dataclass(frozen=True, slots=True)
class Metric:
    """``labels``: the values of each label."""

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
    # the node
    Metric("lmres_mode", "1 for the mode of the run, 0 for the other.", {"mode": MODES}),
    Metric("lmres_role", "1 for the role that this node has, 0 for the others.", {"role": ROLES}),
    Metric("lmres_slot", "Slot that this node holds; in quorum mode that of its replica."),
    Metric("lmres_generation", "Number of the newest recovery plan; in quorum mode that for this replica."),
    Metric("lmres_restarts_left", "Crashes of a worker that this agent can still survive."),
    Metric("lmres_heartbeat_age_seconds", "Time since the store has answered this agent."),
    Metric("lmres_waiting_for_node", "1 while the run waits for an agent to join."),
    # training
    Metric("lmres_step", "Newest step that a worker of this node has completed."),
    Metric("lmres_steps_total", "Completed steps; repeated: again after a recovery.", {"steps": STEPS}),
    Metric("lmres_training_seconds_total", "Time that new and repeated steps took.", {"steps": STEPS}),
    Metric("lmres_active_seconds_total", "Time in which this node held a slot."),
    Metric("lmres_goodput_ratio", "Share of the time with a slot that new steps took, since the agent began."),
    Metric("lmres_loss", "Loss of the newest step, on one node of the run; missing if it is not finite."),
    Metric("lmres_update_size", "How far that step has moved a sample of the parameters (root of the mean square)."),
    Metric("lmres_skipped_steps", "Steps whose updates are left out, in this job and in earlier ones."),
    # failures
    Metric(
        "lmres_faults_total",
        "Faults that were detected in the run.",
        {"failure_class": CLASSES, "verdict": ("attributed", "inconclusive")},
    ),
    Metric(
        "lmres_recoveries_total",
        "Recovery plans of the run, without its start, its end, rehearsals, rollbacks and growth.",
        {"failure_class": CLASSES, "action": ACTIONS},
    ),
    Metric(
        "lmres_recovery_seconds_total",
        "Time that recoveries took on this node.",
        {"failure_class": CLASSES, "phase": PHASES},
    ),
    Metric(
        "lmres_bad_numbers_total",
        "Bad numbers that were found in the run. recover: a plan follows; report: training goes on.",
        {"trouble": ("nonfinite", "spike", "shift"), "reaction": ("recover", "report")},
    ),
    Metric("lmres_steps_lost_total", "Steps that the recoveries of this node have lost."),
    Metric(
        "lmres_recovery_level",
        "1 for the level at which this node last came back, 0 for the others.",
        {"level": tuple(LEVELS)},
    ),
    # the training state
    Metric("lmres_unprotected", "1 while this node trains without captures that can be restored."),
    Metric(
        "lmres_kept_step",
        "Newest step that every rank can restore from memory, that has been verified, or that is in files.",
        {"state": KEPT},
    ),
    Metric("lmres_lag_steps", "Completed steps since the kept one.", {"state": KEPT}),
    Metric("lmres_worst_lag_seconds", "Most training time that a fault would have cost in the last minute."),
    Metric("lmres_worst_lag_steps", "Most steps that a fault would have cost in the last minute."),
    Metric("lmres_safe_after_seconds", "Longest time from a capture until it was safe, in the last minute."),
    Metric("lmres_state_copies", "Copies of this node's newest state in memory, its own included."),
    Metric("lmres_state_copies_wanted", "Copies that the policy asks for."),
    Metric("lmres_vault_memory_bytes", "Memory that the vault of this node uses."),
    Metric("lmres_vault_memory_limit_bytes", "Memory that the vault of this node may use."),
    Metric(
        "lmres_protection_cost_ratio",
        "Share of the time that protection takes on one rank. captures and replays are timed, the rest estimated.",
        {"source": SOURCES},
    ),
    # quorum mode
    Metric("lmres_quorum_replicas", "Replicas that take part in the training."),
    Metric("lmres_quorum_changes_total", "Changes of the replicas that take part."),
    Metric("lmres_quorum_epoch", "Number of the newest epoch."),
    Metric("lmres_quorum_starts", "How often the workers of this replica were started."),
    Metric("lmres_quorum_heals_from", "The replica that gives this one its state now."),
    Metric("lmres_quorum_untrained_ratio", "Share of the batches whose replica was missing."),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Trained:
    """Steps completed since the last look, and the time they took."""

    new_steps: int = 0
    repeated_steps: int = 0
    new_s: float = 0.0
    repeated_s: float = 0.0


@dataclass(slots=True)
class StepTracker:
    """Follows the step count of one node. ``reached``: the highest step that the run is known to have completed.

    It separates the time that a node spends in new steps from the time that failures cost.

    A step is new when it is completed for the first time in the run::

        step      1  2  3  4  5  6  7   crash     5  6  7  8  9  10
        time      |------ new -------|  recovery  |-rep.-|-- new --|
        captured           4

    The time up to the first step after a start belongs to the start or the recovery.
    """

    reached: int = 0
    _generation: int = 0
    _step: int = 0
    _at_ms: int | None = None

    def resume(self, generation: int, step: int) -> None:
        """Note the first step that a worker has completed in a generation."""
        if generation > self._generation:
            self._generation = generation
            self._step = step - 1
            self._at_ms = None

    def look(self, generation: int, step: int | None, now_ms: int) -> Trained:
        """Return what was trained since the last look. Time without a completed step is not counted yet, because it is
        lost if the workers fail before they complete it."""
        if generation != self._generation or step is None or step <= self._step:
            return Trained()
        span_s = (now_ms - self._at_ms) / 1000 if self._at_ms is not None else 0.0
        steps = step - self._step
        new = max(0, step - max(self.reached, self._step))
        self.reached = max(self.reached, step)
        self._step = step
        self._at_ms = now_ms
        new_s = span_s * new / steps
        return Trained(new_steps=new, repeated_steps=steps - new, new_s=new_s, repeated_s=span_s - new_s)


class Figures:
    """The values of one agent's metrics. A value that is not known is missing."""

    def __init__(self) -> None:
        self._counts: Values = {
            metric.name: dict.fromkeys(product(*metric.labels.values()), 0.0)
            for metric in METRICS
            if metric.kind == "counter"
        }
        self._gauges: Values = {"lmres_role": _chosen("joining", ROLES)}
        self._epoch: Values = {}
        self._classes: dict[int, str] = {}
        """The failure class of each plan, by its generation."""
        self._requested: set[int] = set()
        self._steps = StepTracker()
        self._keeping: VaultSummary | None = None
        self._kept: Values = {}
        self._answered_ms: int | None = None
        self._had_slot = False

    def add_event(self, event: EventFields) -> None:
        """Count an event of this agent."""
        known: str = event.get("failure_class", "")  # another version of this package may report others
        failure_class: str = known if known in CLASSES else "unknown"
        match event["event"]:
            case "training_resumed":
                self._steps.resume(event["generation"], event["step"])
            case "fault_detected":
                self._count("lmres_faults_total", failure_class, event["verdict"])
                if "trouble" in event:
                    self._count("lmres_bad_numbers_total", event["trouble"], event["reaction"])
            case "plan_committed" if event.get("rehearsal") or event.get("rollback") or event.get("newcomers"):
                self._requested.add(event["to_generation"])
            case "plan_committed" if event["action"] in ACTIONS:
                self._classes[event["to_generation"]] = failure_class
                self._count("lmres_recoveries_total", failure_class, event["action"])
            case "recovery_completed" if event["generation"] not in self._requested:
                failure_class = self._classes.get(event["generation"], "unknown")
                for phase in PHASES:
                    self._count("lmres_recovery_seconds_total", failure_class, phase, by=event[f"{phase}_s"] or 0.0)
                self._count("lmres_steps_lost_total", by=event.get("steps_lost") or 0)
            case "quorum_changed":
                self._epoch = _plain(lmres_quorum_replicas=len(event["members"]), lmres_quorum_epoch=event["quorum_id"])
                self._count("lmres_quorum_changes_total")

    def add_round(self, outcome: Outcome, inputs: Inputs, slot: int | None) -> None:
        """Take over what a round of this agent has shown. ``slot``: the one to report."""
        now_ms = inputs.now_ms
        plan = outcome.plan
        lease = inputs.lease
        has_slot = outcome.standing == "active"
        if has_slot and self._had_slot and self._answered_ms is not None:
            self._count("lmres_active_seconds_total", by=(now_ms - self._answered_ms) / 1000)
        self._answered_ms = now_ms
        self._had_slot = has_slot
        if plan is not None and plan.cause is not None:  # a standby has not seen the steps of the others
            self._steps.reached = max(self._steps.reached, plan.cause.step or 0, plan.steps_made)
        trained = self._steps.look(inputs.workers_generation, lease.step, now_ms)
        self._count("lmres_steps_total", "new", by=trained.new_steps)
        self._count("lmres_steps_total", "repeated", by=trained.repeated_steps)
        self._count("lmres_training_seconds_total", "new", by=trained.new_s)
        self._count("lmres_training_seconds_total", "repeated", by=trained.repeated_s)
        if lease.keeping is not self._keeping:  # the vault was asked just now; only now its steps can be compared
            self._keeping = lease.keeping
            self._kept = _kept(lease.keeping, lease.step) if lease.keeping is not None else {}
        levels = [fact.level for fact in inputs.facts if isinstance(fact, Recovered) and fact.level]
        is_exposed = any(isinstance(fact, Unprotected) and fact.reason for fact in inputs.facts)
        points = lease.losses.points if lease.losses is not None and has_slot else ()
        if points and points[-1].generation == inputs.workers_generation:
            curve = lease.losses
        else:
            curve = None
        self._gauges = {
            "lmres_recovery_level": _chosen(levels[-1], LEVELS) if levels else {},
            "lmres_role": _chosen(outcome.standing, ROLES),
            **_plain(
                lmres_slot=slot,
                lmres_generation=plan.generation if plan is not None else None,
                lmres_restarts_left=inputs.restarts_left,
                lmres_waiting_for_node=outcome.alert,
                lmres_unprotected=is_exposed if has_slot else None,
                lmres_step=lease.step if has_slot else None,
                lmres_loss=curve.points[-1].loss if curve is not None else None,
                lmres_update_size=curve.update if curve is not None else None,
                lmres_skipped_steps=sum(last - first + 1 for first, last in plan.skipped) if plan is not None else None,
            ),
            **self._kept,
            **(_of_replica(plan, inputs) if plan is not None else {}),
        }

    def values(self, now_ms: int) -> Values:
        """Return the values at this time."""
        active_s = self._counts["lmres_active_seconds_total"][()]
        new_s = self._counts["lmres_training_seconds_total"]["new",]
        return {
            **{name: dict(series) for name, series in self._counts.items()},
            **self._gauges,
            **self._epoch,
            **_plain(
                lmres_heartbeat_age_seconds=(now_ms - self._answered_ms) / 1000 if self._answered_ms else None,
                lmres_goodput_ratio=min(1.0, new_s / active_s) if new_s and active_s else None,
            ),
        }

    def _count(self, name: str, *labels: str, by: float = 1.0) -> None:
        self._counts[name][labels] += by


def _chosen(value: str, among: Iterable[str]) -> dict[tuple[str, ...], float]:
    """Return 1 for this value of a label, and 0 for the others."""
    return {(each,): float(each == value) for each in among}


def _plain(**values: float | None) -> Values:
    """Return the values of metrics without labels, as far as they are known."""
    return {name: {(): float(value)} for name, value in values.items() if value is not None}


def _of_replica(plan: Plan, inputs: Inputs) -> Values:
    """Return the mode, and the metrics of this node's replica if it has one."""
    mode = MODES[bool(plan.generations) or plan.group is not None]
    told = inputs.lease.participation or Participation()
    has_stepped = any(isinstance(fact, Stepped) and fact.generation == plan.generation for fact in inputs.facts)
    batches, missed = told.counts(inputs.lease.step or 0)
    return {
        "lmres_mode": _chosen(mode, MODES),
        **_plain(
            lmres_quorum_starts=plan.starts,
            lmres_quorum_heals_from=None if has_stepped else told.sender,
            lmres_quorum_untrained_ratio=missed / batches if batches and told.replicas > 1 else None,
        ),
    }


def _kept(keeping: VaultSummary, step: int | None) -> Values:
    """Return the metrics about the training state that a vault keeps. ``step``: the newest completed one."""
    newest = dict(zip(KEPT, (keeping.safe_step, keeping.verified_step, keeping.durable_step), strict=True))
    kept: dict[tuple[str, ...], float] = {(name,): at for name, at in newest.items() if at is not None}
    return {
        "lmres_protection_cost_ratio": {(name,): cost for name, cost in keeping.overhead.items() if name in SOURCES},
        "lmres_kept_step": kept,
        "lmres_lag_steps": {name: max(0, step - at) for name, at in kept.items()} if step is not None else {},
        **_plain(
            lmres_worst_lag_seconds=keeping.lag_s,
            lmres_worst_lag_steps=keeping.lag_steps,
            lmres_safe_after_seconds=keeping.safe_after_s,
            lmres_state_copies=keeping.copies,
            lmres_state_copies_wanted=keeping.copies_wanted,
            lmres_vault_memory_bytes=keeping.memory_bytes,
            lmres_vault_memory_limit_bytes=keeping.memory_limit_bytes,
        ),
    }
