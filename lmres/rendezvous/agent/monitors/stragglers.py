"""Detect ranks that are slower than their peers, from the step timings (*paces*) that agents publish in their leases.

Regardless of the policy, a straggler is only reported and not replaced if the verdict is uncertain
(``lmres.scout.straggler``), or if its slot is still slow after a replacement, which rules out the node as the cause.

In restart mode, the agent in slot 0 runs the detection. In quorum mode, the first decider compares the ranks of all
training replicas, because it reads all leases in a run of any size. The window after a new membership epoch is
discarded, because healing slows down the donor and the joining replica. Earlier windows are kept, or a replica that
fails repeatedly would mask a slow replica.
"""

import logging
import socket
import struct
import threading
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from statistics import median_low

from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.rendezvous.agent.worker_group import WorkerGroup
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.groups import group_of, group_view, training_groups
from lmres.rendezvous.protocol.peer_loss import ring_neighbours
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.corruption import CorruptionEvidence
from lmres.rendezvous.protocol.records import Epoch, Member
from lmres.scout.hangs.report import RankTiming
from lmres.scout.straggler import RoundTripTimes, StragglerDetector, StragglerVerdict

log = logging.getLogger("lmres")

TICK_MS = 250
MEASURE_INTERVAL_S = 1.0
CONNECT_TIMEOUT_S = 0.9
"""Timeout of a latency probe. Shorter than the one second after which TCP retransmits a lost SYN."""
MAX_SAMPLES = 5
MIN_MEMBERS = 3
_RTT = struct.Struct("@68xI")  # tcpi_rtt of Linux's struct tcp_info, in microseconds
_RESET_ON_CLOSE = struct.pack("@ii", 1, 0)  # Avoids leaving a port in TIME_WAIT.


class RankStragglerMonitor:
    """Detects stragglers among the ranks of one generation, in restart mode.

    The control thread calls ``collect_samples``, and the ``HangMonitor`` thread calls ``check``.
    """

    def __init__(self, context: AgentContext, worker_group: WorkerGroup, plan: Plan) -> None:
        self._context = context
        self._worker_group = worker_group
        self._generation = plan.generation
        settings = context.policy.detection.straggler
        world_size = len(plan.active) * context.local_world_size
        self._detector = StragglerDetector(ranks=world_size, slowdown=settings.slowdown, windows=settings.windows)
        self._pending_samples: tuple[dict[str, tuple[RankTiming, ...]], RoundTripTimes] | None = None
        self._replacement_nodes: frozenset[str] | None = None

    def collect_samples(self, plan: Plan, local_paces: tuple[RankTiming, ...]) -> None:
        """Combine the local step timings with the timings and round-trip times in the leases, for the next check."""
        agent = self._context.agent
        if self._replacement_nodes is None:
            self._replacement_nodes = straggler_replacements(agent.group_records.plans_after(0))
        paces = {node.node_id: agent.cache.leases.last_seen(node.node_id).lease.paces for node in plan.active}
        paces[agent.me.node_id] = local_paces
        self._pending_samples = (paces, reported_round_trips(agent))

    def check(self, at_ms: int) -> None:
        """Pass the pending samples to the detector, and report any stragglers."""
        samples, self._pending_samples = self._pending_samples, None
        if samples is None:
            return
        paces, round_trips_us = samples
        for straggler in self._detector.observe(paces, at_ms, round_trips_us):
            may_replace = straggler.is_certain and straggler.node_id not in (self._replacement_nodes or ())
            report_straggler(
                self._context, self._worker_group, straggler, at_ms, self._generation, may_replace=may_replace
            )


class ReplicaStragglerMonitor:
    """Detects stragglers across the replica groups, in quorum mode. Used only by the control thread."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        settings = context.policy.detection.straggler
        self._detector = StragglerDetector(ranks=0, slowdown=settings.slowdown, windows=settings.windows)
        self._epoch: Epoch | None = None
        self._generations: dict[int, int] = {}
        """The generation of each replica group that is being compared."""
        self._due_ms = 0

    def check(self, at_ms: int) -> None:
        """Compare the step timings in the leases and report any stragglers, if this agent is the first decider."""
        agent = self._context.agent
        if agent.cache.decider_index() != 0 or not agent.cache.has_all_leases:
            self._epoch = None
            return
        if at_ms < self._due_ms:
            return
        self._due_ms = at_ms + TICK_MS

        view = agent.view
        plans = {}
        for group in training_groups(view):
            plan = group_view(view, group).newest_plan()
            if plan is not None:
                plans[group] = plan
        self._update_membership(view.get(Epoch), plans)

        paces = {node.node_id: self._paces(node.node_id, plan) for plan in plans.values() for node in plan.active}
        for straggler in self._detector.observe(paces, at_ms, reported_round_trips(agent)):
            self._report(straggler, at_ms)

    def _report(self, straggler: StragglerVerdict, at_ms: int) -> None:
        view = self._context.agent.view
        replica_view = group_view(view, group_of(view, straggler.node_id))
        plan = replica_view.newest_plan()
        assert plan is not None
        may_replace = straggler.is_certain and straggler.node_id not in straggler_replacements(
            replica_view.plans_after(0)
        )
        if straggler.rank is not None:
            straggler = straggler.with_rank(straggler.rank - self._rank_offset(plan))
        report_straggler(self._context, self._worker_group, straggler, at_ms, plan.generation, may_replace=may_replace)

    def _update_membership(self, epoch: Epoch | None, plans: dict[int, Plan]) -> None:
        """Tell the detector about a changed quorum, keeping the history of the groups that have not restarted."""
        generations = {group: plan.generation for group, plan in plans.items()}
        if (epoch, generations) == (self._epoch, self._generations):
            return

        local_world_size = self._context.local_world_size
        unchanged_ranks: set[int] = set()
        for group, plan in plans.items():
            if self._generations.get(group) == plan.generation:
                for node in plan.active:
                    first_rank = (plan.first_slot + node.slot) * local_world_size
                    unchanged_ranks.update(range(first_rank, first_rank + local_world_size))

        num_nodes = sum(len(plan.active) for plan in plans.values())
        self._detector.regroup(num_nodes * local_world_size, kept=unchanged_ranks)
        self._epoch = epoch
        self._generations = generations

    def _rank_offset(self, plan: Plan) -> int:
        """Return the offset that makes a group's ranks unique in the run. Each group may number its ranks from 0."""
        return plan.first_slot * self._context.local_world_size - self._context.first_rank(plan)

    def _paces(self, node_id: str, plan: Plan) -> list[RankTiming]:
        offset = self._rank_offset(plan)
        paces = self._context.agent.cache.leases.last_seen(node_id).lease.paces
        if not offset:
            return list(paces)
        return [replace(pace, rank=pace.rank + offset) for pace in paces]


