"""Decide which of an agent's events are worth a message, and give each thing one key in the whole run.

An incident is posted with its plan, which says what has failed and what happens next. So a fault is held back, and is
posted by itself only if no plan follows, as for a straggler that is only reported.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from lmres.observer.events import EventFields
from lmres.policy.schema import Policy
from lmres.scout.failures import failure_traits
from lmres.system.formatting import format_step_ranges, pluralize

EVENTS = frozenset({"fault_detected", "plan_committed", "protection_armed", "protection_off", "run_finished"})
FAULT_DELAY_S = 30.0
NODE_LOSS_DELAY_S = 5.0
"""Without a standby, no plan follows the loss of a replica's node."""
STANDBY_DELAY_S = 2.0
"""Agents that end together, or a standby that is about to join, look like a lack of standbys for a moment."""
STANDBY_REPEAT_S = 600.0
"""A new standby that is lost too leaves the same agents behind."""
PROTECTION_REPEAT_S = 3600.0
"""Every rank reports a missing protection, after each restart."""
_ACTION_TEXTS = {
    "restart": "the workers restart",
    "replace": "a standby takes over",
    "shrink": "training continues with fewer nodes",
}


@dataclass(frozen=True, slots=True)
class Message:
    """``key``: equal on all agents that see the same thing; empty if the store is lost. ``title``: words of lmres only.
    ``detail``: may quote the program. ``repeat_after_s``: after this time the same key is news again."""

    key: tuple[object, ...]
    title: str
    detail: str
    event: EventFields
    repeat_after_s: float | None = None


