"""Send a large state to a newcomer beside the training, as a live migration does ("pre-copy").

The newcomer follows one replica step by step, over a link of their own::

    replica that trains                     newcomer
    before an optimizer steps   update   ──▶ makes the same step (``updates.py``)
    after the step              StepOver ──▶ counts the step
    ...                                     once it has all parameters, it asks for a new epoch
    when the members meet       Meets    ──▶ comes too, and gets only the tensors that differ
"""

from __future__ import annotations

import contextlib
import logging
import os
import queue
import threading
import time
from collections.abc import Iterator
from typing import NamedTuple

import torch

from lmres.adapters.capture.tensors import memory_of
from lmres.adapters.replica.boundary import DonorState, StepBoundary
from lmres.adapters.replica.checks import digests
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.adapters.runtime.interrupts import pass_on
from lmres.gemini.memory import host_room
from lmres.gemini.populate import FORGET, advise
from lmres.quorum.collectives import transport
from lmres.quorum.collectives.connector import POLL_S
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.epoch import PreCopy
from lmres.quorum.healing import updates

log = logging.getLogger("lmres")

LEAST_STATE_BYTES = 1 << 25
"""A smaller state is sent at once: that takes only some hundredths of a second."""
PATIENCE_S, PATIENCE_BYTES_PER_S = 0.5, 1e9
"""Training waits for a slow newcomer as long as a fast network needs for the state, at least ``PATIENCE_S``."""
MAX_WAITING = 1000
"""Messages that the newcomer has not taken."""
MAX_STEPS = 50
"""After so many steps the newcomer enters with what it has: an optimizer may have stopped stepping."""


class StepOver(NamedTuple):
    """The sender has made ``step``. ``is_complete``: it has sent all parameters. ``has_gradients``: its program has not
    dropped them."""

    step: int
    is_complete: bool
    has_gradients: bool


class Meets(NamedTuple):
    """The sender enters this epoch now."""

    epoch: int


def _has_room(size: int) -> bool:
    """Return whether all workers of this host can take so many more bytes, and half of the free memory is left."""
    return 2 * size * int(os.environ.get("LOCAL_WORLD_SIZE", "1")) <= host_room(0, 1.0).available


def _release(memory: torch.Tensor | None) -> None:
    """Give the pages back to the system. gloo may keep the tensor of an interrupted transfer for ever."""
    if memory is not None:
        advise(memory_of(memory), FORGET)


