"""What this node's workers report of the program's own checkpoints, and the torn ones that must go before a start."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence

from lmres.link.messages import FirstStep, LinkMessage, ProgramLoads, ProgramSaves, Seeks
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.records import OwnCheckpoint
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.torn import move_torn


class OwnCheckpointWatch:
    """Follows the checkpoints that the program itself saves and loads. ``WorkerGroup`` owns it."""

    def __init__(self, context: AgentContext) -> None:
        self.facts: frozenset[OwnCheckpoint] = frozenset()
        self._context = context
        self._began_s = 0.0
        self._first_step_s = 0.0
        """What was written before it is no checkpoint, but a cache of the set-up."""
        self._has_moved_load = False
        """A set-up is tried only once without a checkpoint, or a wrong program would lose them all in turn."""

    def begin(self) -> None:
        """Note that workers start."""
        self._began_s = time.time()

    def reported(self, message: LinkMessage) -> None:
        match message:
            case ProgramSaves() if self._first_step_s:
                self.facts |= {OwnCheckpoint(use="saved")}
            case ProgramLoads() if message.written_s > self._first_step_s:
                self.facts |= {OwnCheckpoint(use="loaded")}
            case Seeks():
                self._has_moved_load = False
            case FirstStep():
                self._has_moved_load, self._first_step_s = False, self._first_step_s or time.time()

    def move_torn(self, stopped: Sequence[WorkerProcess]) -> None:
        """A folder is complete when rank 0 is done with it. Other replicas may still write, though."""
        moved, is_alone = [], not self._context.is_replica
        for worker in stopped:
            moved += move_torn(
                filter(os.path.exists, worker.reported.saves), moves_folders=is_alone and worker.place.rank == 0
            )
        failed = [w.reported.loads for w in stopped if w.reported.loads and (w.reported.failed or w.exit_status())]
        if not self._has_moved_load and (found := move_torn(failed, unchanged_since=self._began_s)):
            self._has_moved_load, moved = True, moved + found
        for path in moved:
            self._context.events.emit("own_checkpoint_torn", stopped[0].place.generation, moved_to=path)
