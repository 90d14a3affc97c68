"""Decide which rounds a resume runs for what they build, and lead the program to each.

Nobody can know all that a first step does once, so the first round always runs, as it does after any start. If the
captured round has a model of its own, as each fold of a cross-validation has, the first round of that model runs. If
the process then lacks a change of the structure, the stretches run in which the loop has made its changes.

A round has collectives, so all ranks run the same ones.
"""

from __future__ import annotations

import contextlib
import dataclasses
import sys
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any

import torch

from lmres.adapters.program import structure
from lmres.adapters.program.engine import ROUND_BEGAN, Arguments
from lmres.adapters.program.route import Running, Site
from lmres.adapters.program.structure import Stretch
from lmres.adapters.proof import ranks
from lmres.adapters.proof.lessons import SKIPS_ROUNDS
from lmres.adapters.proof.proof import NO_ROUND
from lmres.adapters.resume.attempt import ResumeAttempt
from lmres.adapters.resume.program_writer import ProgramWriter
from lmres.adapters.resume.rounds import RoundRunner
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.variables import nodes
from lmres.adapters.variables.baseline import leaves
from lmres.adapters.variables.nodes import BESIDE, Kind
from lmres.adapters.variables.walk import Walk

KEPT_BYTES = 256 << 20
"""So much of the set-up's arrays is put back after the rounds. An array has no counter that would show a change."""


_Failing = Callable[[], contextlib.AbstractContextManager[None]]


def plan(
    attempt: ResumeAttempt, seeker: Seeker, writer: ProgramWriter, failing: _Failing, fresh: Walk, own_step: int
) -> Builder | None:
    """Return what runs the rounds, unless a rank has a reason against them. All ranks call it.

    Args:
        writer: Writes the variables of the snapshot.
        failing: Surrounds our code, and ends the process if that raises.
        fresh: The walk at the end of the set-up.
        own_step: That of the checkpoint which the program has loaded, or 0.
    """
    learned, settings, lessons = attempt.engine.learned, attempt.settings, attempt.hashes.lessons.before
    builder = Builder(attempt, seeker, writer, failing, own_step)
    builder.keep_arrays(fresh)
    has_failed = bool(settings.failures and (lessons.get("in_round") or lessons.get("other_structure")))
    is_at_step = own_step == attempt.captured.step
    may_train_on = not is_at_step and (settings.failures or writer.has_new_settings)
    is_finished = bool(attempt.captured.route.exit) and not may_train_on and attempt.stop.cause != "clock"
    reasons = [has_failed or SKIPS_ROUNDS in learned, is_at_step and writer.counts_items, is_finished]
    have_failed, would_pass_place, are_finished = ranks.of_any_rank(reasons, "rounds")
    if have_failed:
        learned[SKIPS_ROUNDS] = True
    if (have_failed or would_pass_place) and not are_finished:
        attempt.proof.findings.unseen.append(NO_ROUND)
    return None if have_failed or would_pass_place or are_finished else builder