@dataclass(slots=True, kw_only=True)
class MessageRules:
    """The messages of one agent. Times are Unix seconds. ``token`` is that of the ``RunConfig``."""

    policy: Policy
    run_id: str
    node_id: str
    _ready: list[Message] = field(default_factory=list)
    _delayed: dict[tuple[object, ...], tuple[float, Message]] = field(default_factory=dict)
    _suppressed_generations: dict[tuple[str, int | None], int] = field(default_factory=dict)
    """For the token and each replica, the newest generation whose faults need no message of their own."""
    _enabled_parts: set[str] = field(default_factory=set)
    _skipped: set[tuple[int, int]] = field(default_factory=set)
    _has_standby: bool = False
    _is_over: bool = False

    def pop_due(self, now_s: float) -> list[Message]:
        """Return the messages that are due, and forget them."""
        due_keys = [key for key, (due_s, _) in self._delayed.items() if due_s <= now_s]
        ready = []
        for key in due_keys:
            _, message = self._delayed.pop(key)
            ready.append(message)

        ready += self._ready
        self._ready = []
        return ready

    def add_event(self, event: EventFields, token: str) -> None:
        if self._is_over:
            return
        match event["event"]:
            case "fault_detected":
                self._on_fault(event, token)
            case "plan_committed":
                self._on_plan(event, token)
            case "protection_armed":
                self._enabled_parts.update(event["parts"])
            case "protection_off":
                # Only what the policy asks for or has worked before. A host without GPUs loses no check of GPUs.
                expected = set(self._enabled_parts)
                if self.policy.checkpoint.enabled:
                    expected.add("checkpoint")
                lost_parts = sorted(expected.intersection(event["parts"]))
                if lost_parts:
                    key = (token, "protection", *lost_parts)
                    detail = f"{', '.join(lost_parts)} on {self.node_id}: {event['reason']}"
                    self._ready.append(
                        Message(key, "protection is off", detail, event, repeat_after_s=PROTECTION_REPEAT_S)
                    )
            case "run_finished":
                if event.get("stopped"):
                    title = "the run was stopped"
                else:
                    title = f"the run {event['outcome']}"
                self._add_final_message((token, "end"), title, event["reason"], event)

    def add_wait(self, reason: str, generation: int, token: str, now_s: float) -> None:
        """Note why training has stopped until a node joins. An empty reason: it has not."""
        self._delayed.pop(("wait",), None)
        if not reason or self._is_over:
            return

        generations: dict[int | None, int] = {None: generation}
        for (category, *_), (_, delayed) in self._delayed.items():
            if category == "fault":
                generations[delayed.event.get("replica")] = delayed.event["generation"]
        self._suppress_faults(token, generations)

        if "standby" in reason:  # depends on the wording of the planner's reasons
            name = "no_standby"
            title = "no standby left, training waits"
        else:
            name = "waiting"
            title = "training waits"
        event = self._make_event(name, now_s, generation=generation, reason=reason)
        message = Message(key=(token, name, "waits", generation), title=title, detail=reason, event=event)
        self._delayed[("wait",)] = (now_s + STANDBY_DELAY_S, message)

    def add_agents(self, usable: Collection[str], slots: int, token: str, now_s: float) -> None:
        """Note the agents that may train, each by a name that is unique to its process. It is news when they are no
        longer more than the places. ``usable`` is empty while the run may be ending: the news then waits."""
        unsent_warning = self._delayed.pop(("agents",), None)
        had_standby = unsent_warning is not None or self._has_standby
        if usable:
            self._has_standby = len(usable) > slots
        else:
            self._has_standby = had_standby

        if had_standby and not self._has_standby and not self._is_over:
            agents = pluralize(len(usable), "agent is", "agents are")
            reason = f"{agents} left for {pluralize(slots, 'slot')}; start more agents"
            event = self._make_event("no_standby", now_s, generation=0, reason=reason)
            key = (token, "agents", *sorted(usable))
            message = Message(
                key=key, title="no standby left", detail=reason, event=event, repeat_after_s=STANDBY_REPEAT_S
            )
            self._delayed[("agents",)] = (now_s + STANDBY_DELAY_S, message)

    def _on_fault(self, event: EventFields, token: str) -> None:
        failure_class = event["failure_class"]
        generation = event["generation"]
        replica = event.get("replica")

        if failure_class == "store_lost" and not event["suspects"]:
            title = "store_lost, the agents that cannot reach the store terminate with exit code 75"
            self._add_final_message((), title, f"{self.node_id}: {event['detail']}", event)
        elif event.get("reaction") == "report":  # bad numbers; no plan will follow
            key: tuple[object, ...] = (token, event["trouble"], event["evidence"][0]["step"])
            title = f"{failure_class}, only reported, training continues"
            self._ready.append(Message(key, title, event["detail"], event))
        elif generation > self._suppressed_generations.get((token, replica), -1):
            nodes = []
            if failure_traits(failure_class).origin == "node":
                nodes = sorted({suspect["node_id"] for suspect in event["suspects"]})
            key = ("fault", token, replica, generation, failure_class, *nodes)
            message = Message(key, _title(failure_class, replica, "no recovery so far"), event["detail"], event)
            if failure_class == "node_lost" and replica is not None:
                delay_s = NODE_LOSS_DELAY_S
            else:
                delay_s = FAULT_DELAY_S
            self._delayed.setdefault(key, (event["time"] + delay_s, message))

    def _on_plan(self, event: EventFields, token: str) -> None:
        failure_class = event["failure_class"]
        action = event["action"]
        parts = event.get("replicas") or [event]
        self._suppress_faults(token, {part.get("replica"): part["from_generation"] for part in parts})
        self._delayed.pop(("wait",), None)

        if event.get("newcomers"):
            growth_key = (token, "plan", event["generation"])
            self._ready.append(Message(growth_key, "the group grows again", event["reason"], event))

        previously_skipped = self._skipped
        self._skipped = {(first, last) for first, last in event.get("skipped", ())}
        if failure_class == "none" or action not in _ACTION_TEXTS:  # the end has a message of its own
            return

        replica = parts[0].get("replica") if len(parts) == 1 else None
        key: tuple[object, ...]
        if replica is not None and failure_class == "user_exception":  # it strikes all replicas at one step
            key = (failure_class, action, event["starts"], event["steps_made"])
        else:
            key = ("plan", event["generation"])

        outcome = _ACTION_TEXTS[action]
        if failure_class == "bad_numbers":
            newly_skipped = sorted(self._skipped - previously_skipped)
            if newly_skipped:
                outcome = f"the run rolls back and skips {format_step_ranges(newly_skipped)}"
            else:
                outcome = "the steps are repeated"
            if replica is not None:  # they spread to all replicas, and each gets a plan
                key = (failure_class, event["trouble_step"], *sorted(self._skipped))
                replica = None
        self._ready.append(Message((token, *key), _title(failure_class, replica, outcome), event["reason"], event))

    def _add_final_message(self, key: tuple[object, ...], title: str, detail: str, event: EventFields) -> None:
        self._ready.append(Message(key, title, detail, event))
        self._is_over = True
        self._delayed.clear()

    def _suppress_faults(self, token: str, generations: Mapping[int | None, int]) -> None:
        """Drop the faults of these replicas, up to these generations. None stands for a run in restart mode."""
        self._suppressed_generations |= {(token, replica): generation for replica, generation in generations.items()}
        for key in list(self._delayed):
            match key:
                case ("fault", _token, replica, *_) if replica in generations:
                    del self._delayed[key]

    def _make_event(self, name: str, now_s: float, **fields: object) -> EventFields:
        return {"time": now_s, "event": name, "run_id": self.run_id, "node_id": self.node_id, **fields}


def _title(failure_class: str, replica: int | None, outcome: str) -> str:
    if replica is None:
        return f"{failure_class}, {outcome}"
    return f"{failure_class} in replica {replica}, {outcome}"
