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
        self._own: Captured | None = None
        if stored is not None:
            local_snapshot = Captured(stored)
            if local_snapshot.has_graph:
                self._own = local_snapshot
        self._has_joined = self._is_together

        # The others publish their route after their first step, which may need this replica.
        published_path = None if self._has_joined else donors.route()
        if published_path is not None:
            self._route = Route.read(published_path)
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

        if received is not None:
            engine.aim_at(received.step)
        elif stored is not None:
            engine.aim_at(stored.step)
        else:
            engine.aim_at(1)  # a placeholder until the donor's step is known
        if self._own is not None:
            notes = self._own.notes
            now_s = dividing_time()
            engine.recall(notes.learned, [*notes.lost_times, (now_s, now_s)])  # none is lost
            attachment.contents.seed_as_at_first(self._own.initial_rng)

        self._seeker: Seeker | None = None
        if self._route.running:
            self._seeker = Seeker(self._route, self, self._sandbox, is_loose=False)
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
            log.debug("failed to heal this replica from the running replicas", exc_info=True)
            self._fail(f"failed to load the training state from the running replicas: {describe(error)}")

    def _fail(self, what: str) -> NoReturn:
        self.stop()
        self._parts.engine.lead_with(None)
        error = ResumeError(f"the joining replica {what}")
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
        if loop.target is not None:
            self._unchanged.of_loops.update(node.id for node in ast.walk(loop.target) if isinstance(node, ast.Name))
        with self._failing():
            assert self._early is not None
            if is_last:
                self._arrive(frame, None, loop)
            else:  # objects would get the donor's rank and data, and could not be told from this rank's afterwards
                self._early.write_early(frame, is_deep=False)

    def is_lost(self, site: Site) -> None:
        self._fail(f"left its loop {site} before reaching the step of the running replicas")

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
        self._fail("ran an optimizer step before reaching the training loop that the other replicas are in")

    def ended(self) -> None:
        message = "the joining replica exited before reaching the training loop that the other replicas are in"
        self._on_failure(ResumeError(message))

    # -- writing the states --------------------------------------------------------------------------------------------

    def _end_set_up(self, frame: FrameType) -> None:
        engine = self._parts.engine
        contents = self._parts.contents
        local = self._own
        engine.end_set_up()
        self._fresh = contents.begin(frame)
        if self._variables is not None:
            self._variables.read()

        self._join()
        captured = self._read()
        self._early = self._writer(captured, DonorRules(captured, contents, None, lacking=self._lacking))

        if local is not None and local.step <= captured.step and local.route.running == captured.route.running:
            rules = OwnSlotRules(local, contents)
            writer = self._writer(local, rules)
            self._of_own = writer, rules
            with self._sandbox.at_ends():
                places.complete(engine, writer.renames, local.notes.set_up.files, contents.set_up.files)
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
        attachment = self._parts
        before_load = None
        if isinstance(rules, OwnSlotRules):
            before_load = attachment.saves.before_load
        saved_setup = captured.notes.set_up
        live_setup = attachment.contents.set_up
        changes = Changes(then=saved_setup, now=live_setup, before_load=before_load, is_new_job=False)
        return ProgramWriter(
            attachment.engine, captured, attachment.contents, self._fresh, changes, attachment.proof, rules
        )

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

        batches = TakenBatches(
            contents.walk(scopes(frame) | contents.beside() | {ARGUMENTS: arguments}), contents.passes
        )
        local_step = self._restore_local_snapshot(batches, boundary, loop)
        self._of_own = None
        if self._answer is None:  # no replica trains, and the state of this slot is the newest
            assert self._own is not None and self._stored is not None
            self._take_part(self._own, self._stored, time.perf_counter(), is_at_forward=arguments is not None)
            return

        if local_step and not self._answer.is_complete:  # the restore has taken time
            self._answer = self._donors.next(None)
        step = local_step
        while True:
            start_s = time.perf_counter()
            donor_state = self._answer
            captured = self._read()
            unchanged = self._unchanged.add(captured) if local_step else {}
            steps_ahead = captured.step - step
            rules = DonorRules(
                captured, contents, batches, steps=steps_ahead, unchanged=unchanged, lacking=self._lacking
            )
            self._write(
                captured, rules, self._writer(captured, rules), boundary, loop, is_complete=donor_state.is_complete
            )
            if donor_state.is_complete:
                break
            step = captured.step
            self._answer = self._donors.next(time.perf_counter() - start_s)

        if self._variables is not None:
            self._variables.put_back(frame, captured, local_step)
        self._take_part(captured, donor_state.as_restored(), start_s, is_at_forward=arguments is not None)

    def _restore_local_snapshot(self, batches: TakenBatches, boundary: StepBoundary, loop: SourceLoop | None) -> int:
        """Restore this slot's snapshot if it is usable. Return its step, or 0 if nothing was restored."""
        if self._of_own is None or self._own is None:
            return 0
        writer, rules = self._of_own
        rules.taken = batches if self._answer is not None else ()
        self._write(self._own, rules, writer, boundary, loop, is_complete=True)
        return self._own.step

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
        is_local = isinstance(rules, OwnSlotRules)
        differences = self._parts.proof.findings.differences
        is_last = is_complete and (not is_local or self._answer is None)
        rng_restorers = [] if is_local else rules.own_generators()

        if loop is not None and (problem := writer.take_items(frame, loop)):
            differences.append(problem)
        written = writer.write(frame, arguments, moves=True)
        if self._uneven and writer.mover.stretch != 1:
            raise ResumeError(self._uneven)

        live_objects = restore.counterparts(captured, written, objects, searches=True, is_taken=writer.has_taken)
        self._parts.checkpointer.forget()
        if self._answer is not None and not self._answer.is_complete:  # the others have trained
            buckets.create_hidden(root for root in live_objects["roots"] if root is not MISSING)
        if is_complete:
            skipped = differences if is_last else []
            restore.put(
                captured, live_objects, contents, objects, tensors=writer.shards, left_out=skipped, resharding=None
            )
        if is_last:
            engine.loops.recall(captured.route.ended, written[LEFT])
            differences += rules.mover.differences
            with rng.kept_rng():
                self._put_internals(captured, live_objects)

        for restore_rng in rng_restorers:
            restore_rng()
        writer.release()

    def _put_internals(self, captured: Captured, found: restore.Found) -> None:
        ddp_modules = self._donors.ddp_modules().values()
        if not self._is_together:  # else they agree on the order of DDP's buckets, with a collective
            for root, states in zip(found["roots"], captured.notes.internals, strict=False):
                if root is MISSING:
                    continue
                for (_, module), state in zip(managed(root), states, strict=False):
                    if isinstance(module, DistributedDataParallel) and module in ddp_modules:
                        is_agreed = state[1]  # ``state`` is ``[order, is_agreed]``, from ``Ddp.internals``
                        if not is_agreed:
                            state[0] = None
        restore.put_internals(captured, found)
        self._donors.adopt_groups()

    def _take_part(self, captured: Captured, restored: Restored, began_s: float, *, is_at_forward: bool) -> None:
        engine = self._parts.engine
        contents = self._parts.contents
        verifier = self._parts.proof
        changes = list(captured.notes.changes or ())

        def check_structure() -> None:  # the first step may still make a change; the donor may have other hooks
            verifier.findings.faults.extend(contents.structure.differences(changes, None, has_new_settings=True))
            verifier.before_step()

        self._donors.take_part()
        if is_at_forward:
            verifier.findings.differences.append(
                captured.notes.unsought or "the state was restored at the first forward"
            )
        verifier.findings.differences.extend(misfits(engine.objects.roots, "exactness", "position"))
        verifier.call_after_step(check_structure)

        duration_ms = (time.perf_counter() - began_s) * 1000
        self._report.restored(captured.step, restored.source, restored.bytes, duration_ms)
        verifier.restored(captured.step, contents.fingerprint(with_buffers=True))
        places.note_loop(engine)
        repeats.allow(engine)

        contents.passes.drop_batches()
        self._answer = None
        self._own = None
        self._stored = None
        self._fresh = None
        self._seeker = None

        optimizer_ids = [optimizer_id for optimizer_id, _, _ in engine.objects.optimizers.all()]
        engine.aim_at(captured.step)
        engine.count_evaluations(counts=captured.notes.evaluation_counts)
        stepped_ids = [optimizer_ids[index] for index in captured.notes.stepped if 0 <= index < len(optimizer_ids)]
        engine.go_on(captured.step, stepped_ids)
