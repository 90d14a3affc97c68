"""Track collective units, so that an interrupted collective can be completed after a replica is lost.

If any surviving replica has finished a unit, it sends its result to the replicas that have not. Otherwise all survivors
retry the unit.
"""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Protocol

import torch

from lmres.quorum.collectives.device import independent_stream, overwrite
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.collectives.saved_result import SavedResult

log = logging.getLogger("lmres")


class Contributors:
    """Records which replicas contributed to the collective units of the current step.

    All replicas record the same slots for a unit, even if they notice a failure at different points in the program.

    Attributes:
        slots: The slots that contributed to the last unit, or the slots with which the step began.
        changes: Pairs of a unit's index in the step and its slots, for the first unit and for each change of the slots.
    """

    def __init__(self) -> None:
        self.slots: tuple[int, ...] = ()
        self.changes: list[tuple[int, tuple[int, ...]]] = []
        self._num_units = 0

    def begin_step(self) -> None:
        """Forget the units of the last step."""
        self.changes.clear()
        self._num_units = 0

    def expect(self, slots: tuple[int, ...]) -> None:
        """Set the slots with which a step begins."""
        self.slots = slots

    def record(self, slots: tuple[int, ...]) -> None:
        """Record the slots that contributed to the unit that just finished."""
        if not self.changes or slots != self.slots:
            self.changes.append((self._num_units, slots))
        self.slots = slots
        self._num_units += 1


class CollectiveGate:
    """A shared lock that prevents background reconfiguration while the program communicates with other replicas.

    The program holds the gate (``with gate:``) during each call that may need other replicas, and several of its
    threads may do so at once. Entering blocks while a background thread holds the gate exclusively.
    """

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._num_callers = 0
        self._is_exclusive = False

    def __enter__(self) -> None:
        with self._condition:
            self._condition.wait_for(lambda: not self._is_exclusive)
            self._num_callers += 1

    def __exit__(self, *error: object) -> None:
        with self._condition:
            self._num_callers -= 1

    @contextmanager
    def try_exclusive(self) -> Iterator[bool]:
        """Try to hold the gate exclusively, without blocking. Yields whether that succeeded."""
        with self._condition:
            acquired = not self._num_callers and not self._is_exclusive
            if acquired:
                self._is_exclusive = True
        try:
            yield acquired
        finally:
            if acquired:
                with self._condition:
                    self._is_exclusive = False
                    self._condition.notify_all()


class UnitOwner(Protocol):
    """The part of ``QuorumSession`` that a ``UnitTracker`` uses. See that class for the methods."""

    gate: CollectiveGate

    @property
    def slots(self) -> tuple[int, ...]: ...
    def on_unit_finished(self) -> None: ...
    def reconfigure_mid_step(self) -> None: ...


class UnitTracker:
    """Counts and retries the collective units of one process group, and keeps the result of the last unit.

    Attributes:
        group_id: The number of the process group, which is the same on all replicas.
        call_site: Where the program created the process group.
        outputs: The tensors that the current unit writes.
        pending_factors: The factors by which a successful attempt has not yet multiplied some outputs, by index. They
            apply to the saved result.
        saved: The result of the last finished unit.
    """

    def __init__(self, replicas: UnitOwner, group_id: int, call_site: str = "") -> None:
        self._replicas = replicas
        self.group_id = group_id
        self.call_site = call_site
        self.num_started = 0
        self.num_finished = 0
        self.outputs: list[torch.Tensor] = []
        self.pending_factors: dict[int, float] = {}
        self.saved = SavedResult()

    def renumber(self, group_id: int) -> None:
        self.group_id = group_id

    def advance_to(self, unit: int) -> None:
        """Count this unit and all earlier ones as finished, because other replicas have finished them."""
        self.num_started = unit
        self.num_finished = unit

    def begin(self, outputs: list[torch.Tensor]) -> None:
        """Start a new unit that writes its result to ``outputs``."""
        self.num_started += 1
        self.outputs = outputs
        self.pending_factors = {}

    def finish(self, attempt: Callable[[], None]) -> None:
        """Complete the current unit, reconfiguring the quorum and retrying whenever it is interrupted.

        Args:
            attempt: Runs the unit's collectives, and raises GroupBroken if they are interrupted. It must restore its
                inputs when it is called again. It is not called once another replica has supplied the result.
        """
        with self._replicas.gate:
            while self.num_finished < self.num_started:
                has_peers = len(self._replicas.slots) > 1
                try:
                    attempt()
                    self._mark_finished()
                except GroupBroken as error:
                    log.debug(
                        "collective %d of process group %d was interrupted; reconfiguring the quorum: %s",
                        self.num_started,
                        self.group_id,
                        error,
                    )
                    self._replicas.reconfigure_mid_step()
                except Exception:
                    # gloo rejected the collective, or a monitored barrier timed out. Both happen on all replicas.
                    self.num_started = self.num_finished
                    raise
                else:
                    # A replica that trains alone copies nothing, because no other replica can be behind.
                    if has_peers or self.pending_factors or any(map(self.saved.is_staged, self.outputs)):
                        self.saved.replace(self.outputs, self.pending_factors)
            self.outputs = []  # let the program free the tensors

    def _mark_finished(self) -> None:
        self.num_finished += 1
        self._replicas.on_unit_finished()

    def result(self) -> list[torch.Tensor]:
        """Return the result of the last finished unit, in host memory."""
        return self.saved.values()

    def adopt_result(self, results: Sequence[torch.Tensor]) -> None:
        """Finish the current unit with the result from another replica. Any thread may call this.

        The copy uses an independent stream, because later work on the program's stream may be waiting for another rank.
        That is safe: the GPU has already computed the unit's inputs, or the other replica could not have finished.
        """
        stream_context = independent_stream(self.outputs[0].device) if self.outputs else nullcontext()
        with stream_context:
            for output, result in zip(self.outputs, results, strict=True):
                overwrite(output, result)
            self._mark_finished()
            self.saved.replace(self.outputs, {})
            self.result()
