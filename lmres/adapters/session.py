"""The optional API for training programs: query the run's progress, and control its snapshots.

``lmres.session()`` returns a session in a worker that is attached to an agent, and in a program that has called
``lmres.enable``. It returns None everywhere else, for example in a data loader's process.
"""

from __future__ import annotations

import operator
import os
import sys
from collections.abc import Sequence
from types import FrameType
from typing import Any, ClassVar, SupportsIndex

from lmres.adapters.runtime import agent_link


class Session:
    """A training program's handle to lmres, as returned by ``lmres.session()``."""

    enabled: ClassVar[Session | None] = None
    """The session that ``lmres.enable`` started in this process, if any."""

    def __init__(self, inner: agent_link.WorkerSession) -> None:
        self._inner = inner

    @property
    def step(self) -> int:
        """The number of steps completed since the beginning of the run: of optimizers, or as ``end_step`` says."""
        attachment = self._inner.attachment
        if attachment is not None and attachment.engine.declared.is_active and attachment.engine.phase == "live":
            return int(attachment.engine.declared.ended_step)
        return self._inner.step

    @property
    def resume_step(self) -> int:
        """The step from which this worker resumed. It is 0 on a fresh start, and in quorum mode.

        After ``restore``, it is also 0 if the program's own checkpoint has been preferred to the snapshot.

        A program that calls ``restore`` starts its loop at the step which that method returns. In any other program,
        lmres advances the loop to this step, unless the program starts there itself.
        """
        return int(os.environ.get("LMRES_RESUME_STEP", "0"))

    @property
    def generation(self) -> int:
        """The generation of the plan that started this worker, from 1. Without an agent, the number of resumes."""
        return int(os.environ.get("LMRES_GENERATION", "0"))

    @property
    def protected(self) -> bool:
        """Whether the training state is being captured."""
        attachment = self._inner.attachment
        if attachment is None:
            return False
        return attachment.engine.is_protected and not attachment.guard.retry.reason

    @property
    def live_replicas(self) -> int | None:
        """The number of live replicas in quorum mode, or None in any other mode.

        Right after a collective, it is the number of replicas that contributed to the result.
        """
        replicas = _quorum_session()
        if replicas is None:
            return None
        return max(1, len(replicas.contributors.slots))

    @property
    def total_replicas(self) -> int | None:
        """The number of replicas in a complete quorum. None outside quorum mode, and with ``quorum.world: dynamic``."""
        replicas = _quorum_session()
        if replicas is None or not replicas.config.has_fixed_size:
            return None
        return int(replicas.config.num_slots)

    def mark_progress(self) -> None:
        """Report progress during long work without optimizer steps, so that the work is not mistaken for a hang."""
        self._inner.mark_progress()

    def add_state(self, name: str, obj: object, *, fields: Sequence[str] | None = None) -> None:
        """Capture and restore ``obj`` together with the training state.

        Call this before ``restore``, or else before the first training forward pass. It has no effect if the worker is
        not protected.

        Args:
            name: The name to store the object under. It must be the same in every run of the program.
            obj: A tensor or array, a random generator, a data loader, an object with ``state_dict`` and
                ``load_state_dict``, or a dict, list or object of plain values and tensors. It is restored in place.
            fields: Store only these attributes or keys of ``obj``, as plain values.

        Raises:
            ValueError: If ``obj`` is anything else, or the name is already used for a different object.
        """
        from lmres.adapters.declared.states import register  # this module must not import torch

        attachment = self._inner.attachment
        if attachment is not None:
            attachment.calls.before_add_state()
        register({} if attachment is None else attachment.contents.added_states, name, obj, fields)

    def restore(self, step: int = 0) -> int:
        """Restore the newest snapshot now, and return the step from which the training loop must continue.

        This restores the models, optimizers, schedulers, gradient scalers, global random generators and registered
        objects. Call it once on all ranks, directly before the loop. The program must then call ``end_step``.
        In quorum mode, both calls only check their argument, and this one returns ``step``.

        Args:
            step: The step of the program's own checkpoint, if it has loaded one. Nothing is restored if that is newer
                than the snapshot, and this run has not saved it.

        Returns:
            The number of completed steps.

        Raises:
            TypeError: If ``step`` is no integer.
            ValueError: If ``step`` is negative.
        """
        return self._restore(step, sys._getframe(1))

    def _restore(self, step: int, frame: FrameType) -> int:
        step = step_number("restore", step)
        attachment = self._inner.attachment
        if self._inner.replicas is not None:  # a replica heals like an unchanged program
            return step
        if attachment is not None:
            return int(attachment.calls.restore(step, frame))
        from lmres.adapters.declared.steps import agree_on_own_step

        return agree_on_own_step(step, has_snapshot=False)

    def end_step(self, step: int) -> None:
        """Declare that ``step`` steps are complete. A resume continues from the state of such a call.

        Call this on all ranks, at a point from which the program could continue if ``restore`` returned ``step``.
        """
        if type(step) is not int or step < 0:
            step = step_number("end_step", step)
        attachment = self._inner.attachment
        if attachment is not None and self._inner.replicas is None:
            attachment.calls.end_step(step, sys._getframe(1))

    def checkpoint(self) -> None:
        """Request an extra snapshot at a following step boundary. Call this in the same step on all ranks.

        Directly after ``end_step``, it requests a snapshot of the step that has just ended.
        """
        attachment = self._inner.attachment
        if attachment is not None:
            attachment.calls.checkpoint()


def _quorum_session() -> Any:
    worker_session = agent_link.current()
    return worker_session.replicas if worker_session is not None else None


def step_number(method: str, step: SupportsIndex) -> int:
    """Return the step that a method of ``Session`` was given, as an integer. Raises like ``restore``."""
    if not hasattr(type(step), "__index__"):
        raise TypeError(f"session.{method}: expected the number of completed steps, found {step!r:.80}")
    if operator.index(step) < 0:
        raise ValueError(f"session.{method}: expected the number of completed steps, found {step}")
    return operator.index(step)


def session() -> Session | None:
    """Return the session of this process, or None if it has none."""
    worker_session = agent_link.current()
    if Session.enabled is not None:
        return Session.enabled
    if worker_session is None:
        return None
    return Session(worker_session)
