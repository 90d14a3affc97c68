"""The variable writer for legacy snapshots (formats 1 to 4).

A legacy snapshot was taken at the first training forward pass after its step. It stores the program's plain values and
tensors by path (``paths``) and the state of its data loaders, but no call path and no library counters. It is therefore
restored at the first training forward pass of its loop (``phases``), and the loops that are running there are advanced
(``loops``). The counters of training frameworks are computed from the step (``frameworks``).

Up to that forward pass, the loop body has run as for the first step, and it is unknown what it would have done at the
restored step. The resume level is therefore always ``state``, although most programs continue bit for bit. This also
applies under ``recovery.accept: exact``, which only fails for changed settings, as in the releases that wrote these
formats.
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

from lmres.adapters.capture import rng, rng_seeds
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.program import class_name
from lmres.adapters.capture.tensors import view_as_bits
from lmres.adapters.loaders.mover import LoaderRestorer
from lmres.adapters.loaders.passes import get_loader_pass
from lmres.adapters.spi.registry import used_frameworks
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.steps.registry import REGISTRY_NAMES, ProgramObjects
from lmres.adapters.variables.bytecode import control_flow
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, same_value
from lmres.adapters.variables.scopes import Scope
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.write import TooShort
from lmres.autoresume.program import hyperparameters
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.outputs import places
from lmres.autoresume.resume.attempt import MAX_ITEMS_PER_STEP, ResumeAttempt, VariableWriter
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.restoring import restore
from lmres.autoresume.resume.seeking.seeker import Seeker
from lmres.autoresume.snapshots.contents import ENDED_LOOPS_ROOT
from lmres.errors import StateMismatch
from lmres.migrations.legacy import conversion, paths
from lmres.migrations.legacy import loops as old_loops
from lmres.migrations.legacy.frameworks import Counters, after_move, move_to
from lmres.migrations.legacy.loops import (
    SEQUENCE_ITERATORS,
    ForLoop,
    for_loops,
    has_values,
    move_loader,
    nested_iterators,
)
from lmres.migrations.legacy.notes import LegacyIteratorState, LegacyMetadata, iterator_states
from lmres.migrations.legacy.paths import Setter, in_library, read_path, running_functions
from lmres.migrations.legacy.phases import PhaseSkipper, refuse_resume

HELD_BATCHES = 1024
"""Number of delivered batches to retain. The program may fetch all batches of a step before its first forward pass."""
_ARGUMENT = "argument "
_PLAIN = (bool, int, float, str)
_attempts_by_location: dict[int, int] = {}
"""For each call site of a forward pass outside any loop, the number of steps before its first visit."""


class LegacyWriter(VariableWriter):
    """Writes the variables of a legacy snapshot. It is created at the first training forward pass in a loop."""

    def __init__(self, attempt: ResumeAttempt, frame: FrameType, changes: SetupChanges) -> None:
        engine = attempt.engine
        captured = attempt.captured
        contents = attempt.contents
        old_loops.stop_tracing()
        self._from_other_rank = attempt.is_snapshot_shared or attempt.resharding is not None
        """Whether another rank has taken the snapshot."""
        super().__init__(captured, LoaderRestorer(contents.passes, [], from_other_rank=self._from_other_rank))
        self._attempt = attempt
        self._engine = engine
        self._captured = captured
        self._notes = LegacyMetadata.from_snapshot(captured)
        self._differences = attempt.verifier.findings.differences
        self._scopes = paths.legacy_scopes(frame)
        self._overridden: list[tuple[torch.Tensor, torch.Tensor]] = []
        self._stepped: set[int] = set()
        register_optimizer_step_post_hook(functools.partial(_after_step, self._overridden, self._stepped))

        last_steps = self._captured.metadata.used["optimizers"]
        self._early_steps = 0
        """The step count to reach before the restore, if the snapshot was taken between two optimizers' steps."""
        if captured.step > 1 and last_steps.count(captured.step - 1) > 1:
            self._early_steps = engine.attempts + 1 + last_steps.count(captured.step)

        initial = json.loads(captured.read_blob(conversion.BASELINE_VALUES))
        changed = self._notes.changed
        self._values = {path: initial[path] for path in initial.keys() - self._notes.gone} | changed
        self._phases = PhaseSkipper(attempt, self._notes, initial, self._values)

        self._unchanged_values: dict[str, Any] = {}
        differences = []
        for path, saved in self._values.items():
            if type(saved) not in _PLAIN:
                continue
            live = read_path(self._scopes, path)
            if same_value(saved, live):
                self._unchanged_values[path] = saved
            elif type(live) in _PLAIN:
                name = path.partition(":")[2] or path
                differences.append(
                    VariableDifference(name, saved, live, initial.get(path, MISSING), path not in changed)
                )
        self.setup_differences = differences

        self._settings = changes.select(self.setup_differences, "setting")
        self.has_new_settings = bool(self._settings) and not changes.has_read_resume_step(self.setup_differences)
        new_names = {change.saved: change.live for change in changes.select(self.setup_differences, "name")}
        self.renames = places.find_moved_paths(engine, new_names)

    @classmethod
    def prepare(cls, attempt: ResumeAttempt, seeker: Seeker, *, move_iterators: bool) -> None:
        attempt.contents.passes.retain_batches(HELD_BATCHES)
        notes = LegacyMetadata.from_snapshot(attempt.captured)
        recent = notes.recent_optimizers(attempt.captured.step)
        # A number above the count means that optimizers were replaced, as in a loop over folds.
        if move_iterators and max(recent, default=0) > len(recent):
            old_loops.start_at_saved_iterations(
                {path: value for path, value in notes.changed.items() if type(value) in _PLAIN}
            )

    @classmethod
    def trains_without_loop(cls, engine: ProgramEngine, frame: FrameType) -> bool:
        """Return whether ``map`` or recursion drives the steps, or the program is back at this call after a step."""
        place = engine.loops.inspect_stack(frame)
        if place.problem:
            return True
        attempts_at_first_visit = _attempts_by_location.setdefault(id(place), engine.attempts)
        return attempts_at_first_visit < engine.attempts

    @classmethod
    def after_setup(
        cls, attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult, changes: SetupChanges
    ) -> LegacyWriter:
        """Create the writer at the end of the setup.

        Args:
            attempt: The current resume attempt.
            frame: The program's innermost frame, from which the legacy paths are resolved.
            setup_walk: Unused, because a legacy snapshot has no object graph.
            changes: Classifies the differences from the captured setup.
        """
        return cls(attempt, frame, changes)

    def is_restore_point(self, frame: FrameType, *, move_iterators: bool) -> bool:
        """Return whether to restore at this forward pass. Skip the running loops if the snapshot is of a later loop."""
        phases = self._phases
        engine = self._engine
        if phases.is_leaving:
            return False
        self._scopes = paths.legacy_scopes(frame)
        ended = 0
        if move_iterators and not engine.loops.inspect_stack(frame).problem:
            ended = phases.count_finished_loops(
                self._scopes, has_new_settings=self.has_new_settings or self._from_other_rank
            )
        if not ended:
            return engine.attempts >= self._early_steps
        if self._early_steps:
            refuse_resume(
                self._captured.step, "it belongs to a later loop and was taken between the steps of two optimizers"
            )

        phases.skip_loops(ended, self._scopes, frame)
        objects = {kind: [MISSING] * len(self._captured.metadata.used[kind]) for kind in REGISTRY_NAMES}
        for index, root in self._match_objects("roots"):
            objects["roots"][index] = root
        with contextlib.suppress(StateMismatch), rng.preserve_rng():  # the code between the loops needs a trained model
            attempt = self._attempt
            restore.load_state(
                self._captured, LegacyWriter, objects, attempt.contents, ProgramObjects(), {}, [], attempt.resharding
            )
        return False

    def may_step(self) -> bool:
        if self._phases.skipped_loops:
            self._phases.on_step()
        return bool(self._phases.skipped_loops) or self._engine.attempts <= self._early_steps

    def write(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> dict[str, Any]:
        self._phases.stop()
        loops = [loop for path, scope in self._scopes_and_generators() for loop in for_loops(path, scope)]
        values = dict(self._notes.changed)
        if self._phases.skipped_loops:
            values = self._unchanged_values | values

        running = [(path.rpartition(":")[2], scope.variables()) for path, scope in self._scopes.items() if scope.frame]
        frameworks = used_frameworks(self._engine.objects.roots)
        counters = self._choose_counters(
            [move_to(framework, self._captured.step, running) for framework in frameworks], move_iterators
        )
        values |= {path: value for path, value in counters.variables.items() if in_library(path)}
        for name, path in itertools.product(counters.variables, self._scopes):
            function = path.partition(":")[2]
            if in_library(path) and name.startswith(f"{function}."):
                variable = name.partition(".")[2]
                values[f"{path}.{variable}"] = counters.variables[name]

        if move_iterators:
            with rng.preserve_rng():
                values |= self._move_loops(loops, self._values | values, counters)
        self._write_variables(values, arguments)
        for framework in frameworks:
            after_move(framework, running)

        written: dict[str, object] = {ENDED_LOOPS_ROOT: []}
        for kind in REGISTRY_NAMES:
            written |= {f"{SYNTHETIC_PREFIX}{kind} {index}": instance for index, instance in self._match_objects(kind)}
        optimizers = self._match_objects("optimizers")
        self.stepped_optimizers = [index for index, optimizer in optimizers if id(optimizer) in self._stepped]
        if self._early_steps or self._phases.skipped_loops:
            self._engine.set_eval_is_training(enabled=False)
        return written

    def _match_objects(self, kind: str) -> Iterable[tuple[int, Any]]:
        """Return (captured index, live object) pairs for one kind of training object.

        The most recently used captured objects are preferred, because the others may have been uncollected garbage.
        """
        tracked = getattr(self._engine.objects, kind)
        live = list(tracked)
        last_steps = self._captured.metadata.used[kind]
        # Match only the first model. The others have not been called yet, so the restore searches the heap for them.
        if kind == "roots" and not self._phases.skipped_loops:
            classes = [entry["class"] for entry in self._captured.loaded.meta[kind]]
            recent = next((index for index, step in enumerate(last_steps) if step >= self._captured.step - 1), None)
            if recent is not None and classes[recent] == class_name(live[0]) and len(live) == 1:
                return [(recent, live[0])]
            return []

        numbers = [number for number, _ in self._notes.living[kind]]
        if len(live) > len(last_steps) or kind == "roots":
            return [(numbers.index(number), obj) for number, _, obj in tracked.entries() if number in numbers]
        by_last_use = sorted(range(len(last_steps)), key=last_steps.__getitem__)
        most_recent = by_last_use[len(last_steps) - len(live) :]
        return zip(sorted(most_recent), live, strict=True)

    def save_rank_local_rng(self) -> list[Callable[[], object]]:
        if not self._attempt.is_snapshot_shared:
            return []
        return rng_seeds.rank_local_restorers(
            self._attempt.contents.setup_metadata.generators, self._notes.first_generators
        )

    def check(self, frame: FrameType, arguments: ForwardArguments | None, *, move_iterators: bool) -> None:
        reports_settings = self.has_new_settings and not self._from_other_rank  # many values depend on the rank
        self._differences += self.mover.differences
        if reports_settings:
            self._differences += map(str, self._settings)

        modules = (module for root in self._engine.objects.roots for module in root.modules())
        if any(isinstance(module, DistributedDataParallel) and module.process_group.size() > 2 for module in modules):
            self._differences.append("the state lacks the order of DDP's buckets, so the last bits may differ")
        if self._notes.may_lack_tensors:
            self._differences.append(
                "an older lmres version saved this state and omitted tensors whose dict keys are not strings or numbers"
            )
        self._differences += [
            f"one iteration of the finished loop {loop} was run again" for loop in self._phases.skipped_loops
        ]
        if move_iterators:
            problem = self._engine.loops.inspect_stack(frame).problem
            if problem:
                self._differences.append(f"{problem}, so the program may run more steps than intended")
        self._differences.append(str(self._captured.metadata.unsought))

        hyperparameter_changes = hyperparameters.diff_settings(
            self._captured.metadata.set_up.built, self._attempt.contents.setup_metadata.built
        )
        verifier = self._attempt.verifier
        if verifier.accept != "exact" or not (reports_settings or hyperparameter_changes):
            verifier.accept = "any"  # otherwise the run could not upgrade lmres

    # -- loops ---------------------------------------------------------------------------------------------------------

    def _scopes_and_generators(self) -> Iterator[tuple[str, Scope]]:
        """Yield the path and scope of each function and module, and of each generator that has saved variables."""
        yield from self._scopes.items()
        generator_paths = (path[: path.rindex(">.") + 1] for path in self._values if ">." in path)
        for path in dict.fromkeys(generator_paths):
            if path not in self._scopes:
                scope = read_path(self._scopes, path)
                if type(scope) is Scope:
                    yield path, scope

    def _choose_counters(self, candidates: list[Counters], moves: bool) -> Counters:
        """Return the counters of the framework that runs the loop, and infer them for a library without an adapter."""
        in_loops = [path for path, scope in self._scopes.items() if scope.is_in_loop]
        if moves and in_loops and in_library(in_loops[0]) and not any(counters.is_of_loop for counters in candidates):
            function = in_loops[0].partition(":")[2]
            lacks = f"lacks the counters of the loop in {function}"
            if not all(map(in_library, in_loops)):  # the library may only be a launcher
                candidates.append(Counters(lost=f"the state {lacks}, so the program may run more steps than intended"))
            else:
                computed = old_loops.library_counters(self._scopes, self._captured, self._attempt.contents.passes)
                if computed is None:
                    refuse_resume(self._captured.step, f"it {lacks}, which would restart from the beginning")
                candidates.append(computed)

        self._differences += [counters.lost for counters in candidates if counters.lost]
        return next((counters for counters in candidates if counters.is_of_loop), Counters())

    def _move_loops(self, loops: list[ForLoop], values: Mapping[str, Any], counters: Counters) -> dict[str, Any]:
        """Move all iterators to their saved positions. Return the new values of the loop variables, by path."""
        moved = self._move_loaders(values, counters)
        targets = dict[str, Any]()
        limit = MAX_ITEMS_PER_STEP * (self._captured.step + 1)
        for loop in loops:
            saved_values = loop.select_values(loop.names, values)
            saved_values = {name: saved for name, saved in saved_values.items() if type(saved) in _PLAIN}
            batches = [
                moved.get(id(iterator), 0) for iterator in loop.iterators if get_loader_pass(iterator) is not None
            ]
            is_restored = True
            if batches:
                is_restored = loop.advance_counters(saved_values, batches[0])
            elif saved_values or (not in_library(loop.path) and type(loop.iterators[0]) in SEQUENCE_ITERATORS):
                live_values = [loop.scope.variables().get(name) for name in loop.names]
                is_target = functools.partial(self._has_batch, loop.names)
                if saved_values:
                    loop.rebuild_range(self._notes.changed)
                    is_target = functools.partial(has_values, saved_values)

                reached: dict[str, Any] | None = {}
                if saved_values or _tensors(live_values):
                    reached = loop.advance_until(is_target, limit)
                if reached is None and saved_values and loop is loops[0]:
                    raise TooShort(f"its loop '{loop.text}' does not reach {saved_values}")
                if loop is loops[-1] and reached:
                    self._override_until_step(live_values, [reached.get(name) for name in loop.names])
                is_restored = bool(reached)
                saved_values = (reached or {}) | saved_values

            targets |= {f"{loop.path}.{name}": value for name, value in saved_values.items()}
            if not is_restored:
                self._differences.append(
                    f"the state lacks the position or the order of the loop '{loop.text}', so its data may differ"
                )
        return targets

    def _move_loaders(self, values: Mapping[str, Any], counters: Counters) -> dict[int, int]:
        """Move the active DataLoader iterators. Return by how many batches each has moved, by the iterator's id."""
        notes = iterator_states(self._captured)
        epoch_values = [
            value for path, value in values.items() if path.lower().endswith("epoch") and type(value) is int
        ]
        sets_epoch = any(
            "set_epoch" in scope.frame.f_code.co_names for _, scope in self._scopes_and_generators() if scope.frame
        )
        if counters.epoch is not None:
            epochs = [counters.epoch]
        elif sets_epoch:
            epochs = epoch_values
        else:
            epochs = []

        active = []
        for iterator in self._attempt.contents.passes:
            loader_pass = get_loader_pass(iterator)
            if loader_pass is not None and not loader_pass.is_over:
                active.append((iterator, loader_pass))
        cycles = [candidate for candidate in gc.get_objects() if type(candidate) is itertools.cycle]
        counts = [value for value in values.values() if type(value) is int and 0 <= value <= self._captured.step]

        moved = {}
        for iterator, loader_pass in active:
            cycle = next((candidate for candidate in cycles if iterator in nested_iterators(candidate)), None)
            if cycle is not None:
                self._override_until_step(list(loader_pass.batches), list(loader_pass.batches))
                moved[id(iterator)] = self._move_cycle(cycle, loader_pass.length)
                continue

            matching = [note for note in notes if note.length == loader_pass.length]
            if not matching and len(notes) == len(active):  # the lengths may be unknown
                matching = notes[:1]
            note = min(matching, key=lambda candidate: candidate.loader, default=None)
            if note is not None:
                notes.remove(note)
            elif counters.batches is not None or counters.steps is not None:
                note = LegacyIteratorState(loader_pass.delivered * ((counters.steps or 0) + 1), ())

            if note is not None and not loader_pass.is_in_thread:
                position = counters.batches if len(active) == 1 else None
                moved[id(iterator)] = move_loader(
                    self.mover,
                    iterator,
                    note,
                    epochs,
                    counts,
                    batches_before_step=position,
                    from_other_rank=self._from_other_rank,
                )
            else:
                self._differences.append("the data order differs: the state lacks the position of a data loader")
        return moved

    def _move_cycle(self, cycle: Iterator[object], length: int) -> int:
        """Advance an ``itertools.cycle`` over a data loader, and return by how many batches it has moved.

        The snapshot has no position for a cycle, so each step is assumed to take one batch.
        """
        step = self._captured.step
        count = step
        if length:
            count = (step - 1) % length + 1
        last = deque(itertools.islice(cycle, count), maxlen=1)
        if not self._has_batch(["batch"], {"batch": list(last)}):
            self._differences.append("the data may differ: the state lacks the batches that itertools.cycle had cached")
        return step

    def _has_batch(self, names: list[str], variables: Mapping[str, object]) -> bool:
        """Return whether the largest tensor in the named variables equals a tensor in the snapshot."""
        largest = max(_tensors([variables.get(name) for name in names]), key=torch.numel, default=None)
        if largest is None:
            return False
        stored = map(self._saved_tensor, self._notes.tensors)
        return any(
            saved.dtype == largest.dtype and torch.equal(view_as_bits(saved), view_as_bits(largest.cpu()))
            for saved in stored
        )

    # -- variables -----------------------------------------------------------------------------------------------------

    def _write_variables(self, values: Mapping[str, object], arguments: ForwardArguments | None) -> None:
        """Write the plain values, tensors and RNG states, and report the variables that could not be restored."""
        notes = self._notes
        assigned = paths.loop_variable_paths(running_functions(self._scopes))
        scopes = list(self._scopes.values())
        callees = list(itertools.dropwhile(lambda scope: not scope.is_in_loop, scopes))[1:]
        callee_variables = [scope.variables() for scope in callees if scope.frame is not None]
        loop_values = [read_path(self._scopes, path) for path in assigned]
        batch_tensor_ids = set(map(id, _tensors([arguments, callee_variables, loop_values])))
        del loop_values  # do not keep the replaced tensors alive

        setters: dict[str, Setter] = {
            path: functools.partial(self._restore_plain, saved) for path, saved in values.items()
        }
        setters |= {path: functools.partial(self._restore_tensor, path, batch_tensor_ids) for path in notes.tensors}
        torch_generators = zip(notes.generators, self._captured.loaded.meta["generators"], strict=True)
        for path, state in (*notes.python_generators.items(), *torch_generators):
            setters[path] = functools.partial(self._restore_generator, path, state)
        for index, leaf in enumerate(pytree.tree_leaves(arguments)):
            path = f"{_ARGUMENT}{index}"
            setter = setters.pop(path, None)
            if setter is not None and not self._from_other_rank:
                self._override_until_step(leaf, self._saved_tensor(path))

        unrestored = paths.write_paths(self._scopes, setters, assigned)
        lost = {paths.variable_path(path) for path in unrestored if not in_library(path)}
        for path, _, frame in running_functions(self._scopes):  # ignore variables whose values are never read again
            _, dead = control_flow(frame.f_code).assigned_and_dead(frame.f_lasti)
            lost -= {f"{path}.{name}" for name in dead}
        names = sorted(path.partition(":")[2] or path for path in lost)
        self._differences += [f"{name} could not be restored" for name in names]

    def _restore_plain(self, saved: Any, live: Any) -> object:
        if type(saved) is str:
            for old, new in self.renames.items():
                saved = saved.replace(old, new)
        if any(_tensors(saved)):
            return saved
        return paths.restore_plain(saved, live)

    def _saved_tensor(self, path: str) -> torch.Tensor:
        return self._captured.loaded.tensors[self._captured.item_names[path]]

    def _restore_tensor(self, path: str, batch_tensor_ids: set[int], live: Any) -> object:
        """Restore the tensor or array at ``path``. Return the value to assign, or ``MISSING``.

        A batch tensor gets new memory, because it may share its memory with a dataset. If the snapshot is from another
        rank, a batch is this rank's data and is kept.
        """
        saved = self._saved_tensor(path)
        resharding = self._attempt.resharding
        shape, dtype = self._notes.tensors[path]
        parameters = (parameter for root in self._engine.objects.roots for parameter in root.parameters())
        if type(live).__name__ == "ndarray":
            return self._restore_array(path, saved.numpy(), live)
        if not isinstance(live, torch.Tensor):
            can_replace = type(live) in (int, float) or ((live is None or live is MISSING) and not in_library(path))
            # The snapshot does not record the device, but most tensors are on the model's device.
            device = next(parameters, torch.empty(0)).device
            if can_replace and list(saved.shape) == shape:
                return saved.to(device, copy=True)
            return MISSING

        is_plain = type(live) is torch.Tensor
        has_moved = is_plain and live._base is not None and live.storage_offset() != self._notes.offsets.get(path, 0)
        if is_plain and (
            id(live) in batch_tensor_ids or has_moved or (list(live.shape), str(live.dtype)) != (shape, dtype)
        ):
            if not self._from_other_rank or not saved.dim():
                live.data = saved.to(live.device, copy=True)
            return live

        if resharding is not None:
            item = self._captured.item_names[path]
            is_shard = resharding.has_shard_shape(item) and not resharding.has_same_shards_as_donor(list(parameters))
            if is_shard or not resharding.can_fill(item, live):
                return MISSING
        self.shards[path] = live.detach()
        return live

    def _restore_array(self, path: str, saved: Any, live: Any) -> object:
        setup_digests = json.loads(self._captured.read_blob(conversion.BASELINE_SAMPLES))
        if xxhash.xxh3_64_hexdigest(saved.tobytes()) == setup_digests.get(path):  # unchanged, so it is a setting
            return live
        if live.base is None and live.shape == saved.shape and live.flags.writeable:
            live[...] = saved
            return live
        if self._from_other_rank:
            return live
        return saved.copy()

    def _restore_generator(self, path: str, state: Any, live: Any) -> object:
        if not rng.is_generator(live):
            return MISSING
        if self._attempt.is_snapshot_shared:
            digests = rng_seeds.state_digests(rng_seeds.collect_states({path: live}))
            if digests[path] != self._notes.first_generators.get(path):
                return live  # this RNG has a rank-specific seed
        if isinstance(live, torch.Generator):
            tensor_name = state[1]
            live.set_state(self._captured.loaded.tensors[tensor_name].clone())
        else:
            rng.set_generator_state(live, state)
        return live

    def _override_until_step(self, batch: object, replacement: object) -> None:
        """Swap the data of a batch's tensors, but only until the next step, because they may belong to a dataset."""
        for old, new in zip(_tensors(batch), _tensors(replacement), strict=False):
            if type(old) is torch.Tensor and old.dtype == new.dtype:
                self._overridden.append((old, old.data))
                old.data = new.detach().to(old.device, copy=True)


def _after_step(
    overridden: list[tuple[torch.Tensor, torch.Tensor]], stepped: set[int], optimizer: object, *_: object
) -> None:
    """Record that an optimizer has stepped, and undo ``LegacyWriter._override_until_step``."""
    stepped.add(id(optimizer))
    while overridden:
        tensor, original_data = overridden.pop()
        tensor.data = original_data


def _tensors(value: object) -> list[torch.Tensor]:
    return [leaf for leaf in pytree.tree_leaves(value) if isinstance(leaf, torch.Tensor)]
