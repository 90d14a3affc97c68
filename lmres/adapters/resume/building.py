"""Decide which rounds a resume runs for what they build, lead the program to each, and bring it back.

Nobody can know all that a first step does once, so the first round always runs, as it does after any start. If the
captured round has a model of its own, as each fold of a cross-validation has, the first round of that model runs. If
the process then lacks a change of the structure, the stretches run in which the loop has made its changes.

The steps of a round count for nothing: the restore overwrites what they compute.

1. A round has collectives, so all ranks run the same ones.
2. It ends when its loop is about to begin the next one, or to be left. So the end of an epoch does not run.
3. From there the program goes on at the head of that loop. Or it begins its outermost loop again: an exception ends the
   functions that this loop has called, and a jump leads to the loop's first line.
4. An evaluation in a round is cut short after a few forwards. All ranks count them alike.
"""

import contextlib
import dataclasses
import functools
import itertools
import operator
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from types import CodeType, FrameType, GeneratorType
from typing import Any

import torch

from lmres.adapters.capture.tensors import is_freed
from lmres.adapters.interpose.patches import untraced
from lmres.adapters.program import loop_end, structure
from lmres.adapters.program.engine import ROUND_BEGAN, Arguments, ProgramEngine
from lmres.adapters.program.route import WITHIN_A_STEP, Route, Running, Site
from lmres.adapters.program.source import SourceLoop, function_of
from lmres.adapters.program.structure import Stretch
from lmres.adapters.proof import ranks
from lmres.adapters.proof.proof import NO_ROUND
from lmres.adapters.proof.step_hashes import SKIPS_ROUNDS
from lmres.adapters.resume.attempt import ResumeAttempt
from lmres.adapters.resume.program_writer import ProgramWriter
from lmres.adapters.resume.sandbox import NOTHING, nothing_for, wrap_call
from lmres.adapters.resume.seeker import Seeker, is_loop
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.variables import frames, nodes
from lmres.adapters.variables.baseline import leaves
from lmres.adapters.variables.bytecode import ITERATOR_SLOTS, begins_delegation, flow_of
from lmres.adapters.variables.nodes import BESIDE, Graph, Kind
from lmres.adapters.variables.scopes import scopes, stack
from lmres.adapters.variables.walk import Walk
from lmres.errors import ResumeError

KEPT_BYTES = 256 << 20
"""So much of the set-up's arrays is put back after the rounds. An array has no counter that would show a change."""


_Failing = Callable[[], contextlib.AbstractContextManager[None]]
EVALUATIONS = 3
"""So many forwards without gradients of one trained model in a row are an evaluation."""
FEW_ITEMS = 4
"""A loop with no more items left is not cut: it may be the one over the names of the evaluations."""
SPARE_STEPS = 64
"""A round may have further steps, of other optimizers."""
Loops = Sequence[tuple[FrameType, Running]]
"""The loops of the last step, each with its frame."""
_Generator = Generator[object, object, object]