class Builder:
    """Runs the rounds of one attempt. ``final`` writes the variables of its snapshot; ``plan`` explains the rest."""

    def __init__(
        self, attempt: ResumeAttempt, seeker: Seeker, final: ProgramWriter, failing: _Failing, own_step: int
    ) -> None:
        engine, captured = attempt.engine, attempt.captured
        self.writer = final
        """Writes the snapshot to which the seeker leads now."""
        self.steps = 0
        """The steps that the rounds have made."""
        self._engine, self._contents, self._captured, self._seeker = engine, attempt.contents, captured, seeker
        self._sandbox, self._lessons = attempt.sandbox, attempt.hashes.lessons
        self._final, self._failing, self._own_step = final, failing, own_step
        self._rounds = RoundRunner(engine, seeker, captured.route, self._go_on)
        self._stretch: Stretch | None = None
        self._later: list[Stretch] | None = None
        """None until the first round is over."""
        self._has_own_model = _makes_model(captured)
        self._arrays: list[tuple[Any, Any]] = []
        self._batches: list[Any] = []
        self._compiling = contextlib.ExitStack()

    @property
    def is_running(self) -> bool:
        return self._seeker.is_running

    def keep_arrays(self, fresh: Walk) -> None:
        """Call it before any rank begins a round, since ranks may share a mapped file."""
        room, numpy = KEPT_BYTES, sys.modules.get("numpy")
        if numpy is None:
            return
        for each in fresh.objects:
            if type(each) in (numpy.ndarray, numpy.memmap) and each.flags.writeable and each.nbytes <= room:
                room -= each.nbytes
                self._arrays.append((each, numpy.array(each)))

    def begin(self) -> None:
        """Call it at the first loop."""
        self._seeker.show_loops(self._rounds.guard_call)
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
        return self.is_running

    def _run(self, steps: int = 1, until: Site | None = None) -> None:
        self._lessons.keep(in_round=True)
        self._sandbox.begin_round()
        if (compiler := sys.modules.get("torch._dynamo.callback")) is not None and self._later is None:
            self._untrace_compiler(compiler.callback_handler)
        self._rounds.begin(steps, until)

    def _untrace_compiler(self, callbacks: Any) -> None:
        """A traced compiler takes several times as long."""
        begin, end = (lambda *_: self._engine.ours.__enter__()), (lambda *_: self._engine.ours.__exit__())
        self._compiling.callback(callbacks.remove_start_callback, callbacks.register_start_callback(begin))
        self._compiling.callback(callbacks.remove_end_callback, callbacks.register_end_callback(end))

    def stop(self) -> None:
        self._engine.ours.watch(None)
        with contextlib.suppress(ValueError):  # the program has reset the compiler
            self._compiling.close()

    # -- in a round ----------------------------------------------------------------------------------------------------

    def before_module(self, module: torch.nn.Module, frame: FrameType) -> None:
        self._rounds.before_module(module, frame)

    def at_forward(self, frame: FrameType, arguments: Arguments) -> None:
        self._sandbox.note_forward()
        if self._later is None:
            self._batches += leaves((*arguments[0], *arguments[1].values()), 3)
            self._contents.watch_sources(frame, arguments)

    def stepped(self) -> None:
        self.steps = self._engine.rounds.count
        self._rounds.stepped()

    def may_leave(self, site: Site) -> bool:
        """Return whether the program may leave this loop without arriving: it looks for its first step."""
        return self.is_running and bool(self.steps or site != self._captured.route.running[0])

    def _go_on(self, running: Sequence[tuple[FrameType, Running]]) -> bool:
        """See ``RoundRunner``."""
        with self._failing():
            self._sandbox.end_round()
            self._engine.count_evaluations(counts=self._captured.notes.evaluation_counts)
            made = self._stretch.end_step if self._stretch is not None else self._own_step
            is_same_round = self._later is None and self._has_own_model
            if self._later is None:
                self._later = self._lacking(running[-1][0])
            self._stretch = self._later.pop(0) if self._later else None
            if self._stretch is not None:
                self.writer, is_same_round = self._final.for_stretch(_Earlier(self._captured, self._stretch)), False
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
            if is_same_round and not self._has_own_model:
                for frame, each in running[:-1]:
                    self._final.take_items(frame, each.loop)
            return is_same_round

    def _is_in_captured_round(self, running: Sequence[tuple[FrameType, Running]], made: int) -> bool:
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
        mine = notes.learned.get(structure.BUILDING, "") if lacks else ""
        (packed,) = ranks.first_texts([mine], "stretches", is_patient=True)
        since = notes.learned.get(ROUND_BEGAN, 0) if self._has_own_model else 0
        return [each for each in structure.unpack(packed) if each.step >= since]

    def _finish(self) -> None:
        self._lessons.keep(in_round=False)
        for array, before in self._arrays:
            if array.shape == before.shape and array.tobytes() != before.tobytes():
                array[...] = before
        objects = self._engine.objects
        held = {f"{BESIDE}{at}": each for at, each in enumerate(objects.roots)}
        self._final.fill_in_place(list(_built(self._contents.walk(held, []), self._batches)))
        self.writer, self._arrays, self._batches = self._final, [], []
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
    return type(value) is torch.Tensor and value.layout is torch.strided


def _makes_model(captured: Captured) -> bool:
    """Return whether a loop, or the code between two loops, has made all parameters that are trained now."""
    graph, used = captured.graph, captured.notes.used["roots"]
    roots = [graph[0].parts()[f"{BESIDE}roots {at}"] for at, step in enumerate(used) if step >= captured.step - 1]
    waiting, parameters = [graph[part[0]] for part in roots], []
    for node in waiting:  # the list grows
        members = [(name, graph[part[0]]) for name, part in node.parts().items() if nodes.is_node(part)]
        waiting += [each for name, each in members if str(name)[0] == "/"]
        parameters += [each for name, each in members if str(name)[0] == "."]
    return bool(parameters) and all(each.first is None for each in parameters)


class _Earlier(Captured):
    """The variables at the beginning of a stretch. It has no tensors."""

    def __init__(self, later: Captured, stretch: Stretch) -> None:
        self.step, self.loaded = stretch.step, later.loaded
        self.notes = dataclasses.replace(later.notes, route=stretch.route, settings={}, taken=())
        self.graph, self.first = nodes.decode(stretch.graph), nodes.decode(stretch.first)

    def tensors(self) -> tuple[dict[str, torch.Tensor], dict[str, list[int]]]:
        return {}, {}
