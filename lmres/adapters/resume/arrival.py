"""Restore the captured state at the end of fast-forward: compare the program's values, then fill its tensors."""

from __future__ import annotations

import gc
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import msgspec
import torch
from torch.utils import _pytree as pytree

from lmres.adapters import frameworks, rng
from lmres.adapters.capture import restore
from lmres.adapters.capture.tensors import as_bytes, local
from lmres.adapters.resume import attributes, clocks, first_rank, frames, generators, position
from lmres.adapters.resume.bundles import unbundle
from lmres.adapters.resume.certificate import (
    MAX_SHOWN,
    WAYS_OUT,
    Difference,
    OwnStart,
    differences,
    is_volatile,
    summary,
    variable,
)
from lmres.adapters.resume.contents import (
    FIRST_NOTES,
    FIRST_SAMPLES,
    LIFE_VARIABLES,
    RNG_NOTES,
    ProgramContents,
    dtype_of,
    from_json,
    is_usable,
    life,
    offset_of,
    tensors_of,
)
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.journal import JournalError, Mark, Replay
from lmres.adapters.resume.package_tensors import MARK
from lmres.adapters.resume.passed_over import changed_names
from lmres.adapters.resume.patches.loaders import Loaders
from lmres.errors import CaptureError, LmresError, ResumeError, StateError
from lmres.fields import listed

LATER = -1
"""What rank 0 tells if the program begins at a later step than those in the log."""
_PARALLEL_LISTS = {"optimizers": ("settings", "changing", "others")}


