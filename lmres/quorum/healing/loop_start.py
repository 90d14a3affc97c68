"""Find the step at which the loop of a new replica begins, if its program has loaded a checkpoint of its own.

Usually the parameters show it, as after a restart. But the log may lack them: replicas that average now and then all
have other ones. And in the set-up, a broadcast is answered as at the first start, which may set the parameters or the
loop back. So the program's counters are asked too. Another replica shows how fast they grow. They may depend on the
rank, so each process notes its first ones for the next in its place.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Sequence

from lmres.adapters.resume.interfaces import ReplicaEngine
from lmres.adapters.resume.journal import Mark
from lmres.adapters.resume.position import Counted, counted_step
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.spi.registry import used_frameworks
from lmres.errors import ResumeError
from lmres.quorum.collectives.first_results import FirstResults
from lmres.quorum.collectives.torch_store import RunStore

log = logging.getLogger("lmres")


class LoopStart:
    """``program``: the store for what concerns the program of all replicas. ``rank``: that of the program."""

    def __init__(self, engine: ReplicaEngine, program: RunStore, rank: int, results: FirstResults) -> None:
        self._engine, self._program, self._key, self._results = engine, program, f"counters/{rank}", results
        self._stored = engine.checkpointer.counted_before() if engine.checkpointer is not None else None
        self._is_noted = False

    def at_boundary(self, step: int) -> None:
        """Note once where the loop has begun."""
        checkpointer = self._engine.checkpointer
        if not self._is_noted and checkpointer is not None and self._engine.started_at is not None:
            self._is_noted = True
            try:
                self._program.set(self._key, json.dumps(checkpointer.counted()._replace(then={})))
            except Exception as error:  # training does not need this note
                pass_on(error)
                log.warning("the program's first counters can not be noted for later workers: %r", error)

    def _noted(self) -> Counted | None:
        try:
            return Counted(*json.loads(self._program.get(self._key))) if self._program.check([self._key]) else None
        except RuntimeError as error:
            raise ResumeError(f"the store does not tell where the loop of this rank has begun: {error}") from error

    def choose(self, marks: Sequence[Mark], found: Mark | None, other: Counted | None) -> Mark:
        """Return where the loop begins. ``found``: what the parameters show. ``other``: the counters of a replica that
        trains, None if all continue from a stored state. Raises ResumeError."""
        engine, checkpointer = self._engine, self._engine.checkpointer
        assert checkpointer is not None
        mine = checkpointer.counted()
        has_stepped = mine.made if mine.made is not None else any(each.state for each in engine.optimizers)
        is_later = found is not None and found.step > marks[0].step
        if not (engine.has_loaded or has_stepped or is_later):
            return found or marks[0]
        last = self._noted() or self._stored
        step = counted_step(marks, other or checkpointer.counted_before(), last, mine)
        if found is not None and is_later:
            is_set_back = self._results.was_source and step == marks[0].step
            return marks[0] if is_set_back and not used_frameworks(engine.roots) else found  # their counters are hidden
        if step is None and (found is not None or not has_stepped):  # it has loaded only what it loaded at first
            return found or marks[0]
        for mark in reversed(marks):
            if mark.step == step:
                return mark
        if other is None:
            raise ResumeError(
                f"the program has loaded a checkpoint of its own that is not from the steps up to {marks[-1].step},"
                " whose state is stored. All replicas begin again from that checkpoint"
            )
        raise ResumeError(
            "the program has loaded a checkpoint of its own that is from none of the steps of the other replicas. All"
            " replicas must load the same checkpoint"
        )
