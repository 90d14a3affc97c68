"""A job that is preempted, stopped or out of standbys persists a checkpoint, or reports why it could not.

The checkpoint holds the newest remaining step that all ranks have. If all ranks could pause, that is the last step. A
job counts as preempted only if all its nodes are. The agents' final messages must be true.
"""

import re

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.protocol.control_cycle import AgentExit
from lmres.rendezvous.protocol.pausing import MIN_PAUSE_TIMEOUT_MS
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import StopRequest
from tests.sim.invariants import truth
from tests.sim.oracle import Invariant
from tests.sim.process import Process

TOLD = re.compile(r": \w+ received|stopped by the operator")
"""Not "is gone (SIGTERM received)": then a node has left, and the others were not told to."""
WANTING = ("no standby is available", "no standby joined within")


class LeavesFiles(Invariant):
    def __init__(self, oracle) -> None:  # type: ignore[no-untyped-def]
        super().__init__(oracle)
        self._replaced: set[SnapshotKey] = set()

    def removes(self, key: SnapshotKey, origin: int) -> None:
        """The next job may have replaced the files before an agent that was stopped says its last words."""
        if origin > key.origin and len(self.world.states.files[key]) == self.world.states.sizes[key.origin]:
            self._replaced.add(key)

    def planned(self, plan: Plan, previous: Plan | None) -> None:
        told = TOLD.search(plan.reason) is not None
        if plan.action != "stop" or previous is None or not (told or any(words in plan.reason for words in WANTING)):
            return
        if told:
            self._check_told(plan, previous)
        states, key = self.world.states, SnapshotKey(plan.recovery_step, plan.recovery_origin)
        if states.checkpointing.directory is None:
            if plan.writers:
                self.fail(f"{plan.plan_id} wants files, and there is no directory")
            return
        read = self.oracle.read(plan)
        banned, vaults = set(read.banned), truth.vaults_of(self.world, read.told)
        banned |= {k for k in states.keys(vaults) if self.world.findings.is_distrusted(k)}
        newer = [k for k in states.keys(vaults) - banned if states.age(k) > states.age(key)]
        newer = [k for k in newer if states.is_whole(k, plan, vaults)]
        if not plan.writers:  # files that are there already stay, though not every vault has reported them
            newer = [k for k in newer if len(states.files.get(k, ())) < states.sizes[k.origin]]
        if newer and "no host has all parts" not in plan.reason:
            self.fail(f"{plan.plan_id} leaves {key}, but {max(newer)} is there: {plan.reason}")
        lost = key.step != self.world.program.step and key not in states.corrupted
        if told and lost and self._could_stand(plan, previous):
            self.fail(f"{plan.plan_id} leaves {key}, though all could stand at {self.world.program.step}")

    def _check_told(self, plan: Plan, previous: Plan) -> None:
        if self.oracle.of_kind(StopRequest) or "on_no_standby is fail" in plan.reason:
            return
        for node in previous.active:
            process = self.oracle.process_of(node.incarnation)
            if node.incarnation in self.oracle.read(plan).vacated:
                continue
            if process is not None and process.alive and process.notice is None:
                self.fail(f"{plan.plan_id} ends the job, but {node.incarnation} was not told to end")

    def _could_stand(self, plan: Plan, previous: Plan) -> bool:
        read, group = self.oracle.read(plan), (self.oracle.run_number, previous.generation)
        asked_ms = self.world.pauses.asked_ms.get(group)
        late = asked_ms is None or self.world.now_ms - asked_ms >= MIN_PAUSE_TIMEOUT_MS * 0.93
        failed = any(e.reaction == "recover" for e in read.evidence) or read.alarms or self.world.states.lost_at_ms
        lives = all(self.oracle.is_live(n.node_id, n.incarnation) for n in previous.active)
        trains = read.formed and read.step > previous.recovery_step  # as far as the writer of the plan knew
        return trains and lives and not (late or failed or any(p.problem for p in read.paused.values()))

    def ends(self, process: Process, end: AgentExit) -> None:
        """Nobody goes before the files are there, but for want of time or of a writer."""
        plan = process.agent.view.newest_plan()
        if plan is None or not plan.writers or not end.run_over or "run already ended" in end.reason:
            return  # an agent that came after the end has nothing to wait for
        key = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        ranks = self.world.states.files.get(key, set())
        whole = len(ranks) == self.world.states.sizes[key.origin] or key in self._replaced
        late = process.notice is not None and process.notice.is_expired(process.clock_ms)

        if "had not finished writing" in end.reason:
            is_member = process.agent.cache.registered  # else it can not wait for the others
            if is_member and not late and not self._writer_has_gone(plan):
                self.fail(f"{process.name} does not wait for the files of {key}: {end.reason}")
        elif whole != ("all files are written" in end.reason):
            self.fail(f"{process.name} says {end.reason!r}, but files have ranks {sorted(ranks)}")

    def _writer_has_gone(self, plan: Plan) -> bool:
        incarnations = {n.node_id: n.incarnation for n in plan.active}
        return any(not self.oracle.is_live(n, incarnations.get(n, "")) for n in plan.writers.values())