def report_straggler(
    context: AgentContext,
    worker_group: WorkerGroup,
    straggler: StragglerVerdict,
    at_ms: int,
    generation: int,
    *,
    may_replace: bool,
) -> None:
    """Submit a straggler verdict as evidence, unless the slow node is not a known member.

    Args:
        context: The agent's shared state.
        worker_group: The local worker group, whose ``faults`` receives the evidence.
        straggler: The detector's verdict.
        at_ms: The monotonic time of the detection.
        generation: The generation of the slow workers.
        may_replace: Whether another node would be faster. If False, the policy's action is reduced to a report.
    """
    member = context.agent.view.member(straggler.node_id)
    if member is None:
        return
    cause = Cause(
        failure_class="straggler",
        node_id=member.node_id,
        incarnation=member.incarnation,
        host=member.host,
        detail=straggler.detail,
        rank=straggler.rank,
    )
    reaction = context.policy.reactions.straggler if may_replace else "report"
    charge = CorruptionEvidence(cause=cause, reaction=reaction, attributed=True)
    worker_group.faults.add(cause, at_ms, generation=generation, charge=charge)


def straggler_replacements(plans: Sequence[Plan]) -> frozenset[str]:
    """Return the ids of the active nodes in slots where a straggler was replaced, given the plans, oldest first."""
    slots = set()
    for previous, plan in pairwise(plans):
        replaces_straggler = plan.failure_class == "straggler" and plan.action == "replace"
        if replaces_straggler and previous.generation == plan.from_generation:
            previous_nodes = {node.slot: node.node_id for node in previous.active}
            slots |= {node.slot for node in plan.active if previous_nodes.get(node.slot) != node.node_id}
    if plans:
        return frozenset(node.node_id for node in plans[-1].active if node.slot in slots)
    return frozenset()


class RoundTripMonitor:
    """Measures the round-trip time to the next two agents in the ring, for ``lmres.scout.straggler``.

    A background thread opens a TCP connection, reads the kernel's timing of the handshake, and closes the connection
    without sending data. A busy or stopped agent on either side therefore does not look like a slow link. The public
    methods are thread-safe.
    """

    def __init__(self) -> None:
        self.measured_us: dict[str, int] = {}
        """The median of the recent round-trip times, by node id."""
        self._members: tuple[Member, ...] = ()
        self._neighbours: tuple[Member, ...] = ()
        self._closing = threading.Event()

    def start(self) -> None:
        start_thread("lmres-round-trips", self._run, self._on_error)

    def _on_error(self, error: BaseException) -> None:
        log.warning("failed to measure network latency: %r; training continues, but slow links are not detected", error)

    def set_members(self, me: Member, members: tuple[Member, ...]) -> None:
        if members is self._members:
            return
        self._members = members
        if len(members) >= MIN_MEMBERS:
            self._neighbours = ring_neighbours(members, me)
        else:
            self._neighbours = ()

    def close(self) -> None:
        self._closing.set()

    def _run(self) -> None:
        samples: dict[str, deque[int]] = {}
        while not self._closing.wait(MEASURE_INTERVAL_S):
            peers = self._neighbours
            samples = {peer.node_id: samples.get(peer.node_id, deque(maxlen=MAX_SAMPLES)) for peer in peers}
            for peer in peers:
                if rtt_us := measure_round_trip_us(peer.address, peer.pulse_port):
                    samples[peer.node_id].append(rtt_us)
                elif samples[peer.node_id]:
                    samples[peer.node_id].popleft()
            self.measured_us = {
                node_id: median_low(times_us)
                for node_id, times_us in samples.items()
                if len(times_us) > MAX_SAMPLES // 2
            }


def reported_round_trips(agent: Agent) -> dict[str, dict[str, int]]:
    """Return the round-trip times in the live members' leases, in microseconds, by source and destination node id."""
    return {
        member.node_id: agent.cache.leases.last_seen(member.node_id).lease.round_trips_us or {}
        for member in agent.view.live_members()
    }


def measure_round_trip_us(address: str, port: int) -> int:
    """Measure the round-trip time of a TCP handshake, in microseconds.

    Returns 0 if the kernel provides no timing or the peer does not respond. Leases detect unresponsive peers.
    """
    try:
        with socket.create_connection((address, port), timeout=CONNECT_TIMEOUT_S) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RTT.size)
            (rtt_us,) = _RTT.unpack(tcp_info)
            return int(rtt_us)
    except (OSError, OverflowError, ValueError, struct.error):  # The address and port come from the store.
        return 0
