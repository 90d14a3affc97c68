"""The units of one process group of the program: each is finished by all living replicas, or repeated."""

import logging
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Protocol

import torch

from lmres.quorum.collectives.device import HostCopy, aside, overwrite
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
        self._units = 0

    def begin_step(self) -> None:
        """Forget the units of the last step."""
        self.changes.clear()
        self._units = 0

    def expect(self, slots: tuple[int, ...]) -> None:
        """Note the slots with which a step begins."""
        self.slots = slots

    def note(self, slots: tuple[int, ...]) -> None:
        """Note the slots that have taken part in a unit that is finished now."""
        if not self.changes or slots != self.slots:
            self.changes.append((self._units, slots))
        self.slots = slots
        self._units += 1


class ProgramPresence:
    """Knows whether the program is inside a call that may need the other replicas. Several of its threads may be.

    The program enters it with ``with``, and waits there while another thread stands in for it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._inside = 0
        self._is_replaced = False

    def __enter__(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._is_replaced)
            self._inside += 1

    def __exit__(self, *error: object) -> None:
        with self._changed:
            self._inside -= 1

    @contextmanager
    def replaced(self) -> Iterator[bool]:
        """Keep the program outside. Gives False if that is not possible now."""
        with self._changed:
            acquired = not self._inside and not self._is_replaced
            if acquired:
                self._is_replaced = True
        try:
            yield acquired
        finally:
            if acquired:
                with self._changed:
                    self._is_replaced = False
                    self._changed.notify_all()


class UnitOwner(Protocol):
    """What units need of ``Replicas``, which documents the methods."""

    presence: ProgramPresence

    def note_unit(self) -> None: ...
    def meet_within_step(self) -> None: ...


class Units:
    """Counts the units of one process group of the program, and keeps the result of the last one.

    Attributes:
        group: The number of the process group, which is the same on all replicas.
        call_site: Where the program has created it.
        writes: The tensors that the present unit fills.
    """

    def __init__(self, replicas: UnitOwner, group: int, call_site: str = "") -> None:
        self._replicas = replicas
        self.group = group
        self.call_site = call_site
        self.begun = 0
        self.finished = 0
        self.writes: list[torch.Tensor] = []
        self._kept: list[HostCopy] = []

    def renumber(self, group: int) -> None:
        self.group = group

    def continue_after(self, unit: int) -> None:
        """Count this unit and all earlier ones as finished, because other replicas have finished them."""
        self.begun = unit
        self.finished = unit

    def begin(self, writes: list[torch.Tensor]) -> None:
        self.begun += 1
        self.writes = writes

    def finish(self, attempt: Callable[[], None]) -> None:
        """Finish the unit that has begun. ``attempt`` computes it, and raises GroupBroken if it was interrupted. It may
        be called again, so it must restore its inputs. It is not called if another replica has handed on the result."""
        with self._replicas.presence:
            while self.finished < self.begun:
                try:
                    attempt()
                    self._end()
                except GroupBroken as error:
                    log.debug(
                        "collective %d of process group %d was interrupted; reconfiguring the quorum: %s",
                        self.begun,
                        self.group,
                        error,
                    )
                    self._replicas.meet_within_step()
                except Exception:  # gloo refuses the collective or a monitored barrier times out, on all replicas alike
                    self.begun = self.finished
                    raise
            self._keep()
            self.writes = []  # the program may free them

    def _end(self) -> None:
        self.finished += 1
        self._replicas.note_unit()

    def result(self) -> list[torch.Tensor]:
        """Return the result of the last finished unit, in the host's memory."""
        return [host_copy.values() for host_copy in self._kept]

    def take(self, results: Sequence[torch.Tensor]) -> None:
        """Finish the unit that has begun with the result of another replica. Any thread may call it. The GPU has
        computed the inputs, or the other replica could not have finished. Later work may wait for another rank."""
        stream_context = aside(self.writes[0].device) if self.writes else nullcontext()
        with stream_context:
            for output, result in zip(self.writes, results, strict=True):
                overwrite(output, result)
            self._end()
            self._keep()
            self.result()

    def _keep(self) -> None:
        """Copy the result: a replica that lacks it may ask for it until the next unit is finished.

        The copy is in the host's memory. A GPU may wait for another rank of this replica, which waits for that one."""
        buffers: Sequence[torch.Tensor | None] = self.result()
        self._kept = []
        if _kinds(buffers) != _kinds(self.writes):
            buffers = [None] * len(self.writes)
        self._kept = [HostCopy(output, buffer) for output, buffer in zip(self.writes, buffers, strict=True)]


def _kinds(tensors: Sequence[torch.Tensor]) -> list[tuple[object, ...]]:
    return [(tensor.shape, tensor.dtype, tensor.layout) for tensor in tensors]
