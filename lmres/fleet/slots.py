"""Let a run of any size meet its faults, and find out when a slot is empty.

The shipped decision says who keeps a slot (``reactions``). Here is only what it can not know: when a repaired host
comes back. Such a host takes an empty slot, else that of an unhealthy node, else it is a standby.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

from lmres.fleet.faults import OF_HOSTS, Fault
from lmres.fleet.reactions import reaction
from lmres.policy.schema import Recovery

JOIN_TIMEOUT_S = 600.0
"""The default of ``join_timeout``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Interruption:
    """A fault that stops the workers. ``filled_s``: when the slot has a node again, ``at_s`` if it never was empty.

    ``ends``: the run ends, and its scheduler must start it again.
    """

    at_s: float
    kind: str
    filled_s: float
    ends: bool = False


@dataclass(slots=True, kw_only=True)
class _Hosts:
    """``spare``: the standbys in order of registration. ``back_s``: when a host that is out of use returns.

    ``empty``: the faults that left a slot without a node. ``ailing``: unhealthy nodes that still train.
    """

    policy: Recovery
    spare: dict[int, None]
    back_s: dict[int, float] = field(default_factory=dict)
    returns: list[tuple[float, int]] = field(default_factory=list)
    strikes_s: dict[int, tuple[float, ...]] = field(default_factory=dict)
    empty: deque[Fault] = field(default_factory=deque)
    ailing: dict[int, Fault] = field(default_factory=dict)
    found: list[Interruption] = field(default_factory=list)

    def fails(self, fault: Fault) -> None:
        node, until_s = fault.node, fault.at_s + fault.repair_s
        if fault.kind == "run_lost":
            self._stopped(fault, until_s, ends=True)
        elif node in self.back_s or node in self.spare:  # no worker runs there
            if fault.kind in OF_HOSTS:
                self._leaves(node, until_s)
        else:
            self._active_fails(fault)

    def _active_fails(self, fault: Fault) -> None:
        node, at_s = fault.node, fault.at_s
        oldest = int(self.policy.strikes_window_s) + 1  # no older strike counts, so all of them are one question
        ages = tuple(min(oldest, int(at_s - s)) for s in self.strikes_s.get(node, ()))
        answer = reaction(self.policy, fault.kind, has_standby=bool(self.spare), strikes_s=ages)
        self.strikes_s.pop(node, None)
        if answer.slot == "trains":
            self.ailing[node] = fault
            return
        if answer.slot == "restarts":
            self.strikes_s[node] = tuple(at_s - age for age in answer.strikes_s)
            self._stopped(fault, at_s)
            return
        self._leaves(node, at_s + fault.repair_s)
        if answer.slot == "taken":
            del self.spare[next(iter(self.spare))]
            self._stopped(fault, at_s)
        else:
            self.empty.append(fault)

    def _leaves(self, node: int, until_s: float) -> None:
        self.spare.pop(node, None)
        self.ailing.pop(node, None)
        self.back_s[node] = max(until_s, self.back_s.get(node, 0))
        heapq.heappush(self.returns, (until_s, node))

    def return_until(self, now_s: float) -> None:
        while self.returns and self.returns[0][0] <= now_s:
            at_s, node = heapq.heappop(self.returns)
            if self.back_s.get(node) != at_s:  # it has failed again before its return
                continue
            del self.back_s[node]
            if self.empty:
                self._filled(self.empty.popleft(), at_s)
            elif self.ailing:
                worse = self.ailing[next(iter(self.ailing))]
                self._leaves(worse.node, at_s + worse.repair_s)
                self.found.append(Interruption(at_s=at_s, kind=worse.kind, filled_s=at_s))
            else:
                self.spare[node] = None

    def _filled(self, fault: Fault, at_s: float) -> None:
        is_late = at_s - fault.at_s > JOIN_TIMEOUT_S
        answer = reaction(self.policy, fault.kind, has_standby=False, wait_over=is_late)
        self._stopped(fault, at_s, ends=answer.slot == "ends")

    def _stopped(self, fault: Fault, filled_s: float, *, ends: bool = False) -> None:
        self.found.append(Interruption(at_s=fault.at_s, kind=fault.kind, filled_s=filled_s, ends=ends))


def interruptions(faults: Iterable[Fault], *, nodes: int, standbys: int, policy: Recovery) -> list[Interruption]:
    """Return what stops a run of ``nodes`` active nodes, in order of time.

    ``faults`` are in order of time. Those of hosts that this run does not have are ignored.
    """
    hosts = _Hosts(policy=policy, spare=dict.fromkeys(range(nodes, nodes + standbys)))
    for fault in faults:
        if fault.node < nodes + standbys or fault.kind == "run_lost":
            hosts.return_until(fault.at_s)
            hosts.fails(fault)
    hosts.return_until(math.inf)  # then every slot has a node again
    return sorted(hosts.found, key=lambda stop: stop.at_s)
