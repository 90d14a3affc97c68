"""A story of a run in ``mode: quorum``. What is told after ``of(n)`` is about that replica."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from lmres.gemini.protocol.inventory import SnapshotInventory
from lmres.policy.schema import Quorum
from lmres.rendezvous.protocol.groups import group_view
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.decisions import ClockObservations, Commit, Decision, Wait
from lmres.rendezvous.protocol.planner.replicas import decide_run
from lmres.rendezvous.protocol.records import Epoch, EpochMember, Formed, GroupFormed, Stepped, TrainingStarted
from tests.golden.story import Story, told


class ReplicaStory(Story):
    def __init__(self, quorum: Quorum, **settings: Any) -> None:
        super().__init__(**settings)
        self.quorum, self.group, self._nodes = quorum, 0, quorum.replica_nodes
        self.lines.append(f"replicas of {quorum.replica_nodes} nodes, at least {quorum.min_replicas}")

    def of(self, group: int) -> ReplicaStory:
        self.group = group
        return self

    def newest_plan(self) -> Plan:
        head = group_view(self.view, self.group).newest_plan()
        assert head is not None
        return head

    def put(self, key: str, record: object) -> None:
        if isinstance(record, Formed):
            record = GroupFormed(generation=record.generation, group=self.group, master_address="", master_port=1)
        elif isinstance(record, SnapshotInventory):
            record = replace(record, group=self.group, generation=group_view(self.view, self.group).generation)
        super().put(self.keys.record_key(record), record)

    def trains(self, *groups: int) -> ReplicaStory:
        """These replicas form, and make their first step."""
        for group in groups:
            self.of(group).forms()
            for node in self.newest_plan().active:
                names = {"node_id": node.node_id, "incarnation": node.incarnation}
                self.put("", Stepped(generation=self.newest_plan().generation, step=1, **names))
            self.lines[-1] += f" for replica {group}, which makes a step"
        self.put("", TrainingStarted(has_begun=True))
        return self

    def epoch(self, *slots: int, finished: tuple[int, ...] = ()) -> ReplicaStory:
        members = tuple(EpochMember(slot=slot, life=f"life{slot}", pulses=("",)) for slot in slots)
        self.put("", Epoch(number=self.revision, members=members, finished=finished))
        self.lines.append(f"epoch: members {list(slots)}{f', finished {list(finished)}' if finished else ''}")
        return self

    def decides(self, **observed: Any) -> Decision:
        """The first decision that does something, else that for the whole run."""
        seen = ClockObservations(**observed)
        found = decide_run(self.view, self.quorum, self.policy, lambda group: seen, self.checkpointing)
        for group, decision in found.items():
            if group is None or not isinstance(decision, Wait) or (decision.reason and not decision.is_steady):
                first, *rest = told(decision)
                self.lines += [first if group is None else first.replace("=>", f"=> replica {group}:"), *rest]
        decision = next((d for d in found.values() if not isinstance(d, Wait) or d.leave_request), found[None])
        if isinstance(decision, Wait) and decision.leave_request is not None:
            self.put("", decision.leave_request)
        elif isinstance(decision, Commit):
            self.lines.append(f"   plans of the replicas: {list(decision.plan.generations)}")
        return decision
