"""Bring the program of a new replica to the step of the others.

It runs its set-up alone, and seeks along the route of the others, as after a restart (``adapters/resume``). At its
first loop it asks them for their variables, so that the outer loops begin in the right round. At the last head it
restores the state of its own slot, if the vault has one. Then it writes each answer of the others by the rules
of ``donor.py``. No step is computed.
"""

import ast
import contextlib
import functools
import logging
import time
from collections.abc import Callable, Collection, Iterator
from types import FrameType
from typing import Any, NoReturn, Protocol

from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.bootstrap.assemble import Attachment
from lmres.adapters.capture import rng
from lmres.adapters.program.engine import Arguments
from lmres.adapters.program.outputs import clearing, places, repeats
from lmres.adapters.program.route import Route, Site
from lmres.adapters.program.source import SourceLoop
from lmres.adapters.replica import buckets
from lmres.adapters.replica.boundary import DonorState, StepBoundary
from lmres.adapters.replica.donor import DonorRules, OwnSlotRules, TakenBatches, UnchangedPlaces
from lmres.adapters.replica.own_variables import OwnVariables
from lmres.adapters.resume import restore
from lmres.adapters.resume.changes import Changes
from lmres.adapters.resume.other_rank import OtherRank
from lmres.adapters.resume.program_writer import ProgramWriter
from lmres.adapters.resume.sandbox import Sandbox
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.contents import ARGUMENTS, LEFT
from lmres.adapters.spi.registry import managed, misfits
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.scopes import scopes
from lmres.errors import ResumeError, StateError
from lmres.gemini.client.mapped import Restored
from lmres.system.linux import dividing_time
from lmres.system.torch_names import describe

log = logging.getLogger("lmres")


class Donors(Protocol):
    """The replicas from which a new one gets its state. All ranks of a replica must make the same calls. The methods
    raise ``passed_on`` to end the program, because the others have finished or lost their state."""

    passed_on: tuple[type[BaseException], ...]

    def route(self) -> object:
        """Return the route on which they train, as JSON has it. None if they have made no step yet."""

    def start_again(self, route: object) -> NoReturn:
        """End this process, so that the next one seeks along this route."""

    def first(self) -> DonorState | None:
        """Join them, and return their first answer. None if none trains, and the snapshot here is the newest."""

    def end_set_up(self) -> None:
        """Note that the program has reached its last head, so its collectives are not those of the set-up any more."""

    def next(self, took_s: float | None) -> DonorState:
        """Return their next answer. ``took_s``: how long the last one took to write, None if it was not written."""

    def ddp_modules(self) -> buckets.DdpModules:
        """Return the DDP modules of this program that join replicas."""

    def adopt_groups(self) -> None:
        """Give the process groups their numbers, and the DDP modules their buckets. Raises ResumeError."""

    def take_part(self) -> None:
        """Use their groups from now on, because their state is in place."""


