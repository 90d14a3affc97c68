"""Find stragglers: ranks that are slower than their peers. The leases carry the paces of all ranks.

A straggler is reported but not replaced, whatever the policy says, if it is not certain (``lmres.scout.straggler``), or
if its slot is slow again on another node: then the node was not the cause.

In ``mode: restart`` the node of slot 0 judges. In ``mode: quorum`` the ranks of all replicas that train are compared.
The first observer judges, because it reads all leases in a run of any size. Each change of the replicas brings a new
epoch, and work for some of them: one sends its state, another takes it. So the window after a new epoch does not count.
Earlier windows still do, or a replica that fails again and again would hide a slow one.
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
from lmres.rendezvous.protocol.groups import group_of, group_view, training
from lmres.rendezvous.protocol.peer_loss import neighbours
from lmres.rendezvous.protocol.plan import Cause, Plan
from lmres.rendezvous.protocol.planner.corruption import Charge
from lmres.rendezvous.protocol.records import Epoch, Member
from lmres.scout.hangs.report import RankPace
from lmres.scout.straggler import FoundStraggler, Measured, StragglerJudge

log = logging.getLogger("lmres")

TURN_MS = 250
MEASURE_S = 1.0
CONNECT_S = 0.9
"""Less than the second after which TCP repeats a lost first packet."""
SAMPLES = 5
LEAST_MEMBERS = 3
_RTT = struct.Struct("@68xI")  # tcpi_rtt of Linux's struct tcp_info, in microseconds
_RESET_ON_CLOSE = struct.pack("@ii", 1, 0)  # leaves no port in TIME_WAIT


class SlowRanks:
    """Judges the ranks of one generation. The control thread offers their paces, and ``HangMonitor``'s judges them."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup, plan: Plan) -> None:
        self._context = context
        self._worker_group = worker_group
        self._generation = plan.generation
        settings = context.policy.detection.straggler
        world_size = len(plan.active) * context.local_world_size
        self._judge = StragglerJudge(ranks=world_size, slowdown=settings.slowdown, windows=settings.windows)
        self._offered: tuple[dict[str, tuple[RankPace, ...]], Measured] | None = None
        self._in_place_of_slow: frozenset[str] | None = None

    def offer(self, plan: Plan, own: tuple[RankPace, ...]) -> None:
        """Take the newest paces and round trips from the leases. ``own``: the paces of this node."""
        agent = self._context.agent
        if self._in_place_of_slow is None:
            self._in_place_of_slow = in_place_of_slow(agent.own.plans_after(0))
        paces = {node.node_id: agent.cache.leases.seen(node.node_id).lease.paces for node in plan.active}
        paces[agent.me.node_id] = own
        self._offered = (paces, round_trips_of(agent))

    def judge(self, at_ms: int) -> None:
        samples, self._offered = self._offered, None
        if samples is None:
            return
        paces, round_trips_us = samples
        for straggler in self._judge.see(paces, at_ms, round_trips_us):
            may_replace = straggler.is_certain and straggler.node_id not in (self._in_place_of_slow or ())
            report_straggler(self._context, self._worker_group, straggler, at_ms, self._generation, helps=may_replace)


