"""Write an agent's events and log lines, and measure the phases of each recovery.

The control thread calls it after each round, the monitor of the workers with each of their reports. Nothing is decided
here.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from lmres.rendezvous.edge.context import AgentContext
from lmres.rendezvous.edge.crew import Crew, now_ms
from lmres.rendezvous.edge.degraded import Degraded, ReplicaDegraded
from lmres.rendezvous.edge.workers.process import WorkerProcess
from lmres.rendezvous.phases import Marks
from lmres.rendezvous.plan import Plan
from lmres.rendezvous.records import Recovered
from lmres.rendezvous.rounds import End, Note, Outcome
from lmres.scout.consensus import ranks

log = logging.getLogger("lmres")

FIRST_STEP_MS = 120_000
"""How long to wait for the first step. A program without an optimizer of torch never reports one, so its recovery is
then reported without it."""


class Narrator:
    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._agent = context.agent
        self._is_replica = context.policy.mode == "quorum"
        self._replica = context.replica
        self._first_rank = context.replica.first_rank(context.local_world_size) if context.replica else 0
        self._events = context.events
        self.recovered: tuple[Recovered, ...] = ()
        """Records of the finished recoveries for the store, oldest first."""
        self._degraded = (ReplicaDegraded if self._is_replica else Degraded)(context.events.emit)
        self._marks: Marks | None = None
        self._marked_generation = 0
        self._noticed: dict[tuple[int, str], int] = {}
        self._first_steps: set[tuple[int, int]] = set()
        self._shown = ""
        self._standing = ""
        self._end_reported = False
        self._started_reported = 0
        self._warm_reported = 0

    def report(self, outcome: Outcome, crew: Crew) -> None:
        """Report what a round has changed."""
        for note in outcome.notes:
            self._report_note(note)
        self._report_standing(outcome)
        self._report_started(outcome, crew)
        self._mark(outcome, crew)
        if outcome.end is not None:
            self._report_end(outcome.end)

    def report_warm(self, outcome: Outcome, crew: Crew, ready: int) -> None:
        """Report once in a generation that all warm workers are ready, so that the next start is fast."""
        plan = outcome.plan
        if plan is None or self._warm_reported == plan.generation or ready < self._context.local_world_size:
            return
        started = crew.generation == plan.generation and crew.started_ms is not None
        if started or outcome.standing == "standby":  # otherwise this start is about to use them
            self._warm_reported = plan.generation
            self._events.emit("warm_workers_ready", plan.generation, workers=ready)

    def formed(self, generation: int) -> None:
        """Note the time at which the main thread got the group of this generation."""
        marks = self._marks
        if marks is not None and marks.generation == generation:
            marks.formed_ms = now_ms()

    def _report_note(self, note: Note) -> None:
        if self._replica is not None:
            is_last_agent = self._replica.nodes == 1 and note.fields.get("failure_class") == "node_lost"
            if note.event == "agent_joined" or (note.event == "fault_detected" and is_last_agent):
                return  # reported already, for the whole run
        fields = dict(note.fields)
        generation = int(fields.pop("generation", self._agent.view.generation))
        if self._replica is not None and note.event == "plan_committed":
            fields |= {name: self._replica.by_slot(fields[name]) for name in ("active", "recovery_source")}
        self._events.emit(note.event, generation, **fields)
        if note.event == "fault_detected":
            for suspect in (*fields["suspects"], {"node_id": ""}):
                self._noticed.setdefault((generation, suspect["node_id"]), now_ms())
            log.warning("fault in generation %d (%s): %s", generation, fields["failure_class"], fields["detail"])
        elif note.event == "agent_refused":
            log.warning("node %s on host %s can not join: %s", fields["refused"], fields["host"], fields["reason"])
        elif note.event == "plan_committed":
            log.log(
                logging.DEBUG if self._is_replica else logging.INFO,  # a replica gets the state of the others
                "plan %s: %s, active %s, standby %s: %s",
                fields["plan_id"],
                fields["action"],
                fields["active"],
                fields["standby"],
                fields["reason"],
            )

    def _report_standing(self, outcome: Outcome) -> None:
        # Before the first plan every node that waits may still become active.
        standing = outcome.standing if self._agent.view.generation > 0 else "joining"
        if standing != self._standing:
            self._standing = standing
            if standing == "quarantined" or (standing == "standby" and self._replica is None):  # else it has a place
                reason = standing if standing == "standby" else outcome.waiting_for
                me = self._agent.me
                self._events.emit("agent_parked", self._agent.view.generation, address=me.address, reason=reason)
                log.info("this node is now %s", "a standby" if standing == "standby" else "quarantined")
        shown = f"{outcome.standing}: {outcome.waiting_for}"
        if shown != self._shown and outcome.standing != "ended":
            self._shown = shown
            early = self._agent.view.generation == 0
            log.log(logging.WARNING if outcome.alert else logging.INFO if early else logging.DEBUG, "%s", shown)

    def _report_started(self, outcome: Outcome, crew: Crew) -> None:
        plan, slot = outcome.plan, outcome.slot
        if crew.started_ms is None or plan is None or slot is None or plan.generation != crew.generation:
            return
        if self._started_reported < crew.generation:
            self._started_reported = crew.generation
            self._degraded.follow(plan)
            size, pids = self._context.local_world_size, crew.pids()
            world_nodes = self._replica.world_nodes if self._replica else None
            self._events.emit(
                "generation_started",
                crew.generation,
                slot=self._replica.slot(slot) if self._replica else slot,
                world_size=(world_nodes or len(plan.active)) * size,
                ranks=[self._first_rank + slot * size + local_rank for local_rank in sorted(pids)],
                pids=[pids[local_rank] for local_rank in sorted(pids)],
                resume_step=plan.recovery_step,
            )

    def _report_end(self, end: End) -> None:
        if self._end_reported or not end.run_over:
            return
        self._degraded.settle()
        self._end_reported = True
        outcome = "succeeded" if end.exit_code == 0 else "failed"
        self._events.emit("run_finished", self._agent.view.generation, outcome=outcome, reason=end.reason)

    def worker_note(self, worker: WorkerProcess, message: dict[str, Any]) -> None:
        """Report what a worker has sent. Runs in the thread of the monitor."""
        kind, generation = message.get("kind"), worker.place.generation
        if kind == "attached":
            self._events.emit(
                "protection_armed",
                generation,
                adapter="python",
                parts=["first_cause", "progress"],
                reason="attached",
                rank=worker.place.rank,
            )
        elif kind in ("captured", "restored", "protection"):
            self._state_note(worker, message, generation)
        elif kind == "began":
            self._degraded.worker_began(generation, message)
        elif kind == "first_step" and isinstance(message.get("step"), int):
            self._degraded.first_step(generation)
            self._events.emit("training_resumed", generation, rank=worker.place.rank, step=message["step"])
            self._first_steps.add((generation, worker.place.local_rank))
            marks = self._marks
            stepped = sum(g == generation for g, _ in self._first_steps)
            if stepped == self._context.local_world_size and marks is not None and marks.generation == generation:
                marks.first_step_ms = now_ms()
                self._context.poke()

    def _state_note(self, worker: WorkerProcess, message: dict[str, Any], generation: int) -> None:
        rank = worker.place.rank
        fields = {k: v for k, v in message.items() if k not in ("kind", "monotonic_ms", "armed")}
        if message["kind"] == "captured":
            self._events.emit("checkpoint_captured", generation, **{**fields, "rank": rank, "trust": "unverified"})
        elif message["kind"] == "restored":
            self._events.emit("checkpoint_restored", generation, **{**fields, "rank": rank})
            marks = self._marks
            if marks is not None and marks.generation == generation:
                marks.restored_ms = now_ms()
        elif message.get("armed") is True:
            self._events.emit("protection_armed", generation, **{"reason": "capturing", **fields, "rank": rank})
        elif generation == self._agent.view.generation:  # older workers lose their vault because they are being stopped
            parts = {"adapter": "pytorch", "parts": ["checkpoint"], "reason": "unknown"}
            self._events.emit("protection_off", generation, **{**parts, **fields, "rank": rank})
            what = "its results are not compared" if "parts" in fields else "its training state is not protected"
            log.warning("rank %s: %s: %s", rank, what, fields.get("reason"))

    def vault_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Report an event of the vault. Runs in the thread of the vault."""
        generation = self._agent.view.generation
        if kind in ("problem", "gone", "refused"):
            reason = str(fields.get("reason", fields))
            log.warning("vault: %s", reason)
            self._events.emit("protection_off", generation, adapter="vault", parts=["checkpoint"], reason=reason)
        elif kind == "back":
            log.info("vault: %s", fields["reason"])
            self._events.emit(
                "protection_armed", generation, adapter="vault", parts=["checkpoint"], reason=fields["reason"]
            )
        elif kind == "copies":
            reason = f": {fields['reason']}" if fields.get("reason") else ""
            log.info("vault: the state has %s of %s copies%s", fields.get("held"), fields.get("wanted"), reason)
        elif kind == "verified":
            values = {name: fields.get(name) for name in ("step", "origin", "checks")}
            self._events.emit("checkpoint_verified", generation, **values)
        elif kind == "saved":
            values = {name: fields.get(name) for name in ("step", "origin", "problem")}
            self._events.emit("checkpoint_saved", generation, **values)
        elif kind == "covered":
            self._covered_note(fields, generation)
        elif kind == "no_room":
            reason = f"no memory for the state that a replay has verified: {fields.get('reason')}"
            log.warning("vault: %s", reason)
            self._events.emit("protection_off", generation, adapter="vault", parts=["anchor"], reason=reason)

    def _covered_note(self, fields: Mapping[str, Any], generation: int) -> None:
        """Report which ranks have a replica to compare their state, or their replays, with."""
        what = "the state is" if fields["check"] == "state" else "replayed parts of the model are"
        compared, alone = ([self._first_rank + rank for rank in fields[name]] for name in ("ranks", "alone"))
        if compared:
            reason = f"{what} compared between {ranks(compared)}"
            self._events.emit("protection_armed", generation, adapter="vault", parts=["corruption"], reason=reason)
        if alone:
            why = fields["reason"] or "no other rank holds the same"
            reason = f"{what} not compared on {ranks(alone)}: {why}"
            log.info("vault: %s", reason)
            self._events.emit("protection_off", generation, adapter="vault", parts=["corruption"], reason=reason)

    def _mark(self, outcome: Outcome, crew: Crew) -> None:
        """Note the times of a recovery, and report it when the new workers have completed their first step."""
        plan = outcome.plan
        if plan is not None and plan.from_generation > 0 and plan.action != "stop":
            if self._marked_generation < plan.generation:
                self._report_recovery()
                self._marked_generation = plan.generation
                now = now_ms()
                cause = plan.cause.headline() if plan.cause is not None else plan.reason
                self._marks = Marks(
                    generation=plan.generation,
                    cause=cause,
                    detect_ms=plan.cause.detect_ms if plan.cause is not None else None,
                    noticed_ms=self._noticed_ms(plan, now),
                    planned_ms=now,
                    begins_again=plan.fallback.begins_again,
                )
            if self._marks is not None and crew.generation < plan.generation and crew.stopped_ms is not None:
                self._marks.stopped_ms = crew.stopped_ms
        marks = self._marks
        if marks is not None and crew.generation == marks.generation and crew.started_ms is not None:
            marks.started_ms = crew.started_ms
            waited_ms = now_ms() - crew.started_ms
            if marks.first_step_ms is not None or not self._context.attach or waited_ms > FIRST_STEP_MS:
                self._report_recovery()

    def _noticed_ms(self, plan: Plan, now: int) -> int:
        """Return when this agent first knew of the failure that led to the plan."""
        blamed = plan.cause.node_id if plan.cause is not None and plan.verdict == "attributed" else ""
        any_fault = self._noticed.get((plan.from_generation, ""), now)
        return self._noticed.get((plan.from_generation, blamed), any_fault)

    def _report_recovery(self) -> None:
        marks, self._marks = self._marks, None
        if marks is None or marks.started_ms is None:
            return
        phases = marks.phases()
        exact = not marks.begins_again
        self._events.emit("recovery_completed", marks.generation, cause=marks.cause, exact=exact, **phases)
        record = Recovered(
            generation=marks.generation, node_id=self._agent.me.node_id, cause=marks.cause, phases=phases
        )
        self.recovered = (*self.recovered, record)
        if marks.first_step_ms is None and self._context.attach:
            waited_ms = now_ms() - marks.started_ms
            until = " before the next plan" if waited_ms < FIRST_STEP_MS else ""
            log.info(
                "generation %d: the workers reported no optimizer step within %.0f s%s",
                marks.generation,
                waited_ms / 1000,
                until,
            )
        elif phases["total_s"] is not None:
            what = "restarted from the beginning in" if marks.begins_again else "recovered in"
            if self._is_replica:
                what = "this replica trains again after"
            log.info("%s %.2f s (generation %d)", what, phases["total_s"], marks.generation)
