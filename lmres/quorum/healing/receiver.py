"""Bring a new replica of an unchanged program to the step of the others.

Only the program's own loop knows its position. So the loop runs again, fast, as after a restart (``adapters/resume``).
The new replica was not there in these steps, so it has no log of what the program read from its tensors. It uses the
log of another replica: values that were reduced over all replicas are the same, and others are close.

If the vault has a state of this slot, the loop first goes to that step as after a restart: with its own log, and with
the positions in that state for a jump or a hop. The other replica's log begins where the own one ends.

The log grows while the loop runs. So the new replica asks for the rest each time that it reaches the end. Once it is
near, the others hand it their state too, and wait until its loop has reached their step. A large state is sent before,
beside the training (``precopy.py``).
"""

from __future__ import annotations

import functools
import itertools
import logging
import mmap
import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.capture.image import plan_layout
from lmres.adapters.capture.tensors import as_bytes, memory_of
from lmres.adapters.resume.interfaces import NewcomerEngine
from lmres.adapters.resume.journal import JournalReader, Mark, Unread, find_value, marks_left, read_marks
from lmres.adapters.resume.jump import borrow_position
from lmres.adapters.resume.position import Counted
from lmres.errors import ResumeError
from lmres.gemini.client.mapped import Restored
from lmres.quorum.collectives.gradients import ddp_modules
from lmres.quorum.collectives.replicas import NOT_FIT, Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.collectives.transport import allocate
from lmres.quorum.epoch import NEAR_STEPS, Holds, PreCopy, StateLost
from lmres.quorum.healing.loop_start import LoopStart
from lmres.quorum.healing.precopy import PreCopyReceiver
from lmres.quorum.healing.sender import ForNewcomer, stored_state
from lmres.quorum.membership.membership import Membership
from lmres.rendezvous.protocol import records
from lmres.rendezvous.protocol.codec import decode, encode
from lmres.store.api import Store

log = logging.getLogger("lmres")

LOG_BYTES = 1 << 30
LOG_ROOM = 1 << 20
PAUSE_S = 0.05
BUSY_S = 0.5
"""How long a newcomer waits if all replicas send their state to other ones."""
REAL_BATCHES = 4
"""The program may fetch so many batches ahead."""


class LogMemory:
    """Has the log of tensor reads, in place of a vault. It takes no captures."""

    interval = replay_interval = gate = round_s = 0
    memories = ()

    def __init__(self) -> None:
        self.log = memoryview(mmap.mmap(-1, LOG_BYTES))
        self.pid = os.getpid()

    def begin_log(self) -> None:
        """Do nothing: there are no captures."""

    def poll_grant(self, step: int | None = None) -> None:
        return None

    def reserve(self, **wanted: object) -> None:
        """Do nothing: there are no captures."""

    def pace(self, **numbers: Any) -> None:
        """Do nothing: there are no captures."""


def _steps_to_repeat() -> int:
    """Return how many steps a newcomer must repeat before DDP can order its buckets."""
    return 2 if any(ddp.static_graph for ddp in ddp_modules().values()) else 1


def _as_restored(step: int, image: tuple[torch.Tensor, ...], log_length: int) -> Restored:
    own, shared = map(memory_of, image)
    return Restored(
        step=step,
        origin=-1,
        source="replica",
        shared=shared,
        own=own,
        log_length=log_length,
        bytes=len(own) + len(shared),
        fetch_ms=0.0,
    )


class Begun:
    """Reads and writes the record of this name."""

    def __init__(self, store: Store, keys: records.Keys) -> None:
        self._store, self._key = RunStore(store, ""), keys.of(records.Begun)

    def __bool__(self) -> bool:
        return self._store.check([self._key]) and decode(records.Begun, self._store.get(self._key).decode()).has_begun

    def note(self, *, has_begun: bool) -> None:
        if has_begun != bool(self):  # each write wakes agents
            self._store.set(self._key, encode(records.Begun(has_begun=has_begun)))


