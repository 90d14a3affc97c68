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
        straggler = context.policy.detection.straggler
        ranks = len(plan.active) * context.local_world_size
        self._judge = StragglerJudge(ranks=ranks, slowdown=straggler.slowdown, windows=straggler.windows)
        self._offered: tuple[dict[str, tuple[RankPace, ...]], Measured] | None = None
        self._in_place_of_slow: frozenset[str] | None = None

    def offer(self, plan: Plan, own: tuple[RankPace, ...]) -> None:
        """Take the newest paces and round trips from the leases. ``own``: the paces of this node."""
        agent = self._context.agent
        if self._in_place_of_slow is None:
            self._in_place_of_slow = in_place_of_slow(agent.own.plans_after(0))
        paces = {node.node_id: agent.cache.leases.seen(node.node_id).lease.paces for node in plan.active}
        self._offered = paces | {agent.me.node_id: own}, round_trips_of(agent)

    def judge(self, at_ms: int) -> None:
        offered, self._offered = self._offered, None
        if offered is None:
            return
        paces, round_trips_us = offered
        for slow in self._judge.see(paces, at_ms, round_trips_us):
            helps = slow.is_certain and slow.node_id not in (self._in_place_of_slow or ())
            report_straggler(self._context, self._worker_group, slow, at_ms, self._generation, helps=helps)


class SlowReplicas:
    """Judges the paces in the leases. Only the control thread may use it."""

    def __init__(self, context: AgentContext, worker_group: WorkerGroup) -> None:
        self._context = context
        self._worker_group = worker_group
        straggler = context.policy.detection.straggler
        self._judge = StragglerJudge(ranks=0, slowdown=straggler.slowdown, windows=straggler.windows)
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
        self._due_ms, view = at_ms + TURN_MS, agent.view
        parts = {n: part for n in training(view) if (part := group_view(view, n).newest_plan()) is not None}
        self._follow(view.get(Epoch), parts)
        paces = {n.node_id: self._paces(n.node_id, part) for part in parts.values() for n in part.active}
        for slow in self._judge.see(paces, at_ms, round_trips_of(agent)):
            own = group_view(view, group_of(view, slow.node_id))
            part = own.newest_plan()
            assert part is not None
            helps = slow.is_certain and slow.node_id not in in_place_of_slow(own.plans_after(0))
            if slow.rank is None:
                found = slow
            else:
                found = slow.numbered(slow.rank - self._shift(part))
            report_straggler(self._context, self._worker_group, found, at_ms, part.generation, helps=helps)

    def _follow(self, epoch: Epoch | None, parts: dict[int, Plan]) -> None:
        generations = {n: part.generation for n, part in parts.items()}
        size = self._context.local_world_size
        if (epoch, generations) == (self._epoch, self._generations):
            return
        same = (part for n, part in parts.items() if self._generations.get(n) == part.generation)
        kept = {(part.first_slot + n.slot) * size + i for part in same for n in part.active for i in range(size)}
        self._judge.regroup(size * sum(len(part.active) for part in parts.values()), kept=kept)
        self._epoch = epoch
        self._generations = generations

    def _shift(self, part: Plan) -> int:
        """Return what makes a rank of this group unique in the run. A program may count those of each from 0."""
        return part.first_slot * self._context.local_world_size - self._context.first_rank(part)

    def _paces(self, node_id: str, part: Plan) -> list[RankPace]:
        shift = self._shift(part)
        paces = self._context.agent.cache.leases.seen(node_id).lease.paces
        return [replace(pace, rank=pace.rank + shift) if shift else pace for pace in paces]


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
    for before, plan in pairwise(plans):
        if plan.failure_class == "straggler" and plan.action == "replace" and before.generation == plan.from_generation:
            was = {n.slot: n.node_id for n in before.active}
            slots |= {n.slot for n in plan.active if was.get(n.slot) != n.node_id}
    if plans:
        return frozenset(n.node_id for n in plans[-1].active if n.slot in slots)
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
        start_thread(
            "lmres-round-trips", self._run, lambda error: log.warning("slow links are not detected: %r", error)
        )

    def follow(self, me: Member, members: tuple[Member, ...]) -> None:
        if members is not self._members:
            self._members, self._others = members, neighbours(members, me) if len(members) >= LEAST_MEMBERS else ()

    def close(self) -> None:
        self._over.set()

    def _run(self) -> None:
        samples: dict[str, deque[int]] = {}
        while not self._over.wait(MEASURE_S):
            others = self._others
            samples = {other.node_id: samples.get(other.node_id, deque(maxlen=SAMPLES)) for other in others}
            for other in others:
                if us := round_trip_us(other.address, other.pulse_port):
                    samples[other.node_id].append(us)
                elif samples[other.node_id]:
                    samples[other.node_id].popleft()
            self.measured_us = {node: median_low(us) for node, us in samples.items() if len(us) > SAMPLES // 2}


def round_trips_of(agent: Agent) -> dict[str, dict[str, int]]:
    """Return what the live members have measured, from their leases."""
    return {m.node_id: agent.cache.leases.seen(m.node_id).lease.round_trips_us or {} for m in agent.view.live_members()}


def round_trip_us(address: str, port: int) -> int:
    """Return 0 if there is no answer, which is a matter for the leases, or if the kernel does not tell the time."""
    try:
        with socket.create_connection((address, port), timeout=CONNECT_S) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            return int(_RTT.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _RTT.size))[0])
    except (OSError, OverflowError, ValueError, struct.error):  # the address and the port come from the store
        return 0