class Arrival:
    """Restores what the vault has for this process (``restored``)."""

    def __init__(self, engine: ResumeEngine, contents: ProgramContents, restored: Any) -> None:
        self._engine = engine
        self._contents = contents
        self._restored = restored
        self._is_others = False
        self._older: dict[str, torch.Tensor] = {}
        self._older_step = 0
        self._equal_storages: frozenset[int] = frozenset()
        self._captured_first: Mapping[str, Any] = {}
        self._captured_values: Mapping[str, Any] = {}

    def prepare(self, log: memoryview, loaders: Loaders) -> None:
        """Set the random generators as at the first start, before any code of the program runs. Raises StateError."""
        restored, contents = self._restored, self._contents
        try:
            self._read(restored, {})
            self._engine.replay = Replay(log, restored.log_length)
            self._engine.learned = self._captured.get("learned", {})  # an older version has not captured it
            now = time.time()
            lost = (self._captured.get("time", now), now)
            self._engine.lost_times = [*self._captured.get("lost_times", ()), lost]
            contents.initial_rng, notes = msgspec.msgpack.decode(self._read_note(RNG_NOTES))
            rng.set_rng(rng.unpack(contents.initial_rng))
            loaders.want(notes)
        except (LmresError, JournalError, KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
            raise StateError(f"the state of step {restored.step} cannot be read: {error!r}") from error

    def keep_variables(self) -> None:
        """Copy the tensors of the program's variables out of the stored state, before that of another replica replaces
        it. The other one may lack some: many programs average their weights on rank 0 only."""
        items = dict(self._loaded.meta["extra_tensors"])
        self._older = {path: self._loaded.tensors[items[path]].clone() for path in self._captured["tensors"]}
        self._older_step = self._restored.step

    def take(self, restored: Any, equal: Mapping[str, torch.Tensor]) -> None:
        """Use the state of another replica. Its random numbers and batches are not those of this process.

        ``equal``: the tensors that it lacks, because this program has the same values already."""
        self._restored, self._is_others = restored, True
        self._equal_storages = frozenset(tensor.untyped_storage().data_ptr() for tensor in equal.values())
        self._read(restored, equal)

    def _read(self, restored: Any, equal: Mapping[str, torch.Tensor]) -> None:
        loaded = restore.read(restored.own, restored.shared)
        self._loaded = replace(loaded, tensors={**equal, **loaded.tensors})
        self._captured: Mapping[str, Any] = from_json(self._loaded.meta["extra"])
        self._read_values(from_json(self._read_note(FIRST_NOTES)))
        self._first_samples: Mapping[str, str] = from_json(self._read_note(FIRST_SAMPLES))

    def _read_note(self, name: str) -> bytes:
        """Return one captured note as bytes."""
        return as_bytes(self._loaded.tensors[dict(self._loaded.meta["extra_tensors"])[name]])

    def _read_values(self, first: Mapping[str, Any]) -> None:
        self._captured_first = first
        changed, gone = self._captured["changed"], frozenset(self._captured["gone"])
        self._captured_settled = frozenset(p for p in first if p not in changed and p not in gone)
        values = {**{p: v for p, v in first.items() if p not in gone}, **changed}
        self._captured_values = values

    @property
    def counted(self) -> position.Counted:
        """The counters in the captured state."""
        return position.Counted(self._captured.get("started_at", 0), self._captured_first, self._captured_values)

    def is_at_beginning(self, marks: Sequence[Mark]) -> bool:
        now = self._contents.walk().values
        return position.is_at_beginning(marks, first=self._captured_first, then=self._captured_values, now=now)

    def find_start(self, marks: Sequence[Mark], made: int | None) -> Mark | None:
        """Return the mark where the program begins, None if that is later. ``made``: the step count in the optimizers'
        own state."""
        contents, engine = self._contents, self._engine
        has_log = self._restored is not None  # else the log is that of another replica
        decides = first_rank.decides() or not has_log
        try:
            found = position.start_of(
                marks,
                contents.fingerprint(),
                loaded=engine.has_loaded or any(optimizer.state for optimizer in engine.optimizers),
                first=self._captured_first,
                then=self._captured_values,
                now=contents.walk().values,
                made=made,
                alone=decides,
            )
        except position.Unknown:
            if decides:
                raise ResumeError(
                    "the program has loaded its own checkpoint, but the step of that checkpoint is not clear: several"
                    " steps had the same parameters"
                ) from None
            step = first_rank.ask()
            return next((mark for mark in marks if mark.step == step), None)
        if has_log:
            first_rank.tell(found.step if found is not None else LATER)
        return found

    def put(self, step: int, arguments: tuple[Any, Any], mark: Mark | None) -> None:
        """Restore the state of ``step``. Raises ResumeError when the program's variables do not match it."""
        then, held = self._captured, self._contents.walk()
        held = self._contents.walk(frameworks.counters().union(*(changed_names(source_of(f)) for f in held.files)))
        if attributes.put_back(
            held.attributes, self._captured_values, held.values, settled=self._captured_settled, tensors=then["tensors"]
        ):
            held = self._contents.walk()
        is_same_program = not self._engine.jump and not self._is_others
        differing = self._differences(held, arguments, mark) if is_same_program else []
        if differing:
            raise ResumeError(
                f"the program is back at step {step}, but its variables differ from before the restart:"
                f" {summary(differing)}. {WAYS_OUT}"
            )
        try:
            own_generators = self._own_generators(held) if self._is_others else []
            if self._is_others:
                self._restore_unshared(held)
            state, kept = self._match_objects(step, self._state_at_arrival(held, arguments))
            restore.apply(state, self._without_missing(state.extra_tensors, kept))
            for path in held.bundled.keys() & then["tensors"].keys():
                unbundle(held.tensors[path], held.bundled[path])
            for path, state in then["python_generators"].items():
                if path in held.generators:
                    rng.set_state_of(held.generators[path], state)
            for put_back in own_generators:
                put_back()
        except (CaptureError, KeyError, TypeError, ValueError) as error:
            raise ResumeError(f"the state of step {step} cannot be restored: {error}. {WAYS_OUT}") from error
        self._engine.iterators = int(then["iterators"])
        self._restored = None
        del self._loaded  # the state of another replica lies in this process's memory

    def _restore_unshared(self, held: frames.FrameContents) -> None:
        """Set the tensors that the other replica lacks to their older values. Fast-forward has computed nonsense."""
        older, self._older = self._older, {}
        restored, lost = set(), set()
        # A checkpoint that the program has loaded holds these too.
        moments = set(map(id, pytree.tree_leaves([list(each.state.values()) for each in self._engine.optimizers])))
        for path, tensor in held.tensors.items():
            if path in self._captured["tensors"] or not tensor.is_floating_point() or path.startswith(MARK):
                continue
            if id(tensor) in moments or self._contents.is_constant(tensor) or self._contents.is_constant(tensor._base):
                continue
            if local(tensor.detach(), path).untyped_storage().data_ptr() in self._equal_storages:  # as ``weight.data``
                continue
            is_kept = path in older and path not in held.bundled and tensor._base is None  # a view may have moved
            place = local(tensor.detach(), path) if is_kept else None
            if place is not None and older[path].shape == place.shape:
                with torch.inference_mode(place.is_inference()):
                    place.copy_(older[path])
                restored.add(variable(path))
            else:
                lost.add(variable(path))
        for names, what in ((restored, f"are those of step {self._older_step}"), (lost, "are lost")):
            if names:
                logging.getLogger("lmres").warning(
                    "only this rank has the tensors in %s, so their values %s. If they matter, keep them on all ranks",
                    listed(sorted(names)),
                    what,
                )

    def _own_generators(self, held: frames.FrameContents) -> list[Callable[[], object]]:
        """Return what sets those random generators to their present state that this process must keep."""
        first, others = self._contents.first_generators, self._captured["first_generators"]
        now = generators.states(held.generators)
        return [put_back for name, (_, put_back) in now.items() if first.get(name) != others.get(name)]

    def _state_at_arrival(self, held: frames.FrameContents, arguments: tuple[Any, Any]) -> Any:
        """Return the program's current tensors and generators that receive captured values. What the program does not
        have now is left out. That happens only after a jump."""
        then = self._captured
        now = self._contents.state(held, arguments)
        places = dict(held.tensors)
        places |= {path: torch.from_numpy(a) for path, a in held.arrays.items() if is_usable(a)}
        places |= tensors_of(arguments)
        kept = {}
        for path, (shape, dtype) in then["tensors"].items():
            place = places.get(path)
            if self._is_others and place is not None and self._is_own_part(path, place):
                continue
            if place is not None and list(place.shape) == shape and str(place.dtype) == dtype:
                kept[path] = place.detach()
        of_torch = {p: g for p, g in held.generators.items() if isinstance(g, torch.Generator)}
        ordered = tuple(of_torch[p] for p in then["generators"] if p in of_torch)
        return replace(now, extra_tensors=kept, generators=ordered)

    def _is_own_part(self, path: str, tensor: torch.Tensor) -> bool:
        """Return whether a tensor is this rank's part of the data, such as a batch or ``order[rank::world]``."""
        is_elsewhere = offset_of(tensor) != self._captured.get("offsets", {}).get(path, 0)
        return self._contents.is_constant(tensor._base) or (is_elsewhere and not tensor.is_floating_point())

    def _match_objects(self, step: int, state: Any) -> tuple[Any, dict[str, list[int]]]:
        """Match the current models, optimizers and so on with the captured ones, by number.

        Return the current state, and for each kind the positions of the captured objects to restore. A captured object
        that is missing now is left out if it was not in use: it was garbage that Python had not collected yet.
        """
        if self._has_more_objects():
            gc.collect()  # takes 0.1 s or more
        chosen, kept = {}, {}
        for kind, living in self._contents.living.items():
            then = {number: (at, used) for at, (number, used) in enumerate(self._captured["living"][kind])}
            here = {number: thing for number, _, thing in living.all()}
            chosen[kind] = tuple(thing for _, thing in sorted(here.items()))
            kept[kind] = [at for number, (at, used) in then.items() if number in here or used >= step - 1]
        return replace(state, **chosen), kept

    def _has_more_objects(self) -> bool:
        """Return whether there are models, optimizers and so on now that were not captured: perhaps garbage."""
        captured = self._captured["living"]
        return any(
            {number for number, _, _ in living.all()} - {number for number, _ in captured[kind]}
            for kind, living in self._contents.living.items()
        )

    def _without_missing(self, names: Mapping[str, Any], kept: Mapping[str, Sequence[int]]) -> Any:
        """Return the captured state without the tensors and objects that the program does not have now."""
        loaded = self._loaded
        meta = {**loaded.meta, "extra_tensors": [p for p in loaded.meta["extra_tensors"] if p[0] in names]}
        for kind, places in kept.items():
            for key in (kind, *_PARALLEL_LISTS.get(kind, ())):
                meta[key] = [loaded.meta[key][at] for at in places]
        return replace(loaded, meta=meta)

    def _differences(
        self, held: frames.FrameContents, arguments: tuple[Any, Any], mark: Mark | None
    ) -> list[Difference]:
        then = self._captured
        variables = frozenset(variable(p) for kind in (held.values, held.tensors, held.arrays) for p in kind)
        own_start = None
        if mark is not None:
            own_start = OwnStart(
                settled_then=self._captured_settled, first_now=self._contents.first_values, variables_now=variables
            )
        names: set[str] = set()
        named_after: set[str] = set(LIFE_VARIABLES)
        sources = {file: source_of(file) for file in sorted(held.files)}
        for source in sources.values():
            names |= clocks.volatile_names(source)
            named_after |= clocks.names_from(source, LIFE_VARIABLES)
        differing = differences(
            self._captured_values,
            held.values,
            volatile=frozenset(names),
            named_after_life=frozenset(named_after),
            life_then=then["life"],
            life_now=life(),
            own_start=own_start,
        )
        places = {**held.tensors, **held.arrays, **tensors_of(arguments)}
        for path, (shape, dtype) in then["tensors"].items():
            place = places.get(path)
            if place is not None and list(place.shape) == shape and dtype_of(place) == dtype:
                continue
            if path.startswith(MARK) or (own_start is not None and variable(path) not in variables):
                continue
            now = f"a {dtype_of(place)} tensor of shape {list(place.shape)}" if place is not None else "(absent)"
            differing.append(Difference(path=path, then=f"a {dtype} tensor of shape {shape}", now=now))
        # Tensors that never changed are not captured. A set-up that loads a checkpoint makes others.
        samples = self._contents.first_samples if own_start is None else {}
        for path, sample in self._first_samples.items():
            is_constant = path in held.tensors and path not in then["tensors"]
            if is_constant and samples.get(path, sample) != sample and not is_volatile(path, names):
                differing.append(Difference(path=path, then="a tensor with other values", now="made by the set-up"))
        return [replace(each, where=_where(sources, each)) for each in differing[:MAX_SHOWN]] + differing[MAX_SHOWN:]


def _where(sources: Mapping[str, str], difference: Difference) -> str:
    for name in difference.names:
        for file, source in sources.items():
            line = clocks.last_change(source, name)
            if line:
                return f"{file}, line {line}"
    return ""


def source_of(file: str) -> str:
    try:
        with open(file, encoding="utf-8", errors="replace") as source:
            return source.read()
    except OSError:
        return ""
