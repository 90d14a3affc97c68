"""The units of one process group of the program: each is finished by all living replicas, or repeated."""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Protocol

import torch

from lmres.quorum.collectives.device import HostCopy, independent_stream, overwrite
from lmres.quorum.collectives.gloo import GroupBroken

log = logging.getLogger("lmres")


class Contributors:
    """The replicas that have taken part in the units of a step.

    All replicas note the same ones for a unit, although they notice a death at different places of their program.

    Attributes:
        slots: Those of the last unit, or those with which the step has begun.
        changes: Since which unit of the step which slots have taken part.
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
        """Note the slots with which a step begins."""
        self.slots = slots

    def record(self, slots: tuple[int, ...]) -> None:
        """Note the slots that have taken part in a unit that is finished now."""
        if not self.changes or slots != self.slots:
            self.changes.append((self._num_units, slots))
        self.slots = slots
        self._num_units += 1


class CollectiveGate:
    """Knows whether the program is inside a call that may need the other replicas. Several of its threads may be.

    The program enters it with ``with``, and waits there while another thread stands in for it."""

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
        """Keep the program outside. Gives False if that is not possible now."""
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
    """What units need of ``QuorumSession``, which documents the methods."""

    gate: CollectiveGate

    def on_unit_finished(self) -> None: ...
    def reconfigure_mid_step(self) -> None: ...


class UnitTracker:
    """Counts the units of one process group of the program, and keeps the result of the last one.

    Attributes:
        group: The number of the process group, which is the same on all replicas.
        call_site: Where the program has created it.
        writes: The tensors that the present unit fills.
    """

    def __init__(self, replicas: UnitOwner, group_id: int, call_site: str = "") -> None:
        self._replicas = replicas
        self.group_id = group_id
        self.call_site = call_site
        self.num_started = 0
        self.num_finished = 0
        self.outputs: list[torch.Tensor] = []
        self._saved_result: list[HostCopy] = []

    def renumber(self, group_id: int) -> None:
        self.group_id = group_id

    def advance_to(self, unit: int) -> None:
        """Count this unit and all earlier ones as finished, because other replicas have finished them."""
        self.num_started = unit
        self.num_finished = unit

    def begin(self, outputs: list[torch.Tensor]) -> None:
        self.num_started += 1
        self.outputs = outputs

    def finish(self, attempt: Callable[[], None]) -> None:
        """Finish the unit that has begun. ``attempt`` computes it, and raises GroupBroken if it was interrupted. It may
        be called again, so it must restore its inputs. It is not called if another replica has handed on the result."""
        with self._replicas.gate:
            while self.num_finished < self.num_started:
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
                except Exception:  # gloo refuses the collective or a monitored barrier times out, on all replicas alike
                    self.num_started = self.num_finished
                    raise
            self._save_result()
            self.outputs = []  # the program may free them

    def _mark_finished(self) -> None:
        self.num_finished += 1
        self._replicas.on_unit_finished()

    def result(self) -> list[torch.Tensor]:
        """Return the result of the last finished unit, in the host's memory."""
        return [host_copy.values() for host_copy in self._saved_result]

    def adopt_result(self, results: Sequence[torch.Tensor]) -> None:
        """Finish the unit that has begun with the result of another replica. Any thread may call it. The GPU has
        computed the inputs, or the other replica could not have finished. Later work may wait for another rank."""
        stream_context = independent_stream(self.outputs[0].device) if self.outputs else nullcontext()
        with stream_context:
            for output, result in zip(self.outputs, results, strict=True):
                overwrite(output, result)
            self._mark_finished()
            self._save_result()
            self.result()

    def _save_result(self) -> None:
        """Copy the result: a replica that lacks it may ask for it until the next unit is finished.

        The copy is in the host's memory. A GPU may wait for another rank of this replica, which waits for that one."""
        buffers: Sequence[torch.Tensor | None] = self.result()
        self._saved_result = []
        if _tensor_specs(buffers) != _tensor_specs(self.outputs):
            buffers = [None] * len(self.outputs)
        self._saved_result = [HostCopy(output, buffer) for output, buffer in zip(self.outputs, buffers, strict=True)]


def _tensor_specs(tensors: Sequence[torch.Tensor]) -> list[tuple[object, ...]]:
    return [(tensor.shape, tensor.dtype, tensor.layout) for tensor in tensors]
