"""Capture the program's state at boundaries and restore it: the link between the engine, the capture and the vault.

The host never waits for a device in a step. A capture is sealed at the first boundary or optimizer step at which the
device has finished it, and no other capture begins until then. What a snapshot would have to read from a device is
guessed, and a capture with a wrong guess is discarded.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.equals import equals
from lmres.adapters.capture.fingerprint import Late
from lmres.adapters.capture.image import plan_layout
from lmres.adapters.capture.state import ProgramSnapshot
from lmres.adapters.replay import machine
from lmres.adapters.replay.player import Player
from lmres.adapters.resume import ranks, tuning
from lmres.adapters.resume.contents import ProgramContents, command_numbers
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.findings import Findings
from lmres.adapters.resume.forecast import Forecast
from lmres.adapters.resume.interfaces import ARRAYS_END
from lmres.adapters.resume.journal import Extent, JournalReader, LazyMarks, Mark, ResumeJournal, fixed_in, marks_left
from lmres.adapters.resume.meter import Meter, patches_s
from lmres.adapters.resume.pace import CapturePace
from lmres.adapters.resume.patches.loaders import Loaders
from lmres.adapters.resume.pause import CanNotSave, WorkerPause
from lmres.adapters.resume.position import Counted, is_at_beginning, start_of
from lmres.adapters.resume.restore import Restorer
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.resume.verdict import Verdict
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.spi.registry import PLAIN, framework_of, managed, misfits, remarks
from lmres.errors import LmresError, ResumeError, VaultAway, VaultError
from lmres.system.torch_names import describe

RESERVE_ROOM = 1.25
RESERVE_EXTRA_BYTES = 256 * 1024
MAX_SEALED = 16
"""Sealed steps that a later backward may still show to be not restorable."""
MAX_LATE = 4096
"""Log marks that may wait for a device. CUDA's launch queue stops the host long before."""
UNKNOWN = -1
"""What rank 0 tells if it does not know where the program begins."""
GROWS_AFTER = 3
"""After so many requests for more memory, a part of the state is assumed to grow with each step."""
SETTLE_S = 3.0
"""How long a program that has failed waits for its device to finish a capture. The device may hang."""
AT_BOUND = (
    "lmres: after step {step} the log of tensor reads keeps only its newest entries. The state stays protected, but a"
    " way back that repeats all steps may no longer be exact"
)
_POLL_S = 0.005


@dataclass(frozen=True, slots=True, kw_only=True)
class _Capture:
    """A capture in progress. ``blocked_s``: how long the program waited before the copy began. ``is_void``: the step
    has turned out not to be restorable."""

    grant: Any
    step: int
    layout: Any
    equals: str
    log_length: int
    copy: Any
    blocked_s: float
    guesses: Sequence[Guess]
    is_void: bool = False


