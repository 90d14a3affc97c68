"""The list of the agents in ``mode: quorum``.

The run of a replica knows only its own agents, and a standby is in no such run. So the rules for all agents are here:
which agent may join, and when the store counts as lost.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace

from lmres.errors import ConfigError, StoreError, StoreLost, StoreRefused
from lmres.ports import Store, TxnResult
from lmres.quorum.edge.membership import Membership
from lmres.quorum.edge.pulse import is_alive
from lmres.quorum.epoch import Epoch, Replica, joined
from lmres.rendezvous.agreement import config_difference, name_in_use, too_many
from lmres.rendezvous.edge.driver import REFUSED_S
from lmres.rendezvous.records import RunConfig

_RETRY_S = 0.2


class AgentList(Membership):
    """One agent's view of all agents. It never ends the process, because the agent must report why it ends."""

    _lost: StoreLost | None = None
    _lost_at_s = math.inf
    """When the store counts as lost, unless it answers before."""

    def admit(self, config: RunConfig) -> Epoch:
        """Join the agents, and return that epoch. Raises StoreLost, and ConfigError if this agent is refused."""
        epoch = self._commit_patiently(lambda newest: self._admitted(newest or Epoch(number=0, members=()), config))
        assert epoch is not None
        return epoch

    def next_unless_lost(self, after: int) -> Epoch:
        """Wait for an epoch newer than ``after``, and return the newest. Raises StoreLost."""
        with self._changed:
            self._changed.wait_for(lambda: self._lost or (self._newest is not None and self._newest.number > after))
            if self._lost is not None:
                raise self._lost
        return self.next(after)

    def _admitted(self, epoch: Epoch, config: RunConfig) -> Epoch | None:
        """Return the epoch with this agent. Agents that have died are no reason to refuse it."""
        me = self._me
        if epoch.index(me.life) is not None:  # the answer to the last write was lost
            return None
        others = [member for member in epoch.members if member.pulses != me.pulses]  # it has the port of a dead agent
        difference = config_difference(config, epoch.config)
        if difference and self._any_answers(others):
            raise ConfigError(difference)
        same_name = [member for member in others if member.node_id == me.node_id]
        if self._any_answers(same_name):
            raise ConfigError(name_in_use(me.node_id, f"the one on host {same_name[0].pulse(0).partition(' ')[0]}"))
        others = [] if difference else [member for member in others if member not in same_name]
        counted = [member for member in others if member.node_id not in epoch.drained]
        if len(counted) >= config.max_nodes and me.node_id not in epoch.drained:
            alive = [member.node_id for member in counted if is_alive(member.pulse(0))]
            if len(alive) >= config.max_nodes:
                raise ConfigError(too_many(config.max_nodes, alive))
        return joined(replace(epoch, members=tuple(others), config=epoch.config if others else config), me)

    def _any_answers(self, members: Sequence[Replica]) -> bool:
        """Return whether one of these agents answers before it would count as lost."""
        end_s = time.monotonic() + self._timeout_s
        while not any(is_alive(member.pulse(0)) for member in members):
            if not members or time.monotonic() >= end_s:
                return False
            time.sleep(_RETRY_S)
        return True

    def _ask(self, store: Store) -> TxnResult:
        """Read the list, and note whether the store is lost. The limits are those of an agent that trains."""
        try:
            result = super()._ask(store)
        except StoreError as error:
            now_s, refused_s = time.monotonic(), REFUSED_S if isinstance(error, StoreRefused) else math.inf
            with self._changed:
                self._lost_at_s = min(self._lost_at_s, now_s + self._lost_after_s, now_s + refused_s)
                if isinstance(error, StoreLost) or now_s >= self._lost_at_s:
                    self._lost = StoreLost(f"the store is lost: {error}")
                    self._changed.notify_all()
            raise
        with self._changed:
            self._lost, self._lost_at_s = None, math.inf
        return result

    def _commit_surely(self, change: Callable[[Epoch | None], Epoch | None]) -> None:
        while not self._over.is_set():
            try:
                self._commit_patiently(change)
                return
            except StoreLost:  # the main thread ends the agent
                self._over.wait(_RETRY_S)
