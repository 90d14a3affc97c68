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

        Under ``workers.resume: declared`` the program must start its loop at this step. Otherwise it may, or lmres
        advances the loop to it.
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

    def add_state(self, name: str, obj: object) -> None:
        """Capture and restore ``obj`` together with the training state.

        Call this before the first training forward pass. It has no effect if the worker is not protected. Under
        ``workers.resume: declared`` it restores the object at once, so call it before you iterate over a loader.

        Args:
            name: The name to store the object under. It must be the same in every run of the program.
            obj: A tensor, a random generator, or an object with ``state_dict`` and ``load_state_dict``.

        Raises:
            ValueError: If ``obj`` is anything else, or the name is already used for a different object.
        """
        attachment = self._inner.attachment
        if register_state({} if attachment is None else attachment.contents.added_states, name, obj) and attachment:
            attachment.on_state_added(name)

    def checkpoint(self) -> None:
        """Capture the state before the next step. Call this in the same step on all ranks."""
        attachment = self._inner.attachment
        if attachment is not None:
            attachment.checkpointer.capture_soon()


def _quorum_session() -> Any:
    worker_session = agent_link.current()
    return worker_session.replicas if worker_session is not None else None


def register_state(states: dict[str, object], name: str, obj: object) -> bool:
    """Add an object to ``states`` for ``add_state``, and return whether it is new. Raises ValueError like that."""
    from lmres.adapters.capture import rng  # this module must not import torch

    is_generator = rng.is_generator(obj)
    is_stateful = hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")
    if not (hasattr(obj, "data_ptr") or is_generator or is_stateful):
        raise ValueError(
            f"add_state({name!r}): expected a tensor, a random generator, or an object with state_dict and"
            f" load_state_dict, found a {type(obj).__name__}"
        )
    if name not in states:
        states[name] = rng.GeneratorState(obj) if is_generator and not is_stateful else obj
        return True
    registered = states[name]
    if (registered.generator if isinstance(registered, rng.GeneratorState) else registered) is not obj:
        raise ValueError(f"add_state({name!r}): this name is already used for another object")
    return False


def attached_session() -> Session | None:
    """Return the session of a protected worker for ``lmres.enable``, whose caller starts at the resume step."""
    worker = agent_link.current()
    if worker is None or worker.attachment is None:
        return None
    worker.attachment.start_at_step()
    return Session(worker)


def session() -> Session | None:
    """Return the session of this process, or None if it has none."""
    worker_session = agent_link.current()
    if Session.enabled is not None:
        return Session.enabled
    if worker_session is None:
        return None
    return Session(worker_session)
