"""Apply ``quorum.on_missing`` to the collectives of an unchanged program, and report each estimate.

With ``wait``, these collectives need all replicas:

- A barrier, unless it belongs to every step. Behind it, a rank may read the files that the other ranks have written.
- A reduction or gather that follows an evaluation of a model, and any collective that follows the writing of a file,
  because it may serve as a barrier. Neither does if the same chain of source lines also makes it without these.
- A gather of samples or features, because a substitute's part would count twice.

Any other collective serves or logs the training, and continues over the live replicas. One in a backward pass reduces
gradients, and never gets here.

A replica can be healed only between two steps. If such a collective finds one missing, all replicas therefore restart
from a snapshot. ``evaluation_wait`` avoids that where it can foresee the collective.
"""

import torch

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.autoresume.replica.source_lines import current_call, describe_current_call
from lmres.link.messages import CollectiveEstimated, NeedsAllReplicas
from lmres.quorum.collectives.estimates import BARRIER, BROADCAST, Need
from lmres.quorum.transparent.evaluation_wait import EvaluationWait

MAX_TRAINING_CALLS = 4096


class MissingReplicaPolicy:
    """The ``EstimatePolicy`` of a worker, which documents the methods.

    Args:
        engine: Tracks the program.
        session: The worker's connection to its agent.
        replicas: The number of replicas in a complete quorum.
        wait: Learns when collectives need all replicas. None if ``quorum.on_missing`` is ``estimate``.
    """

    def __init__(
        self, engine: ReplicaEngine, session: WorkerSession, *, replicas: int, wait: EvaluationWait | None
    ) -> None:
        self.may_wait = wait is not None
        self._engine = engine
        self._session = session
        self._replicas = replicas
        self._wait = wait
        self._training_calls: set[int] = set()
        """The hashes of the call chains that have made a collective after nothing but training forwards."""
        self._step = 0
        self._calls: set[int] = set()
        self._previous_calls: set[int] = set()
        self._has_announced = False
        self._reported: set[tuple[str, str]] = set()

    def record_call(self, kind: str, gathered: torch.Tensor | None) -> Need:
        engine = self._engine
        if kind == BARRIER:
            needs_all = not engine.record_barrier()
        else:
            follows_evaluation = engine.is_evaluating and kind != BROADCAST  # its result is the source's alone
            needs_all = not self._record_chain() and (follows_evaluation or engine.has_written_file)

        if gathered is not None and self._holds_samples(gathered):
            need = Need.ALL
        elif needs_all:
            need = Need.ALL if engine.knows_training_step else Need.PROBABLY_ALL
        else:
            need = Need.LIVE if engine.knows_training_step else Need.PROBABLY_LIVE

        if need is Need.ALL and self._wait is not None and engine.steps:
            self._wait.record_need()
            if not self._has_announced:
                self._has_announced = self._session.send(NeedsAllReplicas(self.describe_call()))
        return need

    def _record_chain(self) -> bool:
        """Record the chain of source lines that makes this collective. Return whether it belongs to the training."""
        step = self._engine.steps
        if step != self._step:
            self._previous_calls = self._calls if step == self._step + 1 else set()
            self._calls = set()
            self._step = step
        call = hash(current_call())
        if not self._engine.is_evaluating:
            self._calls.add(call)
        is_only_training = not (self._engine.has_other_forward or self._engine.has_written_file)
        if is_only_training and len(self._training_calls) < MAX_TRAINING_CALLS:
            self._training_calls.add(call)
        return call in self._previous_calls or call in self._training_calls

    def _holds_samples(self, gathered: torch.Tensor) -> bool:
        """Return whether a rank's part of a gather has a row for each sample, or can influence the gradients."""
        long_dimensions = sum(size > 1 for size in gathered.shape)
        return long_dimensions > 1 or (long_dimensions == 1 and self._engine.is_computing_gradients)

    def describe_call(self) -> str:
        return describe_current_call(self._session.start_folder)

    def report(self, kind: str, slots: tuple[int, ...]) -> None:
        if self._engine.is_seeking:  # the donor's state replaces these results
            return
        if kind == BROADCAST or (kind == BARRIER and (self.may_wait or self._engine.record_barrier())):
            return
        source = self.describe_call()
        if (source, kind) in self._reported:
            return
        message = CollectiveEstimated(
            source=source,
            result=kind,
            step=self._engine.steps,
            live=len(slots),
            replicas=self._replicas,
            follows_evaluation=self._engine.is_evaluating,
        )
        if self._session.send(message):
            self._reported.add((source, kind))