class Builder:
    """Runs the rounds of one attempt, if the ranks ``agree`` on that.

    Args:
        final: Writes the variables of the snapshot.
        failing: Surrounds our code, and ends the process if that raises.
        own_step: That of the checkpoint which the program has loaded, or 0.
    """

    def __init__(
        self, attempt: ResumeAttempt, seeker: Seeker, final: ProgramWriter, failing: _Failing, own_step: int
    ) -> None:
        engine = attempt.engine
        captured = attempt.captured
        self.writer = final
        """Writes the snapshot to which the seeker leads now."""
        self.steps = 0
        """The steps that the rounds have made."""
        self._attempt = attempt
        self._engine = engine
        self._captured = captured
        self._seeker = seeker
        self._contents = attempt.contents
        self._sandbox = attempt.sandbox
        self._final = final
        self._failing = failing
        self._own_step = own_step
        self.rounds = RoundRunner(engine, seeker, captured.route, self._go_on)
        self._stretch: Stretch | None = None
        self._later: list[Stretch] | None = None
        """None until the first round is over."""
        self._has_own_model = _makes_model(captured)
        self._arrays: list[tuple[Any, Any]] = []
        self._batches: list[Any] = []
        self._has_seen_forward = False
        self._classes: set[type] = set()
        self._agreements = itertools.count()
        self._compiling = contextlib.ExitStack()

    def agree(self, fresh: Walk) -> bool:
        """Return False if a rank has a reason against rounds. All ranks call it, with the walk after their set-up."""
        has_parameters = any(issubclass(type(each), torch.nn.Parameter) for each in fresh.objects)
        if not (has_parameters or self._engine.objects.optimizers) and len(self._captured.route.running) > 1:
            self._has_own_model = True  # that of the first fold or trial, which the earlier baseline has
        room = KEPT_BYTES
        numpy = sys.modules.get("numpy")
        for each in fresh.objects:  # before any rank begins a round, since ranks may share a mapped file
            if numpy and type(each) in (numpy.ndarray, numpy.memmap) and each.flags.writeable and each.nbytes <= room:
                room -= each.nbytes
                self._arrays.append((each, numpy.array(each)))
        attempt = self._attempt
        final = self._final
        lessons = self._attempt.hashes.lessons.before
        learned = self._engine.learned
        failures = attempt.settings.failures
        has_failed = bool(failures and (lessons.get("in_round") or lessons.get("other_structure")))
        is_at_step = self._own_step == self._captured.step
        may_train_on = not is_at_step and (failures or final.has_new_settings)
        is_finished = bool(self._captured.route.exit) and not may_train_on and attempt.stop.cause != "clock"
        # The code after the loop needs the late objects too. A loop that begins at its end has no iteration to rerun.
        changes = self._captured.notes.changes or ()
        needs_objects = not is_at_step and structure.lacks_objects(changes, self._captured.graph, fresh.graph)
        reasons = [has_failed or SKIPS_ROUNDS in learned, is_at_step and final.counts_items, is_finished, needs_objects]
        have_failed, would_pass_place, are_finished, need_objects = ranks.of_any_rank(reasons, "rounds")
        are_finished = are_finished and not need_objects
        if have_failed:
            learned[SKIPS_ROUNDS] = True
        if (have_failed or would_pass_place) and not are_finished:
            attempt.proof.findings.unseen.append(NO_ROUND)
        return not (have_failed or would_pass_place or are_finished)

    def begin(self) -> None:
        """Call it at the first loop."""
        self._seeker.show_loops(self.rounds.guard_call)
        if not self._has_own_model:
            self._run()

    def at_last_head(self, frame: FrameType) -> bool:
        """Begin the rounds that are due at the head to which the seeker has led. Return False if there are none."""
        if (stretch := self._stretch) is not None:
            self.writer.write(frame, None, moves=True)
            assert stretch.end is not None
            self._run(stretch.end_step - stretch.step, stretch.end.running[-1])
        elif self._later is None and not self._captured.route.exit:
            self._run()
        return self._seeker.is_running

    def _run(self, steps: int = 1, until: Site | None = None) -> None:
        self._attempt.hashes.lessons.keep(in_round=True)
        self._sandbox.begin_round()
        if (compiler := sys.modules.get("torch._dynamo.callback")) is not None and self._later is None:
            ours, callbacks = self._engine.ours, compiler.callback_handler  # a traced compiler is several times slower
            begin = lambda *_: ours.__enter__()
            end = lambda *_: ours.__exit__()
            self._compiling.callback(callbacks.remove_start_callback, callbacks.register_start_callback(begin))
            self._compiling.callback(callbacks.remove_end_callback, callbacks.register_end_callback(end))
        self.rounds.begin(steps, until)

    def stop(self) -> None:
        self._engine.ours.watch(None)
        with contextlib.suppress(ValueError):  # the program has reset the compiler
            self._compiling.close()

    # -- in a round ----------------------------------------------------------------------------------------------------

    def at_forward(self, frame: FrameType, arguments: Arguments) -> None:
        self._sandbox.note_forward()
        if not self._has_seen_forward:
            self._has_seen_forward = True
            self._final.note_first_forward()
        if self._later is None:
            self._batches += leaves((*arguments[0], *arguments[1].values()), 3)
            self._contents.watch_sources(frame, arguments)

    def stepped(self) -> None:
        self.steps = self._engine.rounds.count
        self.rounds.stepped()

    def may_leave(self, site: Site) -> bool:
        """Return whether the program may leave this loop without arriving: it looks for its first step."""
        return self._seeker.is_running and bool(self.steps or site != self._captured.route.running[0])

    def _go_on(self, running: Loops) -> bool:
        """See ``RoundRunner``."""
        with self._failing():
            self._sandbox.end_round()
            self._keep_classes(running[-1][0])
            self._engine.count_evaluations(counts=self._captured.notes.evaluation_counts)
            if self._stretch is not None:
                made = self._stretch.end_step
            else:
                made = self._own_step
            is_same_round = self._later is None and self._has_own_model
            if self._later is None:
                self._later = self._lacking(running[-1][0])
            self._stretch = self._later.pop(0) if self._later else None
            if self._stretch is not None:
                self.writer = self._final.for_stretch(_Earlier(self._captured, self._stretch))
                is_same_round = False
            else:
                self._finish()
                is_same_round = is_same_round or self._is_in_captured_round(running, made)
            self._seeker.aim_at(self._stretch.route if self._stretch else self._captured.route)
            sites = self._seeker.route.running
            is_there = len(sites) == len(running) and all(
                self._seeker.site_of(frame, each.loop) == site
                for site, (frame, each) in zip(sites, running, strict=True)
            )
            is_same_round = is_there and not self._seeker.route.exit and (is_same_round or len(running) == 1)
            # Ranks may have different outer loops. If one enters its loops again, their collectives run again too.
            (enters_again,) = ranks.of_any_rank([not is_same_round], f"same round {next(self._agreements)}")
            is_same_round = not enters_again
            if is_same_round and not self._has_own_model:
                for frame, each in running[:-1]:
                    self._final.take_items(frame, each.loop)
            return is_same_round

    def _is_in_captured_round(self, running: Loops, made: int) -> bool:
        """Return whether all outer loops are in their captured rounds. ``made``: the step before the last one that
        has run. The variable of a ``for`` loop shows that best."""
        has_begun = self._captured.notes.learned.get(ROUND_BEGAN, made + 1) <= made
        found = [self._final.is_in_round(frame, each.loop) for frame, each in running[:-1]]
        if found and found[0] is None:  # only the round of the outermost loop is noted
            found[0] = has_begun
        return all(found)

    def _lacking(self, frame: FrameType) -> list[Stretch]:
        """Return the stretches of any rank that lacks a change. Each rank has kept those of its own changes."""
        notes = self._captured.notes
        changes = notes.changes or ()
        lacks = self._contents.other_structure(changes, frame, has_new_settings=self._final.has_new_settings)
        if lacks or self._lacks_objects(frame):
            mine = notes.learned.get(structure.BUILDING, "")
        else:
            mine = ""
        (packed,) = ranks.first_texts([mine], "stretches", is_patient=True)
        since = notes.learned.get(ROUND_BEGAN, 0) if self._has_own_model else 0
        return [each for each in structure.unpack(packed) if each.step >= since]

    def _lacks_objects(self, frame: FrameType) -> bool:
        changes = self._captured.notes.changes or ()
        if not structure.late_labels(changes):
            return False
        return structure.lacks_objects(changes, self._captured.graph, self._contents.walk(scopes(frame), []).graph)

    def _keep_classes(self, frame: FrameType) -> None:
        """Keep the classes alive that an iteration has defined. The function that holds their objects may end now."""
        if structure.late_labels(self._captured.notes.changes or ()):
            self._classes.update(map(type, self._contents.walk(scopes(frame), []).objects))

    def _finish(self) -> None:
        self._attempt.hashes.lessons.keep(in_round=False)
        for array, before in self._arrays:
            if array.shape == before.shape and array.tobytes() != before.tobytes():
                array[...] = before
        objects = self._engine.objects
        held = {f"{BESIDE}{at}": each for at, each in enumerate(objects.roots)}
        self._final.fill_in_place(list(_built(self._contents.walk(held, []), self._batches)))
        self.writer = self._final
        self._arrays = []
        self._batches = []
        self._seeker.show_loops(None)


