"""Give the places of ``mode: quorum`` out in the scheduler's order.

An agent gets its place when it joins, so it can not be compared with those that come later. So only numbers count
(``planner/ordering.py``), not host names. An agent asks for the place of its number.
"""

from __future__ import annotations

import time

from lmres.errors import RecordError, StoreError
from lmres.quorum.epoch import MAX_SLOT, Epoch
from lmres.quorum.healing.receiver import BEGUN
from lmres.rendezvous.agent.node_rank import given_node_rank, host_index
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.codec import decode
from lmres.rendezvous.protocol.planner.ordering import ORDER_MS
from lmres.rendezvous.protocol.records import Keys
from lmres.store.api import Get, Store, Txn

_REQUEST_MS = 10_000
_LOOK_S = 0.25


def own_place(options: AgentOptions) -> int:
    """Return the place that this agent asks for, -1 for the lowest free one."""
    number = given_node_rank()
    number = host_index() if number is None else number
    return number if number is not None and number < min(options.max_nodes, MAX_SLOT) else -1


def await_owners(store: Store, options: AgentOptions) -> None:
    """Keep a standby from the free places while their own agents may still come.

    That delays nothing until there are enough agents to begin the training. From then on it lasts ``ORDER_MS``.
    """
    keys, size = Keys(run=options.run_key), options.min_nodes
    reads = Txn(success=(Get(key=keys.quorum_agents), Get(key=f"{keys.quorum}program/{BEGUN}")))
    end_s = time.monotonic() + options.join_timeout_s / 2
    while time.monotonic() < end_s:
        try:
            agents, begun = store.transact(reads, timeout_ms=_REQUEST_MS).reads
            epoch = decode(Epoch, agents[0].value) if agents else None
        except (StoreError, RecordError):  # the wait for a place handles these
            return
        if epoch is None or epoch.is_last or (begun and begun[0].value == "1") or set(range(size)) <= set(epoch.slots):
            return
        if sum(member.node_id not in epoch.drained for member in epoch.members) >= size:
            end_s = min(end_s, time.monotonic() + ORDER_MS / 1000)
        time.sleep(_LOOK_S)