class Newcomer:
    """Leads the program of a new replica. Create it before any code of the program runs.

    Args:
        stored: The snapshot of this slot.
        received: That of another replica, if all begin together from it.
        fail: Ends the process with an error.
    """

    def __init__(
        self,
        attachment: Attachment,
        donors: Donors,
        report: Reporter,
        stored: Restored | None,
        received: DonorState | None,
        fail: Callable[[ResumeError | StateError], None],
        variables: OwnVariables | None,
    ) -> None:
        self._parts = attachment
        self._donors = donors
        self._uneven = ""
        engine = attachment.engine
        self._report = report
        self._on_failure = fail
        self._variables = variables
        self._stored = stored
        self._answer = received
        self._is_together = received is not None
        own = Captured(stored) if stored is not None else None
        self._own = own if own is not None and own.has_graph else None
        self._has_joined = self._is_together
        # The others publish their route after their first step, which may need this replica.
        if not self._has_joined and (route := donors.route()) is not None:
            self._route = Route.read(route)
        else:
            self._join()
            state = self._answer.as_restored() if self._answer is not None else stored
            assert state is not None
            self._route = Captured(state).route
        self._fresh: Any = None
        self._early: ProgramWriter | None = None
        self._of_own: tuple[ProgramWriter, OwnSlotRules] | None = None
        self._unchanged = UnchangedPlaces()
        self._sandbox = Sandbox(engine, functools.partial(places.is_of_loop, engine))
        clearing.spare(engine, lambda: self._sandbox.is_in_set_up)
        engine.aim_at(received.step if received is not None else stored.step if stored is not None else 1)
        if self._own is not None:
            notes = self._own.notes
            now = dividing_time()
            engine.recall(notes.learned, [*notes.lost_times, (now, now)])  # none is lost
            attachment.contents.seed_as_at_first(self._own.initial_rng)
        self._seeker = Seeker(self._route, self, self._sandbox, is_loose=False) if self._route.running else None
        if self._seeker is not None:
            self._seeker.start()

    def _join(self) -> None:
        if not self._has_joined:
            self._answer = self._donors.first()
            self._has_joined = True

    def require_even(self, problem: str) -> None:
        """Fail with this text if the program has another number of batches than its donor."""
        self._uneven = problem

    def stop(self) -> None:
        if self._seeker is not None:
            self._seeker.stop()
        self._sandbox.end(keeps_files=False)

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        try:
            with self._parts.engine.ours:
                self._report.alive()
                yield
        except self._donors.passed_on:
            self.stop()
            self._parts.engine.lead_with(None)
            raise
        except Exception as error:
            pass_on(error)
            log.debug("the resume at the step of the others has failed", exc_info=True)
            self._fail(f"could not take the state of the others: {describe(error)}")

    def _fail(self, what: str) -> NoReturn:
        self.stop()
        self._parts.engine.lead_with(None)
        error = ResumeError(f"the new replica {what}")
        self._on_failure(error)
        raise error

    # -- called by the seeker ------------------------------------------------------------------------------------------

    def at_first_loop(self, frame: FrameType) -> None:
        with self._failing():
            self._parts.engine.loops.setup.at_first_loop(frame)
            self._end_set_up(frame)
            self._sandbox.begin()

    def at_ended(self, frame: FrameType, loop: SourceLoop, number: int) -> None:
        self._sandbox.excuse()
        with self._failing():
            assert self._early is not None
            self._early.leave_out(frame, loop, number, is_deep=False)

    def at_head(self, frame: FrameType, loop: SourceLoop, *, is_last: bool) -> None:
        names = ast.walk(loop.target) if loop.target is not None else ()
        self._unchanged.of_loops.update(each.id for each in names if isinstance(each, ast.Name))
        with self._failing():
            assert self._early is not None
            if is_last:
                self._arrive(frame, None, loop)
            else:  # objects would get the donor's rank and data, and could not be told from this rank's afterwards
                self._early.write_early(frame, is_deep=False)

    def is_lost(self, site: Site) -> None:
        self._fail(f"has left its loop {site} before it was at the step of the others")

    # -- called by the engine ------------------------------------------------------------------------------------------

    def starts_at_step(self) -> None:
        """Do nothing: the others are at a later step."""

    def before_module(self, module: object) -> None:
        """Do nothing: the model comes last."""

    def at_forward(self, frame: FrameType, arguments: Arguments, *, is_in_loop: bool) -> None:
        if self._seeker is None and (is_in_loop or self._parts.engine.objects.optimizers):
            with self._failing():
                self._end_set_up(frame)
                self._arrive(frame, arguments, None)

    def stepped_in_loop(self) -> None:
        self._fail("has made a step before it was in the loop of the others")

    def ended(self) -> None:
        why = "the program of the new replica has ended before it was in the loop of the others"
        self._on_failure(ResumeError(why))

    # -- writing the states --------------------------------------------------------------------------------------------

    def _end_set_up(self, frame: FrameType) -> None:
        engine = self._parts.engine
        contents = self._parts.contents
        own = self._own
        engine.end_set_up()
        self._fresh = contents.begin(frame)
        if self._variables is not None:
            self._variables.read()
        self._join()
        captured = self._read()
        self._early = self._writer(captured, DonorRules(captured, contents, None, lacking=self._lacking))
        if own is not None and own.step <= captured.step and own.route.running == captured.route.running:
            rules = OwnSlotRules(own, contents)
            self._of_own = self._writer(own, rules), rules
            with self._sandbox.at_ends():
                places.complete(engine, self._of_own[0].renames, own.notes.set_up.files, contents.set_up.files)
            self._unchanged.add(captured)

    @property
    def _lacking(self) -> Collection[str]:
        """The tensors that the last answer lacks, because it has only the variables."""
        return () if self._answer is None else self._answer.lacking

    def _read(self) -> Captured:
        """Return the state of the last answer, or the stored one. End this process if it is in another loop."""
        if self._answer is not None:
            captured = Captured(self._answer.as_restored(), self._answer.lacking)
        else:
            assert self._stored is not None
            captured = Captured(self._stored)
        if list(captured.route.running) != list(self._route.running):
            self._donors.start_again(captured.route)
        return captured

    def _writer(self, captured: Captured, rules: OtherRank) -> ProgramWriter:
        parts = self._parts
        if isinstance(rules, OwnSlotRules):
            before_load = self._parts.saves.before_load
        else:
            before_load = None
        then = captured.notes.set_up
        now = parts.contents.set_up
        changes = Changes(then=then, now=now, before_load=before_load, is_new_job=False)
        return ProgramWriter(parts.engine, captured, parts.contents, self._fresh, changes, parts.proof, rules)

    def _arrive(self, frame: FrameType, arguments: Arguments | None, loop: SourceLoop | None) -> None:
        contents = self._parts.contents
        boundary = StepBoundary(self._parts, frame, arguments)
        if self._seeker is not None:
            self._seeker.stop()
        self._sandbox.end()
        assert self._early is not None
        self._early.release()
        self._early = None
        self._donors.end_set_up()
        taken = TakenBatches(contents.walk(scopes(frame) | contents.beside() | {ARGUMENTS: arguments}), contents.passes)
        step = 0
        own_step = 0
        if self._of_own is not None and self._own is not None:  # the state of this slot fits
            self._of_own[1].taken = taken if self._answer is not None else ()
            self._write(self._own, self._of_own[1], self._of_own[0], boundary, loop, is_complete=True)
            step = self._own.step
            own_step = step
        self._of_own = None
        if self._answer is None:  # no replica trains, and the state of this slot is the newest
            assert self._own is not None and self._stored is not None
            self._take_part(self._own, self._stored, time.perf_counter(), is_at_forward=arguments is not None)
            return
        if own_step and not self._answer.is_complete:  # the restore has taken time
            self._answer = self._donors.next(None)
        while True:
            began_s = time.perf_counter()
            answer = self._answer
            captured = self._read()
            unchanged = self._unchanged.add(captured) if own_step else {}
            ahead = captured.step - step
            rules = DonorRules(captured, contents, taken, steps=ahead, unchanged=unchanged, lacking=self._lacking)
            self._write(captured, rules, self._writer(captured, rules), boundary, loop, is_complete=answer.is_complete)
            if answer.is_complete:
                break
            step = captured.step
            self._answer = self._donors.next(time.perf_counter() - began_s)
        if self._variables is not None:
            self._variables.put_back(frame, captured, own_step)
        self._take_part(captured, answer.as_restored(), began_s, is_at_forward=arguments is not None)

    def _write(
        self,
        captured: Captured,
        rules: OtherRank,
        writer: ProgramWriter,
        boundary: StepBoundary,
        loop: SourceLoop | None,
        *,
        is_complete: bool,
    ) -> None:
        frame = boundary.frame
        arguments = boundary.arguments
        engine = self._parts.engine
        contents = self._parts.contents
        objects = self._parts.engine.objects
        is_own = isinstance(rules, OwnSlotRules)
        differences = self._parts.proof.findings.differences
        is_last = is_complete and (not is_own or self._answer is None)
        own_rng = [] if is_own else rules.own_generators()
        if loop is not None and (problem := writer.take_items(frame, loop)):
            differences.append(problem)
        written = writer.write(frame, arguments, moves=True)
        if self._uneven and writer.mover.stretch != 1:
            raise ResumeError(self._uneven)
        found = restore.counterparts(captured, written, objects, searches=True, is_taken=writer.has_taken)
        self._parts.checkpointer.forget()
        if self._answer is not None and not self._answer.is_complete:  # the others have trained
            buckets.create_hidden(each for each in found["roots"] if each is not MISSING)
        if is_complete:
            left_out = differences if is_last else []
            restore.put(captured, found, contents, objects, tensors=writer.shards, left_out=left_out, resharding=None)
        if is_last:
            engine.loops.recall(captured.route.ended, written[LEFT])
            differences += rules.mover.differences
            with rng.kept_rng():
                self._put_internals(captured, found)
        for put_back in own_rng:
            put_back()
        writer.release()

    def _put_internals(self, captured: Captured, found: restore.Found) -> None:
        modules = self._donors.ddp_modules().values()
        if not self._is_together:  # else they agree on the order of DDP's buckets, with a collective
            for root, states in zip(found["roots"], captured.notes.internals, strict=False):
                for (_, part), state in zip(managed(root) if root is not MISSING else (), states, strict=False):
                    if isinstance(part, DistributedDataParallel) and part in modules and not state[1]:
                        state[0] = None
        restore.put_internals(captured, found)
        self._donors.adopt_groups()

    def _take_part(self, captured: Captured, restored: Restored, began_s: float, *, is_at_forward: bool) -> None:
        engine = self._parts.engine
        contents = self._parts.contents
        proof = self._parts.proof
        changes = list(captured.notes.changes or ())

        def check_structure() -> None:  # the first step may still make a change; the donor may have other hooks
            proof.findings.faults.extend(contents.structure.differences(changes, None, has_new_settings=True))
            proof.before_step()

        self._donors.take_part()
        if is_at_forward:
            proof.findings.differences.append(captured.notes.unsought or "the state was restored at the first forward")
        proof.findings.differences.extend(misfits(engine.objects.roots, "exactness", "position"))
        proof.call_after_step(check_structure)
        self._report.restored(captured.step, restored.source, restored.bytes, (time.perf_counter() - began_s) * 1000)
        proof.restored(captured.step, contents.fingerprint(with_buffers=True))
        places.note_loop(engine)
        repeats.allow(engine)
        contents.passes.drop_batches()
        self._answer = None
        self._own = None
        self._stored = None
        self._fresh = None
        self._seeker = None
        numbers = [number for number, _, _ in engine.objects.optimizers.all()]
        engine.aim_at(captured.step)
        engine.count_evaluations(counts=captured.notes.evaluation_counts)
        engine.go_on(captured.step, [numbers[at] for at in captured.notes.stepped if 0 <= at < len(numbers)])