class Checkpointer:
    """Captures the state at boundaries, and restores it."""

    def __init__(
        self,
        engine: ResumeEngine,
        settings: ResumeSettings,
        vault: Any,
        restored: Any,
        loaders: Loaders,
        report: Reporter,
        findings: Findings,
    ) -> None:
        """``vault`` is a ``WorkerVault``. ``restored`` is the state it has for this worker start,
        None at the first."""
        self.capture_next = False
        """Capture at the next boundary, whatever the interval."""
        self._start_step = 0
        self._findings = findings
        self._engine = engine
        self._settings = settings
        self._vault = vault
        self._restored, self._lacks_tensors = restored, False
        self._kept_log = Extent(0)
        self._loaders = loaders
        self._report = report
        self._pause = WorkerPause(report, round_s=lambda: vault.round_s)
        self._saved_step = self._nonfinite_step = self._flushing_step = -1
        self._forecast = Forecast(engine, report)
        self._copier = Copier()
        self._collector = Collector()
        self._player: Player | None = None
        if settings.replay_every:
            self._player = Player(
                settings.replay_every,
                learns=settings.interval_steps > 0,
                tell=vault.replayed,
                covered=report.replays,
            )
        self._pace = CapturePace(settings.interval_steps, settings.overhead_budget)
        self._replay_every = settings.replay_every
        self._meter = Meter(vault, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self._is_measuring = False  # the time before the first capture says nothing about a step
        self._steps = self._logged = 0
        self._intervals = (0, 0)
        self._reserved: tuple[int, int] | None = None
        self._reservations = self._shared_growths = 0
        self._pending: _Capture | None = None
        self._first_guesses: list[Guess] | None = None
        self._sealed: deque[int] = deque(maxlen=MAX_SEALED)
        self._late: deque[tuple[ResumeJournal, int, Late]] = deque()
        self._armed = False
        self._remarks = ""
        self._contents = ProgramContents(engine, loaders.notes, rng.pack(rng.get_rng()))
        self._verdict = Verdict(engine, self._contents, settings, report, findings)
        self._restorer = Restorer(engine, self._contents, loaders, settings, self._verdict)

    # -- the start of a process ----------------------------------------------------------------------------------------

    @property
    def states(self) -> dict[str, Any]:
        """Return the objects that the program has added, by name."""
        return self._contents.added

    @property
    def saved_step(self) -> int:
        """The newest step that this process has handed to the vault, -1 before the first."""
        return self._saved_step

    @property
    def interval(self) -> int:
        """The steps between two captures."""
        return self._pace.interval

    def replay_with(self, player: Player) -> None:
        """Run the replays of a player whose owner sets their interval and compares their results."""
        self._player, self._replay_every = player, 0

    def prepare(self) -> None:
        """Prepare before any code of the program runs. Raises StateError and ReshardRefused."""
        if self._restored is None:
            self._engine.record_in(ResumeJournal(self._vault.log))
        else:
            self._report.loaded(self._restored.bytes)
            self._restorer.prepare(self._restored, self._vault.log, self._report)
            assert self._engine.reader is not None
            self._kept_log = self._engine.reader.extent
            if not self._engine.other_ranks:
                self._verdict.expect(self._vault.log, self._log_of(self._restored).length, self._restored.step)

    def _log_of(self, restored: Any) -> Extent:
        """Return the parts of the log that belongs to this state."""
        reader = self._engine.reader
        start = reader.start if reader is not None else 0
        if restored.source == "replica" and restored.origin < 0:  # a running replica has sent all of its log
            return Extent(restored.log_length, start, fixed_in(self._vault.log, restored.log_length))
        return self._kept_log if self._kept_log.fixed else Extent(restored.log_length, start)

    def begun(self) -> None:
        """Handle the start of the program's loop."""
        self._contents.begin(self._contents.walk())
        self._verdict.begun()

    def start_at(self, step: int) -> None:
        """Note that an adapter has moved its framework's loop to this step, but not the parameters."""
        self._start_step = step

    def note_difference(self, reason: str) -> None:
        """Note why the run will differ from the one before the restart."""
        self._findings.differences.append(reason)

    def has_new_settings(self) -> bool:
        """Return whether optimizers, schedulers or the command line have other numbers than in the state to restore."""
        if self._restored is None:
            return False
        then = self._restorer.captured
        is_typed = bool(then.first_shapes) and then.values.numbers != command_numbers()  # format 1 has neither
        return is_typed or bool(tuning.changes(then.built, tuning.built_settings(self._engine)))

    def is_changed_job(self) -> bool:
        """Return whether this is a new job whose set-up has made another whole number, such as its epochs."""
        if not self._settings.is_new_job:
            return False
        then, now = self._restorer.captured.values, self._contents.first_values
        counts = (path for path, value in then.first.items() if type(value) is int and then.is_settled(path))
        return self.has_new_settings() or any(now.get(p, then.first[p]) != then.first[p] for p in counts)

    def is_at_beginning(self) -> bool:
        """Return whether the program's loop begins where it began before the restart."""
        reader, then = self._engine.reader, self._restorer.captured.values
        now = self._contents.walk().values
        return reader is not None and is_at_beginning(LazyMarks(reader), first=then.first, then=then.last, now=now)

    def find_start(self) -> Mark | None:
        """Return where the program begins, which may be later than the log. None: its loop is not repeated. Raises
        ResumeError."""
        engine, reader = self._engine, self._engine.reader
        assert reader is not None
        if not engine.is_followed:
            self._restorer.check_model()
        if (unsafe := misfits(engine.roots, "position")) and engine.is_followed:
            raise ResumeError(f"this replica cannot repeat the steps of the others: {unsafe[0]}")
        if unsafe:
            return None
        if self._settings.direct and not engine.is_followed:
            self.note_difference(
                "the program's loop could not be repeated, so it begins again, with the restored weights"
            )
            return None
        step = self._start_step or self._step_of_program(reader)
        if self._restored is not None:  # else the log is that of another replica
            ranks.tell(step)
        found = reader.marks_at(step)
        mark = reader.choose_start(found[-1 if engine.has_loaded or self._start_step else 0] if found else None)
        if mark is None and step == UNKNOWN:
            self.note_difference("the loop goes on from a checkpoint of the program whose step is not known")
            return None
        return mark or Mark(step, 0, engine.iterators, reader.start, reader.start)

    def _step_of_program(self, reader: JournalReader) -> int:
        engine, fingerprints = self._engine, self._contents.fingerprints()
        has_stepped = any(optimizer.state for optimizer in engine.optimizers)
        is_loaded = engine.has_loaded or has_stepped
        decides = self._restored is None or ranks.decides()
        later = self._verdict.expected if decides else {}  # not every host has these, so only one rank may use them
        first = reader.first
        if first is not None and first.fingerprint in fingerprints and not is_loaded:
            return first.step
        known = [*((mark.step, mark.fingerprint) for mark in reader.marks_with(fingerprints)), *later.items()]
        alike = sorted({step for step, each in known if each in fingerprints})
        if len(alike) == 1 or (alike and not is_loaded):
            return alike[0]
        if not decides and engine.is_followed and not is_loaded:
            return ranks.ask()
        if not decides and not engine.is_followed:
            if not is_loaded or any(map(managed, engine.roots)):
                return ranks.ask(is_patient=True)
            with contextlib.suppress(ResumeError):  # rank 0 may be a later stage of a pipeline
                return ranks.ask()
        if engine.is_followed and is_loaded and not alike:  # the counters of a replica that trains know better
            return UNKNOWN
        beginning = min(engine.steps, first.step) if first is not None else 0
        if not is_loaded:
            return beginning
        then = Counted(0, {}, {})
        if self._restored is not None:
            is_counted = any(framework_of(root).steps_made(root) is not None for root in engine.roots)
            made = None if is_counted else self._restorer.captured.step_of_optimizers()
            then = self._restorer.captured.counted._replace(made=made)
        now = self.counted()._replace(made=self.step_of_optimizers())
        step = start_of(LazyMarks(reader), alike, then, now, engine.resume_step)
        if step is None and (beginning in alike or not (alike or has_stepped)):
            return beginning
        return UNKNOWN if step is None else step

    def mark(self, step: int, iterators: int) -> None:
        """Record in the log that a training forward begins after ``step``. Raises JournalError."""
        journal = self._engine.journal
        assert journal is not None
        fingerprint = self._contents.read_parameters()
        known, was_fixed = fingerprint if isinstance(fingerprint, int) else 0, journal.fixed
        at = journal.mark(step, known, iterators, is_whole=self._engine.is_followed)
        if journal.is_half_full:
            self._engine.learned.setdefault(ARRAYS_END, step)
        if journal.fixed and not was_fixed and ranks.decides():
            say(AT_BOUND.format(step=step))
        if not isinstance(fingerprint, int):
            self._late.append((journal, at, fingerprint))
        elif self._verdict.expected:
            self._verdict.compare(step, fingerprint)
        self.log_late(MAX_LATE)

    def log_late(self, most: int, before: int = 0) -> None:
        """Log the fingerprints that have arrived from a device. Wait until at most ``most`` are missing, and none
        ``before`` this position in the log."""
        while self._late and (len(self._late) > most or self._late[0][1] < before or self._late[0][2].is_there):
            journal, at, fingerprint = self._late.popleft()
            journal.correct(at, fingerprint.number())

    def step_of_optimizers(self) -> int | None:
        """Return the step count that the framework or the optimizers keep, None if they keep none."""
        counted = [made for root in self._engine.roots if (made := framework_of(root).steps_made(root)) is not None]
        steps = counted or [
            int(state["step"])
            for optimizer in self._engine.optimizers
            for state in optimizer.state.values()
            if "step" in state
        ]
        return max(steps, default=None)

    def forget(self) -> None:
        """Drop references to the program's objects: it has a new model, and may have dropped another."""
        self._contents.forget()
        self._collector.forget()
        if self._player is not None:
            self._player.forget()

    def release(self) -> None:
        """Release the tensors of a model or an optimizer that the program has dropped, since it may need their memory
        at once. This may run at any moment, also in another thread."""
        self._contents.forget()
        self._collector.forget()
        if self._engine.outside() and not len(self._engine.roots):
            if self._pending is not None:
                self._guarded(self._seal)
            if self._player is not None:
                self._player.forget()

    def go_on(self, step: int) -> None:
        """Continue without the captured state: the program is at a later step of its own checkpoint."""
        restored = self._restored
        journal = ResumeJournal(self._vault.log, restored.log_length)
        self._engine.record_in(journal)
        journal.void()
        self._loaders.forget_batches()
        self._verdict.elsewhere(step, restored.step)
        self.begun()

    def own_start(self) -> int:
        """Return the step whose parameters the program has now, 0 if it has loaded none. If the previous process ran on
        this host, its log is still in the vault's memory and identifies the step."""
        if not self._settings.steps_made:
            return 0
        if not ranks.decides():
            step = ranks.ask()
            self._report.began(step, loaded=step > 0)
            return step
        step, loaded = 0, False
        if self._engine.has_loaded:
            fingerprint, marks = self._contents.fingerprint(), marks_left(self._vault.log)
            loaded = not marks or marks[0].fingerprint != fingerprint
            steps = (m.step for m in reversed(marks) if m.fingerprint == fingerprint)
            step = next(steps, self.step_of_optimizers() or 0) if loaded else 0
        ranks.tell(step)
        self._report.began(step, loaded=loaded)
        return step

    # -- capture -------------------------------------------------------------------------------------------------------

    def at_boundary(self, step: int, arguments: tuple[Any, Any]) -> None:
        """Do what is due at this boundary. Between two captures that is next to nothing."""
        self._steps += 1
        if self._steps == 1 and not self._is_measuring:  # the set-up and the way back say nothing about a step
            self._meter.cut(steps=1, steps_s=0.0)
        if self._pending is not None:  # copies from a device were not finished at the step
            self._meter.copy_steps = step - self._pending.step
            self._guarded(self._seal_if_done)
        if self._first_guesses is None or self._first_guesses:
            self._guarded(lambda: self._try_guesses(arguments))
        if self._pending is None and not self._copier.keeps(self._vault.memories):
            self._guarded(lambda: self._copier.keep(self._vault.memories))
        if self._engine.checkpointer is None:  # one of these has ended protection
            return
        pace, player = self._pace, self._player
        if pace.is_measured:
            self._apply_intervals()
        if player is not None and player.is_looking:
            self._guarded_replay(player.end_looking)
        is_due = pace.is_due(step) or self.capture_next or self._reserved is None  # request memory at the first one
        if is_due and self._pending is None and not (self._first_guesses and self._reserved is None):
            self.capture_next = False
            self._guarded(lambda: self._capture(step, arguments))
        elif pace.is_late(steps=self._steps, since_s=self._meter.since_s):
            self._guarded(self._send_pace)
        if player is not None and player.is_due(step):
            self._replay(player, step, arguments)
        if step >= self._forecast.due_step and self._engine.checkpointer is not None:
            self._forecast.at_boundary(step)
        if self._pause.is_asked(step):
            self._guarded(lambda: self._pause.pause(step, lambda: self._save(step, arguments)))

    def _try_guesses(self, arguments: tuple[Any, Any]) -> None:
        """Try the guesses once before memory is requested: a wrong one would cost a capture, and larger memory."""
        if self._first_guesses is None:
            self._first_guesses = []
            if torch.cuda.is_initialized():
                self._copier.prepare_for(self.snapshot(arguments, self._first_guesses))
        if all(guess.is_there for guess in self._first_guesses):
            _settle(self._first_guesses)
            self._first_guesses = []

    def _apply_intervals(self) -> None:
        """Apply the intervals that the vaults agreed on: all ranks capture and replay at the same steps."""
        interval = self._vault.interval or self._settings.first_interval_steps
        replays = self._vault.replay_interval
        if (interval, replays) != self._intervals:
            self._intervals = interval, replays
            self._pace.interval = interval
            if self._player is not None and self._replay_every:
                self._player.every = interval * -(-max(self._replay_every, replays) // interval)

    def _replay(self, player: Player, step: int, arguments: tuple[Any, Any]) -> None:
        began = time.perf_counter()
        self._guarded_replay(lambda: player.at_boundary(step, list(self._engine.roots), arguments))
        self._meter.replay_s += time.perf_counter() - began + player.take_device_s()
        if player.devices:
            self._engine.after_next_step(player.note_peak)

    def _measure(self) -> None:
        """Measure what protection has cost since the last capture."""
        journal, contents = self._engine.journal, self._contents
        logged = journal.position if journal is not None else 0
        began = time.thread_time()
        contents.read_parameters()  # as for each mark in the log
        marks_s = self._steps * (time.thread_time() - began)
        added_s = patches_s(steps=self._steps, modules=len(contents.modules), log_bytes=max(0, logged - self._logged))
        span = self._meter.cut(steps=self._steps, steps_s=marks_s + added_s)
        if self._is_measuring:
            self._pace.passed(span)
            self._send_pace()
        self._is_measuring = True
        self._steps, self._logged = 0, logged

    def _send_pace(self) -> None:
        pace = self._pace
        wanted, replays = (pace.wanted, pace.replays_wanted) if pace.is_measured else (0, 0)
        self._vault.pace(interval=pace.interval, wanted=wanted, replay_interval=replays, overhead=pace.overhead)

    def _save(self, step: int, arguments: tuple[Any, Any]) -> bool:
        """Capture exactly this step. Return False until the vault is done with it. Raises CanNotSave."""
        flushing, self._flushing_step = self._flushing_step, -1  # if the vault has died, the step is captured again
        if flushing != step and not self._capture_now(step, arguments):
            return False
        is_flushed: bool = self._vault.poll_flushed(step)
        self._flushing_step = -1 if is_flushed else step
        return is_flushed

    def _capture_now(self, step: int, arguments: tuple[Any, Any]) -> bool:
        """Capture and seal exactly this step. Return False if that is not possible yet. Raises CanNotSave."""
        if self._pending is None or self._pending.step != step:
            self._capture(step, arguments)
        if self._pending is None:
            if self._vault.gate > step:
                raise CanNotSave(not_before=self._vault.gate)
            self._vault.need_slot(step)
            return False
        self._seal()
        if self._nonfinite_step == step:
            raise CanNotSave(problem=f"the state of step {step} has infinite or NaN values")
        return self._saved_step == step

    def before_step(self, void: Sequence[int]) -> None:
        """Prepare for a change of the parameters. ``void``: captured steps that turned out not to be restorable."""
        if void:
            self._guarded(lambda: self._withdraw(void))
        if self._pending is not None:
            self._guarded(self._seal_if_done)

    def settle(self) -> None:
        """Seal the capture that a device still works on, if that ends soon. Call it after ``before_step``."""
        end_s = time.monotonic() + SETTLE_S
        while self._pending is not None and time.monotonic() < end_s:
            time.sleep(_POLL_S)
            self._guarded(self._seal_if_done)

    def _withdraw(self, steps: Sequence[int]) -> None:
        pending = self._pending
        if pending is not None and pending.step in steps:
            self._pending = replace(pending, is_void=True)
        for step in set(steps).intersection(self._sealed):
            self._vault.withdraw(step)

    def _seal_if_done(self) -> None:
        """Return when the parameters may change. Seal the capture, unless a device still works on it."""
        assert self._pending is not None
        self._pending.copy.before_step()
        if self._pending.copy.done and all(guess.is_there for guess in self._pending.guesses):
            self._seal()

    def _guarded(self, work: Callable[[], None]) -> None:
        """Run internal code. If it fails, protection ends, but training continues."""
        try:
            self._engine.guarded(work)
        except VaultAway:  # this capture is lost; a later one goes to the next vault
            self._pending = None
            self._copier.forget_soon()  # release the memory of the old vault
        except Exception as error:
            pass_on(error)
            with self._engine.ours:
                self._pending = None
                is_told = isinstance(error, LmresError)
                self._engine.give_up(str(error) if is_told else f"the capture failed: {describe(error)}")

    def _guarded_replay(self, work: Callable[[], None]) -> None:
        """Run replay code. If it fails, replays end, but captures continue."""
        try:
            self._engine.guarded(work)
        except Exception as error:
            pass_on(error)
            with self._engine.ours:
                self._player = None
                self._report.replays(0, 0, f"the replay failed: {describe(error):.300}")

    def _capture(self, step: int, arguments: tuple[Any, Any]) -> None:
        """Start a capture if the vault's memory is ready and large enough. If not, request memory."""
        began = time.perf_counter()
        if self._pending is not None:
            self._seal()
        grant = self._vault.poll_grant(step)
        if grant is None and self._reserved is not None:
            return
        guesses: list[Guess] = []
        snapshot = self.snapshot(arguments, guesses)
        layout = plan_layout(snapshot)
        if not self._fits(layout):
            if grant is not None:
                self._vault.discard(grant)
            self._copier.prepare_for(snapshot)
            kind = equals(snapshot, machine.kind())
            self._reserve(layout.shared_bytes, layout.own_bytes, kind, varying_bytes=_varying_bytes(snapshot))
            return
        if grant is None or len(grant.own) < layout.own_bytes:
            return
        if grant.stores_shared and len(grant.shared) < layout.shared_bytes:
            return
        if not self._copier.prepare_for(snapshot, grant.shared, grant.own):
            return
        if not self._armed:
            self._remarks = remarks(self._engine.roots)
        self._measure()
        blocked_s = time.perf_counter() - began
        journal = self._engine.journal
        self._pending = _Capture(
            grant=grant,
            step=step,
            layout=layout,
            equals=equals(snapshot, machine.kind()),
            log_length=(journal.fixed or journal.length) if journal is not None else 0,
            copy=self._copier.start(
                snapshot,
                layout,
                shared=grant.shared,
                own=grant.own,
                stores_shared=grant.stores_shared,
                wants_checksum=grant.wants_checksum,
            ),
            blocked_s=blocked_s,
            guesses=guesses,
        )
        self._engine.after_next_step(self._verdict.log_result)
        if self._copier.blocking:  # the program changes parameters before its optimizer steps
            self._seal_if_done()

    def _reserve(self, shared_bytes: int, own_bytes: int, layout: str, *, varying_bytes: int = 0) -> None:
        """Request memory with some reserve, or twice the size if the state keeps growing (LBFGS collects a history).
        ``varying_bytes`` of the own part get more room, since new memory would have to be pinned again."""
        self._reservations += 1
        if self._reserved is None or shared_bytes > self._reserved[0]:  # it is the larger part by far, as a rule
            self._shared_growths += 1
            shared_bytes *= 2 if self._shared_growths > GROWS_AFTER else 1
        room = 2 if self._reservations > GROWS_AFTER else RESERVE_ROOM
        own = int(own_bytes * room) + varying_bytes + RESERVE_EXTRA_BYTES
        self._reserved = (shared_bytes, own)
        self._vault.reserve(shared_bytes=shared_bytes, own_bytes=own, layout=layout)

    def _fits(self, layout: Any) -> bool:
        reserved = self._reserved
        return reserved is not None and layout.shared_bytes <= reserved[0] and layout.own_bytes <= reserved[1]

    def _seal(self) -> None:
        """Finish the copy and hand it to the vault. Discard it if it is torn, not finite or wrongly guessed."""
        pending, self._pending = self._pending, None
        assert pending is not None
        copied = pending.copy.finish()
        if not _settle(pending.guesses) or pending.is_void or copied.torn or not copied.finite:
            self._vault.discard(pending.grant)
            if not copied.finite and not pending.is_void:
                self._nonfinite_step = pending.step
                if self._engine.journal is not None:
                    self._engine.journal.result(0)
                self._vault.spoilt(pending.step, layout=pending.equals)
                self._report.nonfinite(pending.step)
            return
        self.log_late(MAX_LATE, before=pending.log_length)
        blocking_ms = pending.blocked_s * 1000 + copied.blocking_ms
        self._vault.seal(
            pending.grant,
            step=pending.step,
            shared_length=pending.layout.shared_bytes,
            own_length=pending.layout.own_bytes,
            log_length=pending.log_length,
            finite=copied.finite,
            all_finite=copied.all_finite,
            layout=pending.equals,
            topology=self._settings.topology,
            blocking_ms=blocking_ms,
            checksum=copied.checksum,
        )
        self._saved_step = pending.step
        self._sealed.append(pending.step)
        self._meter.capture_s += blocking_ms / 1000
        self._meter.copy_s += copied.beside_s
        if not self._armed:
            self._armed = True
            framework = next((f for f in map(framework_of, self._engine.roots) if f is not PLAIN), PLAIN)
            self._report.armed(framework.name, ["model", "optimizer", "rng", "loader", "program"], self._remarks)
        self._report.captured(pending.step, pending.layout.total_bytes, blocking_ms)

    def fingerprint(self) -> int:
        """Return the fingerprint of the present parameters, as in a mark of the log."""
        return self._contents.fingerprint()

    def counted(self) -> Counted:
        """Return the program's present counters."""
        contents = self._contents
        first, now = (
            {path: value for path, value in values.items() if type(value) is int}
            for values in (contents.first_values, contents.walk().values)
        )
        made = None if len(self._engine.scalers) else self.step_of_optimizers()  # it lacks the steps that were skipped
        return Counted(self._engine.started_at or 0, first, now, made)

    def counted_before(self) -> Counted | None:
        """Return the counters in the state to restore, None if there is none."""
        return self._restorer.captured.counted if self._restored is not None else None

    def snapshot(self, arguments: tuple[Any, Any] = ((), {}), guesses: list[Guess] | None = None) -> ProgramSnapshot:
        """Return the present state, without a copy. ``arguments``: those of the forward that begins. ``guesses``: see
        ``Collector.collect``."""
        held = self._contents.walk(waits=guesses is None)
        return self._collector.collect(self._contents.state(held, arguments, guesses), guesses)

    # -- restore -------------------------------------------------------------------------------------------------------

    def keep_variables(self) -> None:
        """See ``Restorer.keep_variables``."""
        self._restorer.keep_variables()

    def check_shortcut(self) -> None:
        """See ``Restorer.check_shortcut``."""
        self._restorer.check_shortcut()

    def take(self, restored: Any, equal: Mapping[str, torch.Tensor]) -> None:
        """Restore the state of another replica at the end of fast-forward. See ``Restorer.take``."""
        self._restored, self._lacks_tensors = restored, bool(equal)
        self._restorer.take(restored, equal)

    def put_loaders_back(self) -> None:
        """See ``Restorer.put_loaders_back``."""
        self._restorer.put_loaders_back()

    def restore(self, step: int, arguments: tuple[Any, Any]) -> None:
        """Restore the state of ``step`` and check the program against it. Raises ResumeError."""
        began = time.perf_counter()
        self._restorer.put(arguments)
        restored, self._restored = self._restored, None
        self._engine.record_in(ResumeJournal(self._vault.log, *self._log_of(restored)))
        with contextlib.suppress(VaultError):  # the next capture meets the same error and reports it
            if not self._lacks_tensors and not self._engine.other_ranks:  # early, so that the next step is captured
                self._reserve(len(restored.shared), len(restored.own), "restored")
        self._report.restored(step, restored.source, restored.bytes, (time.perf_counter() - began) * 1000)
        self._findings.differences += misfits(self._engine.roots, "exactness", "position")
        self._verdict.restored(step)
        self._engine.after_next_step(self._verdict.log_result)


def _settle(guesses: Sequence[Guess]) -> bool:
    """Settle each guess, also after a wrong one. Return whether all were right."""
    return sum(not guess.settle() for guess in guesses) == 0


def _varying_bytes(snapshot: ProgramSnapshot) -> int:
    """Return the size of the batch and of the program's variables on a device, whose shapes may vary."""
    names = {item for _, item in snapshot.meta["extra_tensors"]}
    return sum(
        item.tensor.nbytes for item in snapshot.own if (item.tensor.is_cuda or item.parts) and item.name in names
    )