class PreCopySender:
    """Sends the steps of this replica over ``link``, from the present boundary on. Nothing here raises into the
    program: a failure ends the pre-copy."""

    def __init__(self, engine: ReplicaEngine, replicas: Replicas, link: GlooGroup) -> None:
        self._engine, self._replicas, self._link = engine, replicas, link
        self._step = replicas.step
        self._source = updates.UpdateSource()
        self._waiting: queue.Queue[object] = queue.Queue()
        self._memory: torch.Tensor | None = None
        self._is_free = threading.Event()
        """Set while the memory can take an update. At first also the newcomer must have caught up."""
        self._updated_steps = 0
        """The number of steps whose updates are sent, with the present one."""
        self.is_over = self.is_complete = False
        size, self._patience_s = 0, PATIENCE_S
        with self.guarded():
            size = updates.largest_update(engine.optimizers)
            self._patience_s = max(PATIENCE_S, updates.repeatable_bytes(engine.optimizers) / PATIENCE_BYTES_PER_S)
        replicas.threads.start(lambda: self._run(size), "lmres-precopy")

    def _run(self, size: int) -> None:
        """Send until the link is closed."""
        try:
            if not _has_room(size):
                raise MemoryError(f"this host has too little free memory for {size} bytes")
            self._memory = transport.allocate(size)
            while not self._link.is_broken:
                try:
                    message = self._waiting.get(timeout=POLL_S)
                except queue.Empty:
                    continue
                transport.send(self._link, 1 - self._link.rank, message, self._replicas.hand_over.secret)
                if isinstance(message, transport.PackedObject) or (not self._updated_steps and self._waiting.empty()):
                    self._is_free.set()
        except Exception as error:
            self._end(error)
        finally:
            self.is_over, memory, self._memory = True, self._memory, None
            _release(memory)
            self._is_free.set()
            self._replicas.hand_over.end_link(self._link)

    def at_boundary(self, step: int) -> None:
        if self.is_over or step == self._step:
            return
        with self.guarded():
            if self._waiting.qsize() > MAX_WAITING:
                raise TimeoutError(f"the new replica is more than {MAX_WAITING} steps behind")
            self._step = step
            groups = (group for optimizer in self._engine.optimizers for group in optimizer.param_groups)
            has_gradients = any(each.grad is not None for group in groups for each in group["params"])
            self.is_complete = self._updated_steps > (0 if self._source.is_complete else MAX_STEPS)
            self._waiting.put_nowait(StepOver(step, self.is_complete, has_gradients))
            if self._updated_steps or self._is_free.is_set():
                self._updated_steps += 1

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Send the step that this optimizer makes next."""
        if self.is_over or not self._updated_steps:
            return
        with self.guarded(), self._engine.ours:
            for number, part in updates.repeatable_parts(optimizer, self._engine.optimizers).items():
                began_s = time.monotonic()
                if not self._is_free.wait(self._patience_s):
                    raise TimeoutError("the new replica, or the network to it, is slower than the training")
                self._patience_s -= time.monotonic() - began_s
                memory = self._memory
                if memory is not None:
                    self._is_free.clear()
                    self._waiting.put_nowait(transport.pack(self._source.update(number, part)).copied(memory))

    def before_meeting(self, epoch: int) -> None:
        """Report that this replica enters an epoch. Call it within ``guarded``."""
        self._waiting.put_nowait(Meets(epoch))

    def stop(self) -> None:
        if not self.is_over:
            self._end(RuntimeError("the protection of this worker has ended"))

    @contextlib.contextmanager
    def guarded(self) -> Iterator[None]:
        """End the pre-copy if the block fails."""
        try:
            yield
        except Exception as error:
            pass_on(error)
            self._end(error)

    def _end(self, error: Exception) -> None:
        if not self.is_over:
            self.is_over = True
            level = logging.DEBUG if isinstance(error, GroupBroken) else logging.WARNING  # the newcomer reports that
            log.log(level, "the state can not be sent beside the training, so a new replica gets it at once: %r", error)
        self._link.cut()


class PreCopyReceiver:
    """A newcomer's side of the pre-copy. All ranks of its replica must make the same calls. They get one at most.

    Attributes:
        wish: What this process asks for in the next meeting.
        tensors: Those that the next meeting compares, by name.
        digests: Theirs.
    """

    def __init__(self, engine: ReplicaEngine, replicas: Replicas) -> None:
        self._engine, self._replicas = engine, replicas
        self._link: GlooGroup | None = None
        self._target: updates.UpdateTarget | None = None
        self._memory: torch.Tensor | None = None
        self._has_gradients = self._has_decided = False
        self._steps = 0
        self.wish = PreCopy.NONE
        self.digests: dict[str, str] = {}
        self.tensors: dict[str, torch.Tensor] = {}

    @property
    def is_running(self) -> bool:
        return self._link is not None

    def before_meeting(self, last: DonorState, boundary: StepBoundary) -> None:
        """Decide what to ask of the others. ``last``: their last answer."""
        replicas = self._replicas
        if not self._has_decided:
            self._has_decided = True
            size = last.update_bytes
            is_small = replicas.rules.trains_alone or last.repeatable_bytes < LEAST_STATE_BYTES
            are_small, have_room = replicas.ranks.for_all(is_small, _has_room(size))
            if not are_small and have_room:
                self.wish, self._memory = PreCopy.READY, transport.allocate(size)
            elif not are_small:
                log.warning("too little memory is free to receive the state beside the training, so the others wait")
        elif self.wish is PreCopy.RECEIVED:
            self.tensors = boundary.snapshot().large_tensors()
            self.digests = digests(self.tensors)

    def after_meeting(self, *, has_state: bool) -> None:
        """Follow the link that the meeting has made, if all ranks have one."""
        replicas = self._replicas
        if has_state or self.wish is not PreCopy.READY:
            self._end(PreCopy.NONE)
            return
        self._link, self._target = replicas.hand_over.link, updates.UpdateTarget(self._engine.optimizers)
        all_have, none_has = replicas.ranks.for_all(self.is_running, not self.is_running)
        if not all_have and not none_has:
            self._end(PreCopy.NONE)

    def next_step(self) -> StepOver | None:
        """Repeat the optimizer steps of the other replica until its step is over. Return None if the pre-copy has
        ended instead: then this process must meet the others."""
        assert self._target is not None
        found = self._receive(self._target)
        is_expected = self._replicas.connector.expected_after is not None
        # The ranks follow the same steps. A rank that must meet does not wait here.
        all_go_on, are_complete = self._replicas.ranks.for_all(found is not None, bool(found and found.is_complete))
        if found is None or not all_go_on:
            if self._has_gradients and is_expected:
                self._target.show_gradients()
            self._end(PreCopy.RECEIVED if is_expected else PreCopy.NONE)
            return None
        if are_complete and not is_expected:
            self._replicas.announce()
        self._has_gradients, self._steps = found.has_gradients, self._steps + 1
        return found

    def _receive(self, target: updates.UpdateTarget) -> StepOver | None:
        link = self._link
        assert link is not None
        try:
            while True:
                incoming = transport.IncomingObject(link, 1 - link.rank, self._replicas.hand_over.secret, self._memory)
                message, after = incoming.content(), self._replicas.connector.expected_after
                if isinstance(message, updates.OptimizerUpdate):
                    target.apply(message, incoming.wait)
                incoming.wait()
                if isinstance(message, StepOver):
                    return message
                if isinstance(message, Meets) and after is not None and message.epoch > after:
                    log.debug("received the state beside the training, in %d steps", self._steps)
                    return None
        except Exception as error:
            pass_on(error)
            why = "the link to its sender was closed" if isinstance(error, GroupBroken) else repr(error)
            log.warning("the state can not be received beside the training, so all of it is asked for: %s", why)
            self._has_gradients = False  # a part of an update may still arrive in their memory
            _release(self._memory)
            return None

    def _end(self, wish: PreCopy) -> None:
        if self._link is not None:
            self._replicas.hand_over.end_link(self._link)
        self._link = self._target = self._memory = None
        self.wish, self.digests, self.tensors = wish, {}, {}
