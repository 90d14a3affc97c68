"""The units of one process group of the program: each is finished by all living replicas, or repeated."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Protocol

import torch

from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.nccl import NcclUse

log = logging.getLogger("lmres")


@contextmanager
def writable(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the tensor's memory. Autograd does not see what is written there, as in torch's own collectives."""
    with torch.inference_mode(tensor.is_inference()), torch.no_grad():
        yield tensor if tensor.is_sparse else tensor.data


def overwrite(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy values into a tensor, which may require a gradient or come from ``inference_mode``."""
    with writable(tensor) as memory:
        memory.copy_(values)


class Contributors:
    """The replicas that have taken part in the units of a step.

    All replicas note the same ones for a unit, although they notice a death at different places of their program.
    ``slots``: those of the last unit. ``changes``: since which unit of the step which slots have taken part.
    """

    def __init__(self) -> None:
        self.slots: tuple[int, ...] = ()
        self.changes: list[tuple[int, tuple[int, ...]]] = []
        self._units = 0

    def begin_step(self) -> None:
        """Forget the units of the last step."""
        self.changes.clear()
        self._units = 0

    def note(self, slots: tuple[int, ...]) -> None:
        """Note who has taken part in a unit that is finished now."""
        if not self.changes or slots != self.slots:
            self.changes.append((self._units, slots))
        self.slots = slots
        self._units += 1


class Presence:
    """Tells whether the program is inside a call that may need the other replicas. Several of its threads may be.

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
            is_possible = not self._inside and not self._is_replaced
            self._is_replaced = self._is_replaced or is_possible
        try:
            yield is_possible
        finally:
            if is_possible:
                with self._changed:
                    self._is_replaced = False
                    self._changed.notify_all()


class UnitOwner(Protocol):
    """What units need of this process among its replicas (see ``Replicas``)."""

    local: GlooGroup | None
    nccl: NcclUse | None
    presence: Presence
    contributors: Contributors
    can_give: bool

    @property
    def slots(self) -> tuple[int, ...]:
        """The slots of the replicas that take part now."""

    def meet_within_step(self) -> None:
        """Enter a newer epoch, because the last one is over."""


class Units:
    """The units of one process group of the program. ``writes``: the tensors that the present unit fills."""

    def __init__(self, replicas: UnitOwner, group: int) -> None:
        self.replicas = replicas
        self.group = group
        self.begun = 0
        self.finished = 0
        self.writes: list[torch.Tensor] = []
        self.result: list[torch.Tensor] = []

    def await_inputs(self, tensors: list[torch.Tensor]) -> None:
        """Wait until the GPU has computed these tensors, if it may need another rank of this replica for that.

        NCCL can not abort a kernel that has not begun. While this process waits here, a thread can meet the others."""
        if tensors and tensors[0].is_cuda and self.replicas.nccl is not None and self.replicas.local is not None:
            torch.cuda.current_stream(tensors[0].device).synchronize()

    def begin(self, writes: list[torch.Tensor]) -> None:
        self.begun += 1
        self.writes = writes

    def finish(self, attempt: Callable[[], None]) -> None:
        """Finish the unit that has begun. ``attempt`` computes it, and raises GroupBroken if it was interrupted. It may
        be called again, so it must restore its inputs. It is not called if another replica has handed on the result."""
        with self.replicas.presence:
            while self.finished < self.begun:
                try:
                    attempt()
                    self.end()
                except GroupBroken as error:
                    log.debug("unit %d of group %d was interrupted: %s", self.begun, self.group, error)
                    self.replicas.meet_within_step()
                except Exception:  # gloo refuses the collective, on all replicas alike
                    self.begun = self.finished
                    raise
            self.keep()

    def end(self) -> None:
        """Note that the unit that has begun is finished."""
        self.finished += 1
        self.replicas.can_give = False  # a newcomer would begin with an earlier unit than the others
        self.replicas.contributors.note(self.replicas.slots)

    def keep(self) -> None:
        """Copy the result: a replica that lacks it may ask for it until the next unit is finished.

        The copy is in the host's memory. A GPU may wait for another rank of this replica, which waits for that one."""
        if [(t.shape, t.dtype, t.layout) for t in self.result] != [(t.shape, t.dtype, t.layout) for t in self.writes]:
            self.result = [
                torch.empty_like(t, device="cpu", pin_memory=t.is_cuda and not t.is_sparse) for t in self.writes
            ]
        for kept, written in zip(self.result, self.writes, strict=True):
            overwrite(kept, written)
