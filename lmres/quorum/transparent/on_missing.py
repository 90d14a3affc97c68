"""Apply ``quorum.on_missing`` to the reductions and gathers of an unchanged program, and report each estimate.

A collective is *part of a training step* if the same chain of source lines also made it in the previous step, and if
it does not follow an evaluation of the model. Its position would not tell: a program may sum its tokens before the
forward pass and its loss after the update, and may evaluate between two micro-batches. With ``wait``, every other
collective needs all replicas. A collective in a backward pass reduces gradients, and never gets here.
"""

from collections.abc import Hashable

from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.autoresume.replica.source_lines import current_call, describe_current_call
from lmres.link.messages import CollectiveEstimated


class MissingReplicaPolicy:
    """The ``EstimatePolicy`` of a worker, which documents the methods.

    Args:
        engine: Tracks the program.
        session: The worker's connection to its agent.
        replicas: The number of replicas in a complete quorum.
        may_wait: Whether ``quorum.on_missing`` is ``wait``.
    """

    def __init__(self, engine: ReplicaEngine, session: WorkerSession, *, replicas: int, may_wait: bool) -> None:
        self.may_wait = may_wait
        self._engine = engine
        self._session = session
        self._replicas = replicas
        self._step = 0
        self._calls: set[Hashable] = set()
        self._previous_calls: set[Hashable] = set()
        self._reported: set[tuple[str, str]] = set()

    def record_call(self) -> bool:
        step = self._engine.steps
        if step != self._step:
            self._previous_calls = self._calls if step == self._step + 1 else set()
            self._calls = set()
            self._step = step
        call = current_call()
        self._calls.add(call)
        return call in self._previous_calls and not self._engine.is_evaluating

    def describe_call(self) -> str:
        return describe_current_call(self._session.start_folder)

    def report(self, kind: str, slots: tuple[int, ...]) -> None:
        if self._engine.is_seeking:  # the donor's state replaces these results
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
