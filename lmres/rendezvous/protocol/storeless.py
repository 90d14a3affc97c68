"""Let a complete worker group keep training while none of its hosts reaches the store.

During an outage the agents of a generation form a tree, in slot order. Each agent regularly reports the ``GroupState``
of its subtree to its parent, and gets that of the whole group in reply. A standby only asks.

1. An agent *confirms* its workers while they are sound and the store has been silent for a while. The group was
   *complete* at a time if each of its agents has confirmed its workers since. Times travel as ages, so no clocks are
   compared.
2. That time counts like a heartbeat for the agent's ``LeaseFence``, but only if the other hosts of the run are too few
   to form a group (``is_only_possible_group``). Further hosts cannot join in its place (``cut_off.py``), so a second
   group needs an agent of this one.
3. A confirmation is a promise: for a heartbeat timeout, the agent joins no group that lacks a host of this one. By then
   every agent that has relied on the confirmation has stopped its workers.
4. The run has succeeded once the root knows that the workers of all hosts have.

Nothing else is decided without the store, so a failure can only be answered by saving the state.
"""

import zlib
from dataclasses import dataclass, field, replace

from lmres.errors import ExitCode
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner import elastic
from lmres.rendezvous.protocol.records import Finished, Member
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize

NUM_CHILDREN = 16
CONFIRM_SHARE = 0.2
"""The fraction of the lease in force for which the store must be silent before an agent confirms its workers."""
VALID_SHARE = 0.7
"""The fraction of the heartbeat timeout for which a heartbeat or a confirmation allows the workers to run."""
REPORT_SHARE = 1 / 30
"""The interval between two reports, as a fraction of the lease in force."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupState:
    """The state of the workers on one host, in a subtree, or in the whole group.

    Attributes:
        age_ms: How long ago the oldest confirmation was made, or None if a host has made none.
        has_failed: Whether any worker has failed.
        is_stalled: Whether each host has raised a hang alarm or has finished.
        has_succeeded: Whether all workers have exited with code 0.
        has_stopped_itself: See ``Done``.
    """

    age_ms: int | None = None
    has_failed: bool = False
    is_stalled: bool = False
    has_succeeded: bool = False
    has_stopped_itself: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupReport:
    """An agent's request to its parent. ``plan_id`` and ``generation`` identify the group."""

    plan_id: str
    generation: int
    incarnation: str
    state: GroupState


def is_only_possible_group(view: StoreView, policy: Recovery) -> bool:
    """Return whether the hosts without a slot in the newest plan are too few to train by themselves."""
    config = view.config
    plan = view.newest_plan()
    if config is None or plan is None:
        return False
    # Quarantined nodes do not count toward the maximum.
    others = max(config.max_nodes, len(view.live_members())) - len(plan.active)
    if policy.on_no_standby == "shrink":
        return not elastic.may_shrink_to(config, others)
    return others < min(len(plan.active), elastic.nodes_needed(config))


