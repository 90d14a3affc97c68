"""The optional API for training programs: read the state of this run, and control its protection.

``lmres.session()`` returns a session in a worker that is attached to an agent, and in a program that has called
``lmres.enable``. It returns None everywhere else, for example in a data loader's process.
"""

from __future__ import annotations

import os
from typing import ClassVar

from lmres.adapters.runtime import agent_link


class Session:
    """The running session of this worker."""

    enabled: ClassVar[Session | None] = None
    """The session that ``lmres.enable`` has started in this process."""

    def __init__(self, inner: agent_link.WorkerSession) -> None:
        self._inner = inner

    @property
    def step(self) -> int:
        """Optimizer steps completed since the beginning of the run."""
        return self._inner.step

    @property
    def resume_step(self) -> int:
        """The step from which the workers of this generation continued; 0 at first.

        The program may begin its loop at this step. If it does not, lmres brings it there.
        """
        return int(os.environ.get("LMRES_RESUME_STEP", "0"))

    @property
    def generation(self) -> int:
        """The number of the plan that has started this worker; 1 at first, and 0 without an agent."""
        return int(os.environ.get("LMRES_GENERATION", "0"))

    @property
    def protected(self) -> bool:
        """Whether the training state is being captured."""
        attachment = self._inner.attachment
        if attachment is None:
            return False
        return attachment.engine.is_protected and not attachment.checkpointer.retry.reason

    def mark_progress(self) -> None:
        """Report progress during long work without optimizer steps, so that it is not taken for a hang."""
        self._inner.mark_progress()

    def add_state(self, name: str, obj: object) -> None:
        """Capture and restore ``obj`` together with the training state.

        Call this before the first training forward. Without protection it does nothing.

        Args:
            name: The same in every run of the program.
            obj: A tensor, or an object with ``state_dict`` and ``load_state_dict``.

        Raises:
            ValueError: ``obj`` is anything else, or the name is used for a different object.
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