class SlowReplicas:
    """Judges the paces in the leases. Only the control thread may use it."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        settings = context.policy.detection.straggler
        self._judge = StragglerJudge(ranks=0, slowdown=settings.slowdown, windows=settings.windows)
        self._epoch: Epoch | None = None
        self._generations: dict[int, int] = {}
        """Those of the groups that are compared."""
        self._due_ms = 0

    def look(self, at_ms: int) -> None:
        agent = self._context.agent
        if agent.cache.decider_index() != 0 or not agent.cache.has_all_leases:
            self._epoch = None
            return
        if at_ms < self._due_ms:
            return
        self._due_ms = at_ms + TURN_MS

        view = agent.view
        plans = {}
        for group in training(view):
            plan = group_view(view, group).newest_plan()
            if plan is not None:
                plans[group] = plan
        self._follow(view.get(Epoch), plans)

        paces = {node.node_id: self._paces(node.node_id, plan) for plan in plans.values() for node in plan.active}
        for straggler in self._judge.see(paces, at_ms, round_trips_of(agent)):
            self._report(straggler, at_ms)

    def _report(self, straggler: FoundStraggler, at_ms: int) -> None:
        view = self._context.agent.view
        replica_view = group_view(view, group_of(view, straggler.node_id))
        plan = replica_view.newest_plan()
        assert plan is not None
        may_replace = straggler.is_certain and straggler.node_id not in in_place_of_slow(replica_view.plans_after(0))
        if straggler.rank is not None:
            straggler = straggler.numbered(straggler.rank - self._shift(plan))
        report_straggler(self._context, self._worker_group, straggler, at_ms, plan.generation, helps=may_replace)

    def _follow(self, epoch: Epoch | None, parts: dict[int, Plan]) -> None:
        generations = {group: plan.generation for group, plan in parts.items()}
        if (epoch, generations) == (self._epoch, self._generations):
            return

        local_world_size = self._context.local_world_size
        unchanged_ranks: set[int] = set()
        for group, plan in parts.items():
            if self._generations.get(group) == plan.generation:
                for node in plan.active:
                    first_rank = (plan.first_slot + node.slot) * local_world_size
                    unchanged_ranks.update(range(first_rank, first_rank + local_world_size))

        num_nodes = sum(len(plan.active) for plan in parts.values())
        self._judge.regroup(num_nodes * local_world_size, kept=unchanged_ranks)
        self._epoch = epoch
        self._generations = generations

    def _shift(self, part: Plan) -> int:
        """Return what makes a rank of this group unique in the run. A program may count those of each from 0."""
        return part.first_slot * self._context.local_world_size - self._context.first_rank(part)

    def _paces(self, node_id: str, part: Plan) -> list[RankPace]:
        offset = self._shift(part)
        paces = self._context.agent.cache.leases.seen(node_id).lease.paces
        if not offset:
            return list(paces)
        return [replace(pace, rank=pace.rank + offset) for pace in paces]


def report_straggler(
    context: AgentContext, worker_group: WorkerGroup, slow: FoundStraggler, at_ms: int, generation: int, *, helps: bool
) -> None:
    """Add the evidence. ``generation``: that of the slow workers. ``helps``: another node would be faster."""
    member = context.agent.view.member(slow.node_id)
    if member is None:
        return
    cause = Cause(
        failure_class="straggler",
        node_id=member.node_id,
        incarnation=member.incarnation,
        host=member.host,
        detail=slow.detail,
        rank=slow.rank,
    )
    reaction = context.policy.detection.straggler.action if helps else "report"
    charge = Charge(cause=cause, reaction=reaction, attributed=True)
    worker_group.faults.add(cause, at_ms, generation=generation, charge=charge)


def in_place_of_slow(plans: Sequence[Plan]) -> frozenset[str]:
    """Return the active nodes that have taken the slot of a slow node. ``plans``: the plans that are kept, oldest
    first."""
    slots = set()
    for previous, plan in pairwise(plans):
        replaces_straggler = plan.failure_class == "straggler" and plan.action == "replace"
        if replaces_straggler and previous.generation == plan.from_generation:
            previous_nodes = {node.slot: node.node_id for node in previous.active}
            slots |= {node.slot for node in plan.active if previous_nodes.get(node.slot) != node.node_id}
    if plans:
        return frozenset(node.node_id for node in plans[-1].active if node.slot in slots)
    return frozenset()


class RoundTrips:
    """A thread that measures the round trip to the next two agents of the ring (``lmres.scout.straggler``).

    The kernel times the handshake of a new TCP connection, which is then closed without a byte of data. So a busy or
    stopped agent, on either side, does not look like a slow link. Any thread may call the public methods.
    """

    def __init__(self) -> None:
        self.measured_us: dict[str, int] = {}
        """By node id, the median of the last samples."""
        self._members: tuple[Member, ...] = ()
        self._others: tuple[Member, ...] = ()
        self._over = threading.Event()

    def start(self) -> None:
        start_thread("lmres-round-trips", self._run, self._on_error)

    def _on_error(self, error: BaseException) -> None:
        log.warning("failed to measure network latency: %r; training continues, but slow links are not detected", error)

    def follow(self, me: Member, members: tuple[Member, ...]) -> None:
        if members is self._members:
            return
        self._members = members
        if len(members) >= LEAST_MEMBERS:
            self._others = neighbours(members, me)
        else:
            self._others = ()

    def close(self) -> None:
        self._over.set()

    def _run(self) -> None:
        samples: dict[str, deque[int]] = {}
        while not self._over.wait(MEASURE_S):
            peers = self._others
            samples = {peer.node_id: samples.get(peer.node_id, deque(maxlen=SAMPLES)) for peer in peers}
            for peer in peers:
                if rtt_us := round_trip_us(peer.address, peer.pulse_port):
                    samples[peer.node_id].append(rtt_us)
                elif samples[peer.node_id]:
                    samples[peer.node_id].popleft()
            self.measured_us = {
                node_id: median_low(times_us) for node_id, times_us in samples.items() if len(times_us) > SAMPLES // 2
            }


def round_trips_of(agent: Agent) -> dict[str, dict[str, int]]:
    """Return what the live members have measured, from their leases."""
    return {
        member.node_id: agent.cache.leases.seen(member.node_id).lease.round_trips_us or {}
        for member in agent.view.live_members()
    }


def round_trip_us(address: str, port: int) -> int:
    """Return 0 if there is no answer, which is a matter for the leases, or if the kernel does not tell the time."""
    try:
        with socket.create_connection((address, port), timeout=CONNECT_S) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            tcp_info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RTT.size)
            (rtt_us,) = _RTT.unpack(tcp_info)
            return int(rtt_us)
    except (OSError, OverflowError, ValueError, struct.error):  # the address and the port come from the store
        return 0
