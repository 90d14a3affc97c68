"""Gather one row of numbers from each rank of a lane, beside the program's collectives.

It is no unit, and its caller waits only for a limited time. One rank may reach a boundary alone, for example to
evaluate the model while the others wait in a barrier: a collective that must finish would then wait for ever. After a
death some ranks may have the rows and others not, which only costs one comparison.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta

import torch

from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.epoch import has_lost

log = logging.getLogger("lmres")

_POLL = timedelta(milliseconds=20)


@dataclass(slots=True)
class Gathering:
    """One exchange. Once it is ``over``, it has the ``rows`` by slot, or none if the epoch has ended before."""

    over: threading.Event = field(default_factory=threading.Event)
    rows: dict[int, list[int]] = field(default_factory=dict)


class LaneExchange:
    """Gathers rows in a thread, over a group of its own in each epoch. A gathering starts after the last is over."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._connected_in: ConnectedEpoch | None = None
        self._group: GlooGroup | None = None

    def start(self, row: Sequence[int]) -> Gathering:
        gathering, mine = Gathering(), torch.tensor(row, dtype=torch.int64, device="cpu")
        gather = functools.partial(self._gather, self._replicas.connector.now, mine, gathering)
        self._replicas.threads.start(gather, "lmres-compare")
        return gathering

    def _gather(self, now: ConnectedEpoch, mine: torch.Tensor, gathering: Gathering) -> None:
        try:
            if self._connected_in is not now:
                self._drop()
                self._connected_in = now
                self._group = self._replicas.connector.connect(now, "compare", now.present)
            if (group := self._group) is not None:
                rows = [torch.zeros_like(mine) for _ in range(group.size)]
                work = group.start("allgather", [rows], [mine])
                while not work.is_completed():  # ``wait`` would count as progress, and could hide a hang
                    if group.is_broken or self._has_ended(now):
                        group.cut()
                        break
                    with contextlib.suppress(RuntimeError):  # not over yet; ``wait`` below raises a real error
                        work.wait(_POLL)
                group.wait([work])
                gathering.rows = {slot: row.tolist() for slot, row in zip(now.slots, rows, strict=True)}
        except (GroupBroken, RuntimeError) as error:
            log.debug("a comparison in epoch %d was interrupted: %s", now.epoch.number, error)
            self._drop()
        finally:
            gathering.over.set()

    def _has_ended(self, now: ConnectedEpoch) -> bool:
        """Return whether this process has left the epoch, or another member has."""
        connector, is_leaving = self._replicas.connector, self._replicas.threads.leaving.is_set()
        return connector.now is not now or has_lost(now.epoch, connector.newest.epoch) or is_leaving

    def _drop(self) -> None:
        group, self._group = self._group, None
        if group is not None:
            group.leave()
            self._replicas.threads.start(group.free, "lmres-free")
