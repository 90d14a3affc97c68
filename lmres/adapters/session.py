"""The optional API for training programs: query the run's progress, and control its snapshots.

``lmres.session()`` returns a session in a worker that is attached to an agent, and in a program that has called
``lmres.enable``. It returns None everywhere else, for example in a data loader's process.
"""

from __future__ import annotations

import os
from typing import Any, ClassVar

from lmres.adapters.runtime import agent_link


class Session:
    """A training program's handle to lmres, as returned by ``lmres.session()``."""

    enabled: ClassVar[Session | None] = None
    """The session that ``lmres.enable`` started in this process, if any."""

    def __init__(self, inner: agent_link.WorkerSession) -> None:
        self._inner = inner

    @property
    def step(self) -> int:
        """The number of optimizer steps completed since the beginning of the run."""
        return self._inner.step

    @property
    def resume_step(self) -> int:
        """The step from which this generation of workers resumed, or 0 on a fresh start.

        The program may start its loop at this step. Otherwise lmres advances the loop to it.
        """
        return int(os.environ.get("LMRES_RESUME_STEP", "0"))

    @property
    def generation(self) -> int:
        """The generation of the plan that started this worker: 1 on the first start, and 0 without an agent."""
        return int(os.environ.get("LMRES_GENERATION", "0"))

    @property
    def protected(self) -> bool:
        """Whether the training state is being captured."""
        attachment = self._inner.attachment
        if attachment is None:
            return False
        return attachment.engine.is_protected and not attachment.checkpointer.retry.reason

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

    def add_state(self, name: str, obj: object) -> None:
        """Capture and restore ``obj`` together with the training state.

        Call this before the first training forward pass. It has no effect if the worker is not protected.

        Args:
            name: The name to store the object under. It must be the same in every run of the program.
            obj: A tensor, or an object with ``state_dict`` and ``load_state_dict``.

        Raises:
            ValueError: If ``obj`` is anything else, or the name is already used for a different object.
        """
        validate_state(name, obj)
        attachment = self._inner.attachment
        if attachment is None:
            return
        registered = attachment.checkpointer.states.setdefault(name, obj)
        if registered is not obj:
            raise ValueError(f"add_state({name!r}): this name is already used for another object")

    def checkpoint(self) -> None:
        """Capture the state before the next step. Call this in the same step on all ranks."""
        attachment = self._inner.attachment
        if attachment is not None:
            attachment.checkpointer.capture_soon()


def _quorum_session() -> Any:
    worker_session = agent_link.current()
    return worker_session.replicas if worker_session is not None else None


def validate_state(name: str, obj: object) -> None:
    """Raise ValueError if ``add_state`` cannot capture this object."""
    is_tensor = hasattr(obj, "data_ptr")
    if not is_tensor and not (hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")):
        raise ValueError(
            f"add_state({name!r}): expected a tensor, or an object with state_dict and load_state_dict, found a"
            f" {type(obj).__name__}"
        )


def session() -> Session | None:
    """Return the session of this process, or None if it has none."""
    worker_session = agent_link.current()
    if Session.enabled is not None:
        return Session.enabled
    if worker_session is None:
        return None
    return Session(worker_session)