class OwnLog:
    """What the last process in this slot has read from its tensors, as far as the vault still has its log.

    The log of another replica lacks what only this rank reads: rank 0 may evaluate the model alone, and keep the best
    result.
    """

    def __init__(self, memory: memoryview) -> None:
        marks = self._marks = marks_left(memory)
        self._end = marks[-1].start if marks else 0
        self._memory = bytes(memory[: self._end])
        self._places = {mark.step: (mark.end, after.start) for mark, after in itertools.pairwise(marks)}
        self._at = self._step_end = 0
        self._firsts: dict[int, Any] = {}
        """A search takes longer the older the run is, and a line may ask in each step."""

    def seam(self, other: bytes, present: int, stored: int, every: int) -> tuple[int, int] | None:
        """Return where this log ends, and where the ``other`` one goes on from there, which has reached the step
        ``present``. None: the others have not made the steps that led to the ``stored`` one, for example because they
        began again without this slot. Replicas have equal parameters after ``every`` steps."""
        reader = JournalReader(other, len(other), 0)
        own = {mark.step: mark for mark in self._marks if (stored - 1) // every * every <= mark.step <= present}
        for step in sorted(own, reverse=True):
            theirs = reader.marks_at(step) if own[step].fingerprint and not step % every else ()
            if any(mark.fingerprint == own[step].fingerprint for mark in theirs):
                seam = max(step, stored)
                starts = [mark.start for mark in reader.marks_at(seam)] or [len(other)] * (seam == present)
                return (own[seam].start, starts[-1]) if starts and seam in own else None
        return None

    def go_to(self, step: int) -> None:
        """Continue with the first value that was read after this step."""
        self._at, self._step_end = self._places.get(step, (0, 0))

    def find(self, site: int) -> Any:
        """Return the next value of this step that was read in this line, None if there is none."""
        entry = find_value(self._memory, self._at, self._step_end, site)
        if entry is None:
            return None
        self._at, value = entry
        return value

    def first(self, site: int) -> Any:
        """Return the first value that was ever read in this line, None if there is none."""
        if site not in self._firsts:
            entry = find_value(self._memory, 0, self._end, site)
            self._firsts[site] = entry[1] if entry is not None else None
        return self._firsts[site]


class HealReceiver(JournalReader):
    """Answers the reads of a program that repeats its loop, from the log of another replica.

    ``stored``: the state that the vault has for this process, None if it has none. It is used if no replica has the
    training state any more, and this one is the newest. If there is none either, all replicas begin again.
    """

    def __init__(
        self,
        engine: NewcomerEngine,
        replicas: Replicas,
        membership: Membership,
        vault: Any,
        begun: Begun,
        loop_start: LoopStart,
        stored: Restored | None = None,
    ) -> None:
        """``vault`` is a ``WorkerVault`` or a ``LogMemory``."""
        super().__init__(vault.log, 0)
        self._own = OwnLog(vault.log)
        self._vault = vault
        self._engine, self._replicas, self._membership = engine, replicas, membership
        self._begun, self._loop_start = begun, loop_start
        replicas.on_begin_again = functools.partial(begun.note, has_begun=False)
        if stored is not None and engine.reader is not None and engine.reader.extent.fixed:
            stored = replace(stored, log_length=engine.reader.extent.length)  # the state has brought the newest entries
        self._stored = stored
        self._stored_step = stored.step if stored is not None else 0
        self._begins_at, self._must_read = 0, False
        self._places: dict[int, tuple[int, int]] = {}
        self._end = 0
        self._known: dict[int, Any] = {}
        """The last number that was read in each line."""
        self._unordered: list[int] = []
        """The groups of DDP modules whose buckets the others have not ordered yet."""
        self._counted: Counted | None = None
        self._has_state = False
        self._has_joined = False
        self._received: Any = None
        """What another replica has sent before the program began."""
        self._precopy = PreCopyReceiver(engine, replicas)

    def begin_together(self) -> None:
        """Join the others before the program of any replica has begun. If a vault has a state of an earlier run, all
        continue from the newest one."""
        self._received = self._enter(Holds.ALIKE, least=self._replicas.size)
        if self._replicas.is_late:
            log.warning("the other replicas train already, so this worker starts once more, to come back to their step")
            os._exit(NOT_FIT)
        self._begun.note(has_begun=True)
        if self._received is not None or self._stored is not None:
            self._has_joined = True
            self.follow()
        else:
            self._replicas.can_give = False  # the program has no state yet

    def follow(self) -> None:
        """Bring the program to the step of the others, once its loop begins."""
        self._engine.follow(self)

    def choose_first_step(self, given: int) -> int:
        """Return the step at which the program must start its loop by itself. ``given``: that of this slot's state,
        which the program may have read already. Replicas that begin together need the same step."""
        self._begins_at = self._received.mark.step if self._received is not None else given
        self._must_read = self._begins_at != given
        return self._begins_at

    def open(self) -> None:
        """Join the others, unless that is done. The program is at its first forward."""
        self._replicas.first_results = None
        if self._has_joined:
            self._learn(self._received)
            self._received = None
            return
        if not self._begun:  # the others wait for this replica to begin together
            self._engine.end_return()
            raise StateLost("all replicas begin again, because the training state was lost during this one's set-up")
        self._replicas.step, self._replicas.log_bytes, self._replicas.needs_step = 0, 0, True
        with self._engine.ours:
            self._ask(lambda: self._enter(Holds.NOTHING, least=self._replicas.least))

    def _enter(self, holds: Holds, *, least: int) -> Any:
        """Join the others with the stored state. ``holds``: what this process has without one."""
        replicas, stored, state = self._replicas, self._stored, self._replicas.state
        if stored is not None:
            holds, replicas.step = Holds.STORED, stored.step
            replicas.state = functools.partial(stored_state, stored, self._vault.log)
        try:
            return replicas.enter(self._membership.join().number, holds, least=least)
        finally:
            replicas.state = state

    def go_to(self, mark: Mark) -> None:
        self.pass_mark(mark.step)

    def seek(self, step: int, position: int | None) -> None:
        """A position lies between this step and its mark. It may be one of another log."""
        self.pass_mark(step - 1)
        if position is not None and self._at <= position <= self._end:
            self._at = position

    def choose_start(self, found: Mark | None) -> Mark:
        if not self._begins_at:
            return self._loop_start.choose(self.marks, found, self._counted)
        if self._must_read and not self._engine.has_read_step:
            raise ResumeError(
                f"the replicas continue at step {self._begins_at}, but the program has read another LMRES_RESUME_STEP"
                " before it imported torch. This worker starts once more; to avoid that, read the variable later"
            )
        for mark in self.marks_at(self._begins_at):
            return mark
        raise ResumeError(f"the program starts its loop at step {self._begins_at}, which the others have not made")

    def _learn(self, received: ForNewcomer | None) -> None:
        """Take what another replica has sent: its step, its log from the end of the known part on, and its state if
        this one is near. None: the stored state is the newest."""
        equal = frozenset[str]()
        if received is None:
            assert self._stored is not None
            self._begun.note(has_begun=True)  # a replica that waits to begin together must come back instead
            state: Restored | None = self._stored
            step = self._stored.step
            self._extend_log(self._stored.log_length)
        else:
            (step, *_), log, image, self._unordered, self._counted, equal, position = received
            more = as_bytes(log)
            if self._stored is not None:
                more = self._leave_stored(self._stored, more, step)
                if image is None:  # else it takes part already
                    self._replicas.note_lost_state()
            self._append(more)
            borrow_position(self._engine, position)
            state = _as_restored(step, image, self._length) if image is not None else None
        if received is not None and state is None:  # the program may have loaded a checkpoint of this very step
            self.marks.append(received.mark._replace(start=self._length, end=self._length))
        self._engine.aim_at(step)
        if state is not None:
            assert self._engine.checkpointer is not None
            self._engine.checkpointer.take(state, {name: self._precopy.tensors[name] for name in equal})
            self._has_state, self._replicas.memory = True, None
            self._replicas.step = step

    def _leave_stored(self, stored: Restored, other: bytes, present: int) -> bytes:
        """Handle that the others have a newer state. Keep what is valid of the own log, and return the rest."""
        self._stored = None
        assert self._engine.checkpointer is not None
        self._engine.checkpointer.keep_variables()
        kept, start = self._own.seam(other, present, stored.step, self._replicas.enters_every) or (0, 0)
        if kept < stored.log_length:  # else the vault keeps the state, for another failure
            self._vault.begin_log()
        if not kept:
            for call in self._engine.hooks.outdated:
                call()
        self._extend_log(kept)
        return other[start:]

    def _append(self, more: bytes) -> None:
        self._vault.log[self._length : self._length + len(more) + 1] = more + b"\0"  # older entries are not valid
        self._extend_log(self._length + len(more))

    def _extend_log(self, length: int) -> None:
        """Read only the new part of the log, because the others may wait for this."""
        start, self._length = self._length, length
        if self.marks and self.marks[-1].start == start:  # it was not in the log
            self.marks.pop()
        marks = read_marks(self._memory, start, self._length)
        ends = [*(mark.start for mark in marks), self._length][1:]
        self.marks += marks
        self._places.update((mark.step, (mark.end, end)) for mark, end in zip(marks, ends, strict=True))

    def read_on(self) -> bool:
        """Ask the others for more once the log is used up. Return False if the program takes part from now on."""
        engine = self._engine
        with engine.ours:
            if engine.steps == self._stored_step and engine.checkpointer is not None:
                engine.checkpointer.check_shortcut()
            return self._follow_or_join()

    def _follow_or_join(self) -> bool:
        engine, replicas = self._engine, self._replicas
        while True:
            left = engine.resume_step - engine.steps
            self.needs_batches = left <= REAL_BATCHES
            if left > 0:
                return True
            if self._has_state:
                if left < 0:  # all that have trained are lost, and the newest stored state is an older one
                    log.warning(
                        "the newest state that is left is older than this worker's step, so it starts once more"
                    )
                    os._exit(NOT_FIT)
                if replicas.log_bytes >= 0:
                    self._order_buckets()
                    replicas.take_part()
                return False
            logged = self._precopy.next_step() if self._precopy.is_running else None
            if logged is not None:
                self._append(logged.log)
                engine.aim_at(logged.step)
            else:
                self._catch_up()
            self.pass_mark(engine.steps)  # the log did not have this step's values before

    def _catch_up(self) -> None:
        """Meet the others. They send more of their log, and perhaps begin a pre-copy; or they send their state."""
        engine, replicas = self._engine, self._replicas
        needs_step = engine.steps < (engine.started_at or 0) + _steps_to_repeat()
        if needs_step:
            time.sleep(PAUSE_S)
        else:
            replicas.memory = self._allocate() if replicas.memory is None else replicas.memory
            self._precopy.before_reconfiguration()
        self._ask(functools.partial(replicas.catch_up, engine.steps, self._length, needs_step=needs_step))
        self._precopy.after_reconfiguration(has_state=self._has_state)
        is_refused = replicas.precopy is PreCopy.READY and not self._precopy.is_running and not self._has_state
        if is_refused and engine.resume_step - engine.steps <= NEAR_STEPS:
            time.sleep(BUSY_S)

    def _allocate(self) -> torch.Tensor:
        """Return memory for the state of another replica, which is about as large as the present one."""
        assert self._engine.checkpointer is not None
        size = plan_layout(self._engine.checkpointer.snapshot()).total_bytes
        return allocate(size + size // 8 + LOG_ROOM)

    def _order_buckets(self) -> None:
        """Let DDP order its buckets while this process is alone: that is a collective, which the others have made long
        ago. If they have not, all make it together in the next forward."""
        modules = ddp_modules()
        later = [modules.get(group) for group in self._unordered]
        for root in (*self._engine.roots, *modules.values()):
            if isinstance(root, DistributedDataParallel) and root not in later and root.reducer._rebuild_buckets():
                root._has_rebuilt_buckets = True

    def _ask(self, ask: Callable[[], Any]) -> None:
        try:
            self._learn(ask())
        except SystemExit:  # the others have finished
            self._engine.end_return()
            raise
        except StateLost:
            self._begun.note(has_begun=False)
            self._engine.end_return()
            raise

    # -- as a log ------------------------------------------------------------------------------------------------------

    @property
    def position(self) -> int:
        return self._at

    def pass_mark(self, step: int) -> None:
        self._at, self._end = self._places.get(step, (self._length, self._length))
        self._own.go_to(step)

    def generators(self) -> None:
        return None

    def error(self, call: int) -> None:
        return None

    def scalar(self, site: int) -> Any:
        """Return what the other replica read in this line. Raises Unread if nothing is known for it."""
        entry = find_value(self._memory, self._at, self._end, site)
        if entry is None:
            return self._read_alone(site)
        self._at, value = entry
        if isinstance(value, (int, float)):
            self._known[site] = value
        return value

    def _read_alone(self, site: int) -> Any:
        """Return the value of a line that the other replica has not read now: what this slot's last process read, or
        else the nearest value that is known."""
        value = self._own.find(site)
        if value is None:
            value = self._known.get(site)
        if value is None:
            value = self._own.first(site)
        if value is None:
            raise Unread
        if isinstance(value, (int, float)):
            self._known[site] = value
        return value
