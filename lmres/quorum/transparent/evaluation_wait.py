"""Wait for the missing replicas before a step in which the program will need all of them.

At that step boundary, they can still be healed, so no survivor restarts and no step is repeated. The step is foreseen
if the program has needed all replicas at regular intervals so far, as a periodic evaluation does.
"""

import contextlib
import logging
from collections.abc import Sequence
from datetime import timedelta
from itertools import pairwise

from lmres.autoresume.replica.boundary import StepBoundary
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.quorum.collectives.gloo import call_as_peer_wait
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.healing.records import TrainingRecords

log = logging.getLogger("lmres")

AGREEMENT_TIMEOUT = timedelta(seconds=10)
_REMEMBERED_NEEDS = 3


def next_need(boundaries: Sequence[int]) -> int | None:
    """Return the step boundary after which all replicas are needed next, or None if there is no regular interval.

    The start of the run counts as a first occasion. An evaluation after step 20 follows the boundary of step 19, and
    one before step 21 follows that of step 20, so the first interval may be one step shorter.
    """
    if len(boundaries) < 2:
        return None
    first, second = (later - earlier for earlier, later in pairwise([0, *boundaries][-_REMEMBERED_NEEDS:]))
    is_regular = second == first or (second == first + 1 and len(boundaries) == 2)
    return boundaries[-1] + second if is_regular else None


class EvaluationWait:
    """Learns when the program needs all replicas, and waits for them beforehand.

    Args:
        engine: Tracks the program.
        replicas: This process's quorum session.
        records: Tells the agents about the wait, so that they end the run if no node comes.
        store: The store that the programs of all replicas share.
    """

    def __init__(
        self, engine: ReplicaEngine, replicas: QuorumSession, records: TrainingRecords, store: RunStore
    ) -> None:
        self._engine = engine
        self._replicas = replicas
        self._records = records
        self._store = store
        self._is_enabled = True

    def record_need(self) -> None:
        """Record that a collective after the last step boundary needs all replicas."""
        boundaries = self._engine.notes.evaluation_steps
        if self._replicas.step not in boundaries:
            self._engine.notes.evaluation_steps = [*boundaries, self._replicas.step][-_REMEMBERED_NEEDS:]

    def wait_if_due(self, step: int, boundary: StepBoundary) -> None:
        """Block at this boundary until no replica is missing, if the next step is expected to need all of them."""
        replicas = self._replicas
        num_slots = replicas.config.num_slots
        is_due = self._is_enabled and next_need(self._engine.notes.evaluation_steps) == step
        if not is_due or step % replicas.config.sync_every:  # between two averagings, no replica can be healed
            return
        if len(replicas.contributors.slots) == num_slots or not call_as_peer_wait(self._agree, step):
            return

        boundary.capture()
        if self._is_first_rank:
            missing = ", ".join(str(slot) for slot in range(num_slots) if slot not in replicas.slots)
            log.info("waiting for replica %s after step %d, because an evaluation or a barrier is due", missing, step)
            self._records.set_awaits_all(True)
        replicas.wait_for_all_replicas(step)
        if replicas.rank == 0:  # the rank that has set the flag may have been lost
            self._records.set_awaits_all(False)

    @property
    def _is_first_rank(self) -> bool:
        return self._replicas.rank == 0 and self._replicas.slot == self._replicas.slots[0]

    def _agree(self, step: int) -> bool:
        """Return whether all live ranks wait at this boundary. They do not if only some of them evaluate."""
        replicas = self._replicas
        store = self._store
        slots = replicas.contributors.slots
        prefix = f"wait/{replicas.timeline_id}/{step}/{len(slots)}"
        with contextlib.suppress(RuntimeError):  # a rank has not come in time
            if store.add(f"{prefix}/ranks", 1) < len(slots) * replicas.ranks.size:
                store.wait([f"{prefix}/result"], AGREEMENT_TIMEOUT)
            else:
                store.compare_set(f"{prefix}/result", "", "yes")
        self._is_enabled = store.compare_set(f"{prefix}/result", "", "no") == b"yes"
        return self._is_enabled