@dataclass(slots=True)
class StorelessGroup:
    """One agent's place in the tree of a generation. Not thread-safe. All times are on the agent's clock.

    Attributes:
        plan: The plan of the whole run.
        incarnation: This agent.
        timeout_ms: The full heartbeat timeout. Confirmations and promises always follow it.
        short_timeout_ms: The shorter lease that is in force, if any. The group must be complete before that expires.
        is_only_group: The result of ``is_only_possible_group`` for the plan.
        has_slot: Whether this agent is part of the group.
        parent_id: The node to report to, or None for the root.
        parent: Its registration, if that is known.
        state: The latest known state of the whole group.
        complete_ms: The latest time at which the group was complete, if any.
    """

    plan: Plan
    incarnation: str
    timeout_ms: int
    short_timeout_ms: int | None = None
    is_only_group: bool = False
    parent_id: str | None = field(init=False)
    parent: Member | None = None
    state: GroupState = GroupState()
    complete_ms: int | None = None
    has_slot: bool = field(init=False)
    _confirmed_ms: int | None = None
    _subtree: dict[str, tuple[GroupState, int]] = field(init=False)
    """The latest state of this host and of each child's subtree, with the time at which it arrived."""
    _asked_ms: dict[str, int] = field(default_factory=dict)
    """When each agent that does not know of the success last asked."""

    def __post_init__(self) -> None:
        nodes = [node for node in self.plan.active if node.node_id]
        incarnations = [node.incarnation for node in nodes]
        self.has_slot = self.incarnation in incarnations
        children = []
        if self.has_slot:
            index = incarnations.index(self.incarnation)
            self.parent_id = nodes[(index - 1) // NUM_CHILDREN].node_id if index else None
            children = incarnations[index * NUM_CHILDREN + 1 : (index + 1) * NUM_CHILDREN + 1]
        else:
            self.parent_id = nodes[zlib.crc32(self.incarnation.encode()) % len(nodes)].node_id if nodes else ""
        self._subtree = dict.fromkeys((self.incarnation, *children), (GroupState(), 0))

    @property
    def lease_ms(self) -> int:
        return self.short_timeout_ms or self.timeout_ms

    def report(self, workers: GroupState, silent_ms: int, now_ms: int) -> GroupReport | None:
        """Record the state of the local workers, and return what to send to ``parent``, if anything.

        Args:
            workers: The state of this host's workers of the plan, without an age.
            silent_ms: For how long the store has not answered.
            now_ms: The current time.
        """
        previous, _ = self._subtree[self.incarnation]
        if silent_ms < CONFIRM_SHARE * self.lease_ms and not previous.has_succeeded:
            self._subtree[self.incarnation] = (GroupState(), now_ms)
            self.state = replace(self.state, has_failed=False)
            return None

        if self.has_slot and not workers.has_failed:
            self._confirmed_ms = now_ms
            # A store that is only slow ends the run better, because it reaches every agent and plans the last files.
            may_succeed = previous.has_succeeded or silent_ms >= self.timeout_ms
            workers = replace(workers, age_ms=0, has_succeeded=workers.has_succeeded and may_succeed)
        self._subtree[self.incarnation] = (workers, now_ms)

        subtree = self._merge_subtree(now_ms)
        if self.parent_id is not None:
            plan = self.plan
            return GroupReport(
                plan_id=plan.plan_id, generation=plan.generation, incarnation=self.incarnation, state=subtree
            )
        is_hung = subtree.is_stalled and any(not state.has_succeeded for state, _ in self._subtree.values())
        self.on_reply(replace(subtree, has_failed=subtree.has_failed or is_hung), now_ms)
        return None

    def answer(self, report: GroupReport, now_ms: int) -> GroupState:
        """Record the report of a child or a standby, and return the state of the whole group."""
        if (report.plan_id, report.generation) != (self.plan.plan_id, self.plan.generation):
            return GroupState()
        if report.incarnation in self._subtree:
            self._subtree[report.incarnation] = (report.state, now_ms)
        if self.state.has_succeeded:
            self._asked_ms.pop(report.incarnation, None)
        else:
            self._asked_ms[report.incarnation] = now_ms
        return replace(self.state, age_ms=None if self.complete_ms is None else now_ms - self.complete_ms)

    def on_reply(self, state: GroupState, sent_ms: int) -> None:
        """Record the parent's reply to the report that was sent at ``sent_ms``."""
        if not self.state.has_succeeded:
            self.state = state
        if state.age_ms is not None and not state.has_failed:
            complete_ms = sent_ms - state.age_ms
            self.complete_ms = complete_ms if self.complete_ms is None else max(self.complete_ms, complete_ms)

    def _merge_subtree(self, now_ms: int) -> GroupState:
        states = [state for state, _ in self._subtree.values()]
        ages_ms = [state.age_ms + now_ms - at_ms for state, at_ms in self._subtree.values() if state.age_ms is not None]
        return GroupState(
            age_ms=max(ages_ms) if len(ages_ms) == len(states) else None,
            has_failed=any(state.has_failed for state in states),
            is_stalled=all(state.is_stalled for state in states),
            has_succeeded=all(state.has_succeeded for state in states),
            has_stopped_itself=any(state.has_stopped_itself for state in states),
        )

    @property
    def has_failed(self) -> bool:
        """Whether this agent knows that the group cannot continue without a recovery."""
        workers, _ = self._subtree[self.incarnation]
        return workers.has_failed or self.state.has_failed

    def is_complete(self, now_ms: int) -> bool:
        """Return whether the group trains without the store, as far as this agent knows."""
        is_recent = self.complete_ms is not None and now_ms - self.complete_ms < VALID_SHARE * self.timeout_ms
        return is_recent and not self.has_failed

    def forbids(self, plan: Plan, incarnation: str, now_ms: int) -> bool:
        """Return whether this agent's promise still binds it, now that it has this newer plan or incarnation."""
        if not self.is_only_group or self._confirmed_ms is None or now_ms - self._confirmed_ms >= self.timeout_ms:
            return False
        keeps_all = {node.incarnation for node in self.plan.active} <= {node.incarnation for node in plan.active}
        return incarnation != self.incarnation or not keeps_all

    def has_told_all(self, now_ms: int) -> bool:
        """Return whether every agent that still asks this one has been told of the success."""
        return all(now_ms - asked_ms >= VALID_SHARE * self.timeout_ms for asked_ms in self._asked_ms.values())

    def result(self) -> Finished | None:
        """Return the record that the store would have got, once the run has succeeded."""
        if not self.state.has_succeeded:
            return None
        plan = self.plan
        nodes = pluralize(len(plan.active), "node")
        reason = f"{nodes} ended with exit code 0, while the store was lost"
        files = None
        if self.state.has_stopped_itself:
            reason += "; the program exited before its last step"
            files = replace(plan, has_stopped_itself=True, set_aside=None, parts=(), generations=())
        exit_code = int(ExitCode.SUCCEEDED)
        return Finished(
            outcome="succeeded", exit_code=exit_code, reason=reason, generation=plan.generation, files=files
        )