def _built(found: Walk, batches: Sequence[Any]) -> Iterator[object]:
    """Yield the containers and tensors that the rounds have given to the models. A library may hold them too."""
    of_data = {each.untyped_storage().data_ptr() for each in batches if _has_memory(each)}
    taken = set(map(id, batches))
    for node, each in zip(found.graph, found.objects, strict=True):
        if node.first is not None or id(each) in taken or (node.kind is Kind.TENSOR and node.items):  # a view
            continue
        if node.kind is Kind.OBJECT:
            yield each
        elif _has_memory(each) and not each.requires_grad and each.data_ptr() not in taken:
            taken.add(each.data_ptr())
            if each.untyped_storage().data_ptr() not in of_data:
                yield each


def _has_memory(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout is torch.strided and not is_freed(value)


def _makes_model(captured: Captured) -> bool:
    """Return whether a loop, or the code between two loops, has made all parameters that are trained now."""
    graph = captured.graph
    used = captured.notes.used["roots"]
    roots = [graph[0].parts()[f"{BESIDE}roots {at}"] for at, step in enumerate(used) if step >= captured.step - 1]
    waiting = [graph[part[0]] for part in roots]
    parameters = []
    for node in waiting:  # the list grows
        members = [(name, graph[part[0]]) for name, part in node.parts().items() if nodes.is_node(part)]
        waiting += [each for name, each in members if str(name)[0] == "/"]
        parameters += [each for name, each in members if str(name)[0] == "."]
    return bool(parameters) and all(each.first is None for each in parameters)


class _Earlier(Captured):
    """The variables at the beginning of a stretch. It has no tensors."""

    def __init__(self, later: Captured, stretch: Stretch) -> None:
        self.step = stretch.step
        self.loaded = later.loaded
        self.notes = dataclasses.replace(later.notes, route=stretch.route, settings={}, taken=())
        self.graph = nodes.decode(stretch.graph, Graph)
        self.first = nodes.decode(stretch.first, Graph)

    def tensors(self) -> tuple[dict[str, torch.Tensor], dict[str, list[int]]]:
        return {}, {}


class _Back(BaseException):
    """Ends the functions between the outermost loop and the innermost one."""


class RoundRunner:
    """Runs rounds in the seeker's sandbox. ``on_over`` sets the seeker's route, and returns whether the next head is
    in the present round of all outer loops."""

    def __init__(self, engine: ProgramEngine, seeker: Seeker, route: Route, on_over: Callable[[Loops], bool]) -> None:
        self._sites = (*route.running, *route.ended)
        self._engine = engine
        self._seeker = seeker
        self._on_over = on_over
        self._last_step = 0
        self._until: Site | None = None
        self._loops: Sequence[Running] = ()
        self._outermost: Running | None = None
        """Set while the program returns to this loop."""
        self._evaluations: Counter[int] = Counter()
        untraced(RoundRunner._catching.__code__)

    def begin(self, steps: int = 1, until: Site | None = None) -> None:
        """Let the program make so many steps. With ``until`` it then runs on to the head of that loop."""
        self._last_step = self._engine.rounds.count + steps
        self._until = until
        self._loops = ()
        self._engine.ours.watch(self._seeker.keep_tracing)
        self._seeker.let_run(self._follow)

    def stepped(self) -> None:
        """Note an optimizer step in a loop. Raises ResumeError."""
        beyond = self._engine.rounds.count - self._last_step
        if beyond > SPARE_STEPS:
            raise ResumeError(
                "the program has not come back to the head of its loop after the round that it had to run"
            )
        self._loops = self._engine.loops.training if beyond >= 0 else ()

    # -- going back ----------------------------------------------------------------------------------------------------

    def _follow(self, frame: FrameType) -> None:
        """Handle the beginning of a line in a function on the route."""
        if self._outermost is None and self._loops and self._is_over(frame):
            if self._until is None:
                loops = self._loops
            else:
                loops = self._engine.loops.place(frame).loops
            by_code = {each.f_code: each for each in stack(frame)}
            running = [(by_code[each.code], each) for each in loops if each.code in by_code]
            if self._on_over(running) and running[-1][0] is frame and running[-1][1].loop.has(frame.f_lineno):
                loop = running[-1][1].loop
                if frame.f_lasti != loop.head and _head_line(frame, loop) > loop.statement.last:
                    _jump(frame, _head_line(frame, loop))
                self._seeker.seek_again(frame, loop, is_at_head=True)
                return
            self._outermost = running[0][1]
        if self._outermost is None:
            return
        if frame.f_code is not self._outermost.code:
            raise _Back
        loop = self._outermost.loop
        if loop.has(frame.f_lineno):  # else it was the loop's last round
            for line in (_head_line(frame, loop), loop.statement.first):  # a direct jump could end behind the loop
                if not _is_between_statements(frame):
                    return  # the next line tries again
                _jump(frame, line)
        self._outermost = None
        self._seeker.seek_again(frame, loop, is_at_head=False)

    def _is_over(self, frame: FrameType) -> bool:
        if self._until is not None:
            heads = (loop for loop in function_of(frame).loops if loop.head == frame.f_lasti)
            return any(is_loop(self._until, frame, loop) for loop in heads)
        *outer, inner = self._loops
        if frame.f_code is not inner.code:
            return any(frame.f_code is each.code for each in outer)
        is_in_body = inner.loop.statement.last < frame.f_lineno <= inner.loop.end and frame.f_lasti != inner.loop.head
        return not is_in_body or loop_end.leaves_at(frame, inner.loop)

    def guard_call(self, frame: FrameType) -> None:
        """If this frame of a loop is about to make a call, let the return to the loop end that call."""
        wrap_call(frame, functools.partial(self._catching, frame.f_code))

    def _catching(self, code: CodeType, called: Callable[..., object], /, *args: object, **kwargs: object) -> object:
        try:
            result = called(*args, **kwargs)
        except _Back as back:
            self._come_back(code, back)
            return nothing_for(sys._getframe())
        if type(result) is GeneratorType:
            flow = flow_of(sys._getframe(1).f_code)
            following = flow.instructions[flow.index(sys._getframe(1).f_lasti) + 1 :][:2]
            if any(map(begins_delegation, following)):
                return self._delegating(code, result)
        return result

    def _delegating(self, code: CodeType, generator: _Generator) -> _Generator:
        try:
            return (yield from generator)
        except _Back as back:
            self._come_back(code, back)
            return NOTHING

    def _come_back(self, code: CodeType, back: _Back) -> None:
        if self._outermost is None or self._outermost.code is not code:
            raise back
        self._seeker.keep_tracing()  # Python has dropped the trace function that has raised

    # -- evaluations ---------------------------------------------------------------------------------------------------

    def before_module(self, module: torch.nn.Module, frame: FrameType) -> None:
        """End the loops of an evaluation with their present rounds."""
        if torch.is_grad_enabled():
            self._evaluations.clear()
            return
        self._evaluations[id(module)] += 1
        if self._evaluations[id(module)] < EVALUATIONS or not any(each.requires_grad for each in module.parameters()):
            return
        is_in_training = False
        for each in stack(frame):
            loops = function_of(each).running(each)
            flow = flow_of(each.f_code)
            of_training = (at for at, loop in enumerate(loops, 1) for site in self._sites if is_loop(site, each, loop))
            outer = max(of_training, default=0)
            is_in_training |= outer > 0
            if not is_in_training or each.f_code in WITHIN_A_STEP:
                continue
            is_asking = flow.instructions[flow.index(each.f_lasti)].opname in ("FOR_ITER", "SEND")
            slots = flow.iterators(each.f_lasti)[sum(loop.target is not None for loop in loops[:outer]) :]
            for slot in slots[:-1] if is_asking else slots:  # a running instruction has taken the last one
                if operator.length_hint(frames.on_stack(each, slot), FEW_ITEMS + 1) > FEW_ITEMS:
                    frames.put_on_stack(each, slot, iter(()))
            if not _collects_data(each.f_code):
                for loop in (loop for loop in loops[outer:] if loop.target is None):
                    self._seeker.end_loop(each, loop)


def _collects_data(code: CodeType) -> bool:
    """Return whether a function seems to fill a buffer for the next step, which may refuse one that is not full."""
    return any("buffer" in name or "rollout" in name for name in (*code.co_varnames, *code.co_names))


def _head_line(frame: FrameType, loop: SourceLoop) -> int:
    flow = flow_of(frame.f_code)
    return flow.lines[flow.index(loop.head)]


def _open_blocks(frame: FrameType) -> dict[int, Callable[..., object]]:
    """Return the ``__exit__`` of each ``with`` block that this frame is in, by its slot on the stack."""
    flow = flow_of(frame.f_code)
    found = {}
    held = [frames.on_stack(frame, slot) for slot in range(flow.depths[flow.index(frame.f_lasti)])]
    for at, each in enumerate(held):
        if getattr(each, "__name__", "") == "__exit__":  # since Python 3.14 its object has a slot of its own
            found[at] = each if hasattr(each, "__self__") else functools.partial(each, held[at + 1])
    return found


def _is_between_statements(frame: FrameType) -> bool:
    """Return whether the stack has only what loops and unfinished ``with`` blocks keep there. From other places Python
    3.10 jumps with a wrong stack, and 3.12 to the end of the loop."""
    flow = flow_of(frame.f_code)
    blocks = _open_blocks(frame)
    depth = flow.depths[flow.index(frame.f_lasti)]
    kept = len(flow.iterators(frame.f_lasti)) * ITERATOR_SLOTS
    kept += len(blocks) * (2 if sys.version_info >= (3, 14) else 1)
    is_leaving_block = any(slot >= flow.depths[flow.lines.index(frame.f_lineno)] for slot in blocks)
    return depth <= kept and not is_leaving_block


def _jump(frame: FrameType, line: int) -> None:
    """Jump to a line, and leave the ``with`` blocks on the way. Of the places of a line, Python takes the one with the
    deepest stack that fits."""
    flow = flow_of(frame.f_code)
    blocks = _open_blocks(frame)
    with warnings.catch_warnings(), contextlib.suppress(ValueError):  # the seeker then finds the next head, or fails
        warnings.simplefilter("ignore")  # of variables that are not assigned yet
        frame.f_lineno = line  # type: ignore[misc]
    for slot, leave in reversed(blocks.items()):
        if slot >= flow.depths[flow.index(frame.f_lasti)]:
            leave(None, None, None)
