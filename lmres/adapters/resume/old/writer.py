"""Continue from a snapshot of formats 1 to 4.

Such a snapshot was taken at the first training forward after its step. It has the program's plain values and tensors by
path (``paths``) and notes about its data loaders, but no record of its loops, and no counter of a library. So it is
restored at the first training forward of its loop (``phases``), into the loops that run there (``loops``).
Adapters compute their frameworks' counters from the step.

The body of the loop has run up to that forward as for the first step, and nothing shows what it would have done
otherwise. So the level is always ``state``, although most programs continue with the same bits. That
also holds under ``workers.resume: exact``, which stops only for new settings, as it did in those releases.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import itertools
import json
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

import torch
import xxhash
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils import _pytree as pytree

from lmres.adapters.capture import rng, upgrade
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.tensors import bits
from lmres.adapters.program import generators, tuning
from lmres.adapters.program.engine import Arguments, ProgramEngine
from lmres.adapters.program.loaders.mover import Mover
from lmres.adapters.program.loaders.passes import pass_of
from lmres.adapters.program.outputs import places
from lmres.adapters.program.registry import KINDS, ProgramObjects
from lmres.adapters.resume import restore
from lmres.adapters.resume.attempt import MAX_ITEMS_A_STEP, ResumeAttempt, VariableWriter
from lmres.adapters.resume.changes import Changes
from lmres.adapters.resume.old import loops as old_loops
from lmres.adapters.resume.old import paths
from lmres.adapters.resume.old.loops import SEQUENCES, ForLoop, for_loops, has_values, inside, move_loader
from lmres.adapters.resume.old.notes import IteratorNote, OldNotes, notes_of
from lmres.adapters.resume.old.paths import LIBRARY, Setter, read_path, running_in
from lmres.adapters.resume.old.phases import Phases, refuse
from lmres.adapters.resume.seeker import Seeker
from lmres.adapters.snapshots.contents import LEFT
from lmres.adapters.spi.framework import Counters
from lmres.adapters.spi.registry import used_frameworks
from lmres.adapters.variables.bytecode import flow_of
from lmres.adapters.variables.compare import VariableDifference
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.nodes import BESIDE, same
from lmres.adapters.variables.scopes import Scope
from lmres.adapters.variables.walk import Walk
from lmres.adapters.variables.write import TooShort
from lmres.errors import StateMismatch

HELD_BATCHES = 1024
"""The program may hold all batches of its first step when it begins the first forward."""
_ARGUMENT = "argument "
_PLAIN = (bool, int, float, str)
_attempts_at: dict[int, int] = {}
"""For each place of a forward outside of loops, the steps before the first one."""


class OldWriter(VariableWriter):
    """Writes the variables of formats 1 to 4. It is made at the first training forward in a loop."""

    def __init__(self, attempt: ResumeAttempt, frame: FrameType, changes: Changes) -> None:
        engine = attempt.engine
        captured = attempt.captured
        contents = attempt.contents
        old_loops.stop_tracing()
        self._is_others = attempt.is_shared or attempt.resharding is not None
        """Whether another rank has taken the snapshot."""
        super().__init__(captured, Mover(contents.passes, [], is_others=self._is_others))
        self._attempt = attempt
        self._engine = engine
        self._captured = captured
        self._notes = OldNotes.of(captured)
        self._differences = attempt.proof.findings.differences
        self._scopes = paths.old_scopes(frame)
        self._lent: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._stepped: set[int] = set()
        register_optimizer_step_post_hook(functools.partial(_after_step, self._lent, self._stepped))
        used = self._captured.notes.used["optimizers"]
        is_mid_round = captured.step > 1 and used.count(captured.step - 1) > 1
        self._early_steps = engine.attempts + 1 + used.count(captured.step) if is_mid_round else 0
        """With several optimizers the snapshot may be from the middle of a round, after so many of them had stepped."""
        first = json.loads(captured.note(upgrade.FIRST_VALUES))
        changed = self._notes.changed
        self._values = {path: first[path] for path in first.keys() - self._notes.gone} | changed
        self._phases = Phases(attempt, self._notes, first, self._values)
        self._steady = {
            path: then
            for path, then in self._values.items()
            if type(then) in _PLAIN and same(then, read_path(self._scopes, path))
        }
        self.at_set_up = [
            VariableDifference(path.partition(":")[2] or path, then, now, first.get(path, MISSING), path not in changed)
            for path, then in self._values.items()
            if type(then) in _PLAIN and type(now := read_path(self._scopes, path)) in _PLAIN and not same(then, now)
        ]
        self._settings = changes.settled(self.at_set_up, "setting")
        self.has_new_settings = bool(self._settings) and not changes.has_read_step(self.at_set_up)
        self.renames = places.renames(engine, {each.then: each.now for each in changes.settled(self.at_set_up, "name")})

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, moves: bool) -> None:
        attempt.contents.passes.hold(HELD_BATCHES)
        notes = OldNotes.of(attempt.captured)
        used = notes.recent_optimizers(attempt.captured.step)
        if moves and max(used, default=0) > len(used):  # optimizers have come and gone, as in a loop over folds
            old_loops.begin_at_rounds({path: then for path, then in notes.changed.items() if type(then) in _PLAIN})

    @classmethod
    def trains_without_loop(cls, engine: ProgramEngine, frame: FrameType) -> bool:
        """It does if ``map`` or a recursion makes the steps, or if the program is here again after a step."""
        place = engine.loops.place(frame)
        return bool(place.problem) or _attempts_at.setdefault(id(place), engine.attempts) < engine.attempts

    @classmethod
    def after_set_up(cls, attempt: ResumeAttempt, frame: FrameType, fresh: Walk, changes: Changes) -> OldWriter:
        return cls(attempt, frame, changes)

    def is_due(self, frame: FrameType, *, moves: bool) -> bool:
        """If the snapshot is of a later loop, leave the running ones."""
        phases = self._phases
        engine = self._engine
        if phases.is_leaving:
            return False
        self._scopes = paths.old_scopes(frame)
        is_sought = moves and not engine.loops.place(frame).problem
        ended = is_sought and phases.ended(self._scopes, has_new_settings=self.has_new_settings or self._is_others)
        if not ended:
            return engine.attempts >= self._early_steps
        if self._early_steps:
            refuse(self._captured.step, "it is of a later loop, and from between the steps of two optimizers")
        phases.leave(ended, self._scopes, frame)
        found = {kind: [MISSING] * len(self._captured.notes.used[kind]) for kind in KINDS}
        for at, root in self._counterparts("roots"):
            found["roots"][at] = root
        with contextlib.suppress(StateMismatch), rng.kept_rng():  # the code between the loops needs a trained model
            attempt = self._attempt
            restore.put(self._captured, found, attempt.contents, ProgramObjects(), {}, [], attempt.resharding)
        return False

    def may_step(self) -> bool:
        if self._phases.left:
            self._phases.stepped()
        return bool(self._phases.left) or self._engine.attempts <= self._early_steps

    def write(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> dict[str, Any]:
        self._phases.stop()
        loops = [loop for path, scope in self._with_generators() for loop in for_loops(path, scope)]
        values = (self._steady if self._phases.left else {}) | self._notes.changed
        running = [(path.rpartition(":")[2], scope.variables()) for path, scope in self._scopes.items() if scope.frame]
        frameworks = used_frameworks(self._engine.objects.roots)
        counters = self._counters([each.move_to(self._captured.step, running) for each in frameworks], moves)
        values |= {path: value for path, value in counters.variables.items() if path[0] == LIBRARY}
        for name, path in itertools.product(counters.variables, self._scopes):
            if path[0] == LIBRARY and name.startswith(f"{path.partition(':')[2]}."):
                values[f"{path}.{name.partition('.')[2]}"] = counters.variables[name]
        if moves:
            with rng.kept_rng():
                values |= self._move(loops, self._values | values, counters)
        self._write_variables(values, arguments)
        for each in frameworks:
            each.after_move(running)
        written: dict[str, object] = {LEFT: []}
        for kind in KINDS:
            written |= {f"{BESIDE}{kind} {at}": thing for at, thing in self._counterparts(kind)}
        optimizers = self._counterparts("optimizers")
        self.stepped = [at for at, each in optimizers if id(each) in self._stepped]
        if self._early_steps or self._phases.left:
            self._engine.count_evaluations(counts=False)
        return written

    def _counterparts(self, kind: str) -> Iterable[tuple[int, Any]]:
        """Pair the known objects with the captured ones that were used last: the others may have been garbage."""
        known = getattr(self._engine.objects, kind)
        here = list(known)
        used = self._captured.notes.used[kind]
        if kind == "roots" and not self._phases.left:  # the others have not been called yet, and are searched for
            classes = [each["class"] for each in self._captured.loaded.meta[kind]]
            first = [at for at, step in enumerate(used) if step >= self._captured.step - 1][:1]
            return [(at, here[0]) for at in first if classes[at] == class_name(here[0]) and len(here) == 1]
        numbers = [number for number, _ in self._notes.living[kind]]
        if len(here) > len(used) or kind == "roots":
            return [(numbers.index(n), each) for n, _, each in known.all() if n in numbers]
        return zip(sorted(sorted(range(len(used)), key=used.__getitem__)[len(used) - len(here) :]), here, strict=True)

    def own_generators(self) -> list[Callable[[], object]]:
        if not self._attempt.is_shared:
            return []
        return generators.kept_by_rank(self._attempt.contents.set_up.generators, self._notes.first_generators)

    def check(self, frame: FrameType, arguments: Arguments | None, *, moves: bool) -> None:
        is_compared = self.has_new_settings and not self._is_others  # much follows from the rank
        self._differences += [*self.mover.differences, *map(str, self._settings if is_compared else ())]
        wrapped = (each for root in self._engine.objects.roots for each in root.modules())
        if any(isinstance(each, DistributedDataParallel) and each.process_group.size() > 2 for each in wrapped):
            self._differences.append("the state lacks the order of DDP's buckets, so the last bits may differ")
        if self._notes.may_lack_tensors:
            self._differences.append("that release left out the tensors under keys that are no texts or numbers")
        self._differences += [f"one round of the ended loop {each} has run again" for each in self._phases.left]
        if moves and (problem := self._engine.loops.place(frame).problem):
            self._differences.append(f"{problem}, so the program may make more steps")
        self._differences.append(self._captured.notes.unsought)
        built = tuning.changes(self._captured.notes.set_up.built, self._attempt.contents.set_up.built)
        if not is_compared and not built:
            self._attempt.proof.allow_lower_level()  # else no job with the policy ``exact`` could upgrade

    # -- loops ---------------------------------------------------------------------------------------------------------

    def _with_generators(self) -> Iterator[tuple[str, Scope]]:
        yield from self._scopes.items()
        for path in dict.fromkeys(path[: path.rindex(">.") + 1] for path in self._values if ">." in path):
            if path not in self._scopes and type(scope := read_path(self._scopes, path)) is Scope:
                yield path, scope

    def _counters(self, found: list[Counters], moves: bool) -> Counters:
        in_loops = [path for path, scope in self._scopes.items() if scope.is_in_loop]
        if moves and in_loops[:1] and in_loops[0][0] == LIBRARY and not any(each.is_of_loop for each in found):
            lacks = f"lacks the counters of the loop in {in_loops[0].partition(':')[2]}"
            if any(path[0] != LIBRARY for path in in_loops):  # it may only be a launcher
                found.append(Counters(lost=f"the state {lacks}, so it may make more steps"))
            else:
                computed = old_loops.library_counters(self._scopes, self._captured, self._attempt.contents.passes)
                found.append(computed or refuse(self._captured.step, f"it {lacks}, which would begin again"))
        self._differences += [each.lost for each in found if each.lost]
        return next((each for each in found if each.is_of_loop), Counters())

    def _move(self, loops: list[ForLoop], values: Mapping[str, Any], counters: Counters) -> dict[str, Any]:
        """Move all iterators. Return the new values of the loops' targets, by path."""
        moved = self._move_loaders(values, counters)
        targets = dict[str, Any]()
        limit = MAX_ITEMS_A_STEP * (self._captured.step + 1)
        for loop in loops:
            goals = {name: values[path] for name in loop.names if (path := f"{loop.path}.{name}") in values}
            goals = {name: then for name, then in goals.items() if type(then) in _PLAIN}
            batches = [moved.get(id(each), 0) for each in loop.parts if pass_of(each) is not None]
            is_found = True
            if batches:
                is_found = loop.count_on(goals, batches[0])
            elif goals or (loop.path[0] != LIBRARY and type(loop.parts[0]) in SEQUENCES):
                held = [loop.scope.variables().get(name) for name in loop.names]
                is_there = functools.partial(self._has_batch, loop.names)
                if goals:
                    loop.renew(self._notes.changed)
                    is_there = functools.partial(has_values, goals)
                found = loop.take_until(is_there, limit) if goals or _tensors(held) else {}
                if found is None and goals and loop is loops[0]:
                    raise TooShort(f"its loop '{loop.text}' does not reach {goals}")
                if loop is loops[-1] and found:
                    self._lend(held, [found.get(name) for name in loop.names])
                is_found = bool(found)
                goals = (found or {}) | goals
            targets |= {f"{loop.path}.{name}": value for name, value in goals.items()}
            if not is_found:
                self._differences.append(f"the state lacks the place or the order of the loop '{loop.text}'")
        return targets

    def _move_loaders(self, values: Mapping[str, Any], counters: Counters) -> dict[int, int]:
        """Return by how many batches each iterator has moved, by its id."""
        notes = notes_of(self._captured)
        named = [then for path, then in values.items() if path.lower().endswith("epoch") and type(then) is int]
        sets_epoch = any("set_epoch" in s.frame.f_code.co_names for _, s in self._with_generators() if s.frame)
        if counters.epoch is not None:
            epochs = [counters.epoch]
        elif sets_epoch:
            epochs = named
        else:
            epochs = []
        here = [(each, mine) for each in self._attempt.contents.passes if (mine := pass_of(each)) and not mine.is_over]
        cycles = [each for each in gc.get_objects() if type(each) is itertools.cycle]
        counts = [then for then in values.values() if type(then) is int and 0 <= then <= self._captured.step]
        moved = {}
        for iterator, mine in here:
            if cycle := next((each for each in cycles if iterator in inside(each)), None):
                self._lend(list(mine.batches), list(mine.batches))
                moved[id(iterator)] = self._move_cycle(cycle, mine.length)
                continue
            alike = [each for each in notes if each.length == mine.length]
            if not alike and len(notes) == len(here):  # the lengths may be unknown
                alike = notes[:1]
            note = min(alike, key=lambda each: each.loader, default=None)
            if note is not None:
                notes.remove(note)
            elif counters.batches is not None or counters.steps is not None:
                note = IteratorNote(mine.delivered * ((counters.steps or 0) + 1), ())
            if note is not None and not mine.is_in_thread:
                before = counters.batches if len(here) == 1 else None
                moved[id(iterator)] = move_loader(
                    self.mover, iterator, note, epochs, counts, before=before, is_others=self._is_others
                )
            else:
                self._differences.append("the data order differs: the state lacks the place of a data loader")
        return moved

    def _move_cycle(self, cycle: Iterator[object], length: int) -> int:
        """An ``itertools.cycle`` has no notes, so a step counts as one batch. Return by how many it has moved."""
        step = self._captured.step
        last = deque(itertools.islice(cycle, (step - 1) % length + 1 if length else step), maxlen=1)
        if not self._has_batch(["batch"], {"batch": list(last)}):
            self._differences.append("the data may differ: the state lacks the batches that itertools.cycle had kept")
        return step

    def _has_batch(self, names: list[str], found: Mapping[str, object]) -> bool:
        """Return whether the largest tensor in these variables was captured."""
        mine = max(_tensors([found.get(name) for name in names]), key=torch.numel, default=None)
        stored = map(self._tensor, self._notes.tensors)
        return mine is not None and any(
            each.dtype == mine.dtype and torch.equal(bits(each), bits(mine.cpu())) for each in stored
        )

    # -- variables -----------------------------------------------------------------------------------------------------

    def _write_variables(self, values: Mapping[str, object], arguments: Arguments | None) -> None:
        notes = self._notes
        assigned = paths.assigned_in(running_in(self._scopes))
        scopes = list(self._scopes.values())
        called = list(itertools.dropwhile(lambda each: not each.is_in_loop, scopes))[1:]
        held = [each.variables() for each in called if each.frame is not None]
        passing = set(map(id, _tensors([arguments, held, [read_path(self._scopes, each) for each in assigned]])))
        setters: dict[str, Setter] = {path: functools.partial(self._plain, then) for path, then in values.items()}
        setters |= {path: functools.partial(self._put_tensor, path, passing) for path in notes.tensors}
        of_torch = zip(notes.generators, self._captured.loaded.meta["generators"], strict=True)
        for path, state in (*notes.python_generators.items(), *of_torch):
            setters[path] = functools.partial(self._put_generator, path, state)
        for at, leaf in enumerate(pytree.tree_leaves(arguments)):
            if setters.pop(f"{_ARGUMENT}{at}", None) and not self._is_others:
                self._lend(leaf, self._tensor(f"{_ARGUMENT}{at}"))
        lost = {
            paths.variable(path) for path in paths.write_paths(self._scopes, setters, assigned) if path[0] != LIBRARY
        }
        for path, _, frame in running_in(self._scopes):  # the present values of these are never read
            lost -= {f"{path}.{name}" for name in flow_of(frame.f_code).variables(frame.f_lasti)[1]}
        names = sorted(each.partition(":")[2] or each for each in lost)
        self._differences += [f"{name} could not be restored" for name in names]

    def _plain(self, then: Any, now: Any) -> object:
        for old, new in self.renames.items() if type(then) is str else ():
            then = then.replace(old, new)
        if any(_tensors(then)):
            return then
        return paths.plain(then, now)

    def _tensor(self, path: str) -> torch.Tensor:
        return self._captured.loaded.tensors[self._captured.items[path]]

    def _put_tensor(self, path: str, passing: set[int], now: Any) -> object:
        """What passes through the loop gets new memory, since its own may be that of a data set. With another rank's
        state it is this rank's data, and stays."""
        then = self._tensor(path)
        resharding = self._attempt.resharding
        shape, dtype = self._notes.tensors[path]
        parameters = (each for root in self._engine.objects.roots for each in root.parameters())
        if type(now).__name__ == "ndarray":
            samples = json.loads(self._captured.note(upgrade.FIRST_SAMPLES))
            if xxhash.xxh3_64_hexdigest(then.numpy().tobytes()) == samples.get(path):  # it is a setting
                return now
            if now.base is not None or now.shape != then.shape or not now.flags.writeable:
                return now if self._is_others else then.numpy().copy()
            now[...] = then.numpy()
            return now
        if not isinstance(now, torch.Tensor):
            is_free = type(now) in (int, float) or ((now is None or now is MISSING) and path[0] != LIBRARY)
            device = next(parameters, torch.empty(0)).device  # the snapshot lacks it, but most are with the model
            if is_free and list(then.shape) == shape:
                return then.to(device, copy=True)
            return MISSING
        is_plain = type(now) is torch.Tensor
        has_moved = is_plain and now._base is not None and now.storage_offset() != self._notes.offsets.get(path, 0)
        if is_plain and (id(now) in passing or has_moved or (list(now.shape), str(now.dtype)) != (shape, dtype)):
            if not self._is_others or not then.dim():
                now.data = then.to(now.device, copy=True)
            return now
        if resharding is not None:
            item = self._captured.items[path]
            is_shard = resharding.is_like_parameter(item) and not resharding.has_donors_boxes(list(parameters))
            if is_shard or not resharding.fits(item, now):
                return MISSING
        self.shards[path] = now.detach()
        return now

    def _put_generator(self, path: str, state: Any, now: Any) -> object:
        if not rng.is_generator(now):
            return MISSING
        first = self._notes.first_generators
        if self._attempt.is_shared and generators.digests(generators.states({path: now}))[path] != first.get(path):
            return now  # it is seeded by the rank
        if isinstance(now, torch.Generator):
            now.set_state(self._captured.loaded.tensors[state[1]].clone())
        else:
            rng.set_state_of(now, state)
        return now

    def _lend(self, batch: object, right: object) -> None:
        """Give the tensors of a batch other values until the next step. They may be those of a data set."""
        for old, new in zip(_tensors(batch), _tensors(right), strict=False):
            if type(old) is torch.Tensor and old.dtype == new.dtype:
                self._lent.append((old, old.data))
                old.data = new.detach().to(old.device, copy=True)


def _after_step(
    lent: list[tuple[torch.Tensor, torch.Tensor]], stepped: set[int], optimizer: object, *_: object
) -> None:
    stepped.add(id(optimizer))
    while lent:
        tensor, own = lent.pop()
        tensor.data = own


def _tensors(value: object) -> list[torch.Tensor]:
    return [each for each in pytree.tree_leaves(value) if isinstance(each, torch.Tensor)]
