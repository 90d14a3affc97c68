"""Restore the captured state at the end of fast-forward.

Parameters are restored by name, or the restore fails. Everything else is restored as far as possible, and what is not
is noted for the verdict: a failure in one of these parts costs exactness, never the state.
"""

from __future__ import annotations

import contextlib
import gc
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch.utils import _pytree as pytree

from lmres.adapters.capture import restore, rng
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.capture.state import State
from lmres.adapters.capture.tensors import as_bytes, local
from lmres.adapters.resume import generators, ranks, resizing, tuning
from lmres.adapters.resume.captured import Captured
from lmres.adapters.resume.comparison import Comparison
from lmres.adapters.resume.contents import ARGUMENT, ProgramContents, command_numbers, is_usable, offset_of, tensors_of
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.journal import JournalReader
from lmres.adapters.resume.patches.loaders import Loaders
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.resume.variables import frames
from lmres.adapters.resume.variables.bundles import unbundle
from lmres.adapters.resume.variables.constants import trace_of
from lmres.adapters.resume.variables.package_tensors import MARK
from lmres.adapters.resume.variables.verify import MISSING, Difference, one_of_each, variable
from lmres.adapters.resume.verdict import Verdict, sentence
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import CaptureError, ReshardRefused, ResumeError, StateError, StateMismatch, VaultError
from lmres.policy.messages import listed
from lmres.system.torch_names import describe

_PARALLEL_LISTS = {"optimizers": ("settings", "changing", "others")}


class Restorer:
    """Restores what the vault has for this process, or the state of another replica."""

    captured: Captured

    def __init__(
        self,
        engine: ResumeEngine,
        contents: ProgramContents,
        loaders: Loaders,
        settings: ResumeSettings,
        verdict: Verdict,
    ) -> None:
        self._engine, self._contents, self._loaders, self._verdict = engine, contents, loaders, verdict
        self._findings = verdict.findings
        self._is_new_job, self._is_direct = settings.is_new_job, settings.direct
        self._exact_only = settings.exact_only
        self._is_others = self._has_own_iterators = False
        self._resharding: Resharding | None = None
        self._older: dict[str, torch.Tensor] = {}
        self._older_step = 0
        self._own: Captured | None = None
        self._equal_storages: frozenset[int] = frozenset()

    def prepare(self, restored: Any, log: memoryview, report: Reporter) -> None:
        """Set the random generators as at the first start, before any code of the program runs. Raises StateError and
        ReshardRefused."""
        engine, contents = self._engine, self._contents
        try:
            captured = self.captured = Captured(restored, {})
        except (CaptureError, KeyError) as error:
            raise StateError(f"the state of step {restored.step} cannot be read: {error}") from error
        self._own = captured if engine.is_followed else None
        engine.read_from(JournalReader(log, 0))
        with self._part("the program's variables"):
            captured.read_notes()
        resharding = None if restored.other is None else self._resize(restored.other, report)
        with self._part("the log of tensor reads"):
            engine.read_from(captured.open_log(log, restored.log_length))
        now = time.time()
        lost_times = [*captured.notes["lost_times"], (captured.notes.get("time", now), now)]
        engine.recall(captured.notes["learned"], lost_times)
        if resharding is not None and resharding.shares_donor:  # it would draw the numbers of another rank
            return
        with self._part("the data order"):
            initial, notes = captured.generators_and_loaders()
            rng.set_rng(rng.unpack(initial))
            contents.initial_rng = initial
            if resharding is None:
                self._loaders.want(notes)

    def _resize(self, source: Any, report: Reporter) -> Resharding:
        """Prepare for the state of another number of ranks (``resizing``). Raises StateError and ReshardRefused."""
        captured, (rank, count) = self.captured, resizing.place_in_group()
        resharding = self._resharding = Resharding(source, captured.loaded, rank, count, on_progress=report.alive)
        if self._exact_only:
            raise ReshardRefused(
                f"{resharding.change}, so the run would not continue exactly. Set workers.resume: auto, or start it"
                f" with {resharding.old_count} ranks"
            )
        captured.loaded = resharding.loaded
        captured.items = dict(captured.loaded.meta["extra_tensors"])
        resize = resizing.Resize(captured.step, resharding.old_count, count)
        captured.notes["learned"] = resizing.inherited(captured.notes["learned"], resize, rank)
        self._engine.expect_other_ranks(resize.old, resize.new)
        resizing.fetch_last_batches(self._engine)
        return resharding

    @contextlib.contextmanager
    def _part(self, what: str) -> Iterator[None]:
        """Go on without a part that fails. But replicas must be equal, and the next attempt may have more memory, or
        reach the shards of other ranks."""
        try:
            yield
        except Exception as error:
            pass_on(error)
            if self._is_others or isinstance(error, (*restore.OUT_OF_MEMORY, VaultError)):
                raise
            self._findings.differences.append(f"{what} could not be restored ({describe(error):.300})")

    def keep_variables(self) -> None:
        """Copy the tensors of the program's variables out of the stored state, before that of another replica replaces
        it. The other one may lack some: many programs average their weights on rank 0 only."""
        self._older = {path: self.captured.tensor(path).clone() for path in self.captured.notes["tensors"]}
        self._older_step = self.captured.step

    def check_shortcut(self) -> None:
        """Compare the variables of a new replica with its own stored ones, at their step, if a shortcut has led there.
        The state that it gets later is another replica's, and proves nothing. Raises ResumeError."""
        own, self._own = self._own, None
        shortcut, self._findings.shortcut = self._findings.shortcut, ""
        if own is None or not shortcut:
            return
        differing = Comparison(own, self._contents, has_own_start=False).write_back(is_compared=True)
        if found := one_of_each(each for each in differing if each.kind in ("loop", "derived", "value")):
            raise self._engine.fail(ResumeError(f"{shortcut} has failed: {sentence(list(found))}"))

    def take(self, restored: Any, equal: Mapping[str, torch.Tensor]) -> None:
        """Use the state of another replica. Its random numbers and batches are not those of this process.

        ``equal``: the tensors that it lacks, because this program has the same values already."""
        self._is_others = True
        self._equal_storages = frozenset(tensor.untyped_storage().data_ptr() for tensor in equal.values())
        self.captured = Captured(restored, equal)
        self.captured.read_notes()

    def check_model(self) -> None:
        """Raise StateMismatch before a new job with another model has repeated steps and copied outputs. Other shapes
        than in the state prove nothing yet, since a loop may change them; other ones than at the last start do."""
        captured, engine = self.captured, self._engine
        if not self._is_new_job or engine.has_loaded or captured.first_shapes in ("", self._contents.shapes()):
            return
        if self._resharding is not None:  # the donor may have shards only
            return
        items = dict(captured.loaded.meta["roots"][0]["parameters"])
        for name, parameter in next(iter(engine.roots)).named_parameters():
            if name in items and type(parameter) is torch.nn.Parameter:
                then, now = list(captured.loaded.tensors[items[name]].shape), list(parameter.shape)
                if then != now:
                    raise StateMismatch(f"parameter '{name}' was captured with the shape {then}, but here it has {now}")

    def put_loaders_back(self) -> None:
        """Set the data loaders to the captured place if they are elsewhere. This may fetch many batches."""
        engine = self._engine
        self._findings.had_stand_ins = self._loaders.followers.has_goals and not self._is_others
        self._loaders.followers.arrive()
        if self._is_others or engine.jump or self._resharding is not None:
            return
        self._verdict.doubts += self._loaders.doubts
        with self._part("the data order"):
            if (engine.started_at or self._loaders.is_misplaced) and (problem := self._loaders.put_back()):
                self._findings.differences.append(f"the data order differs, because {problem}")
                self._has_own_iterators = not engine.started_at

    def put(self, arguments: tuple[Any, Any]) -> None:
        """Restore the state. Raises StateMismatch if its parameters are not the program's."""
        if self._resharding is not None:
            self._put_resharded(self._resharding, arguments)
        else:
            self._put(arguments)
        self._own = self._resharding = None
        del self.captured  # the state of another replica lies in this process's memory

    def _put(self, arguments: tuple[Any, Any]) -> None:
        engine, contents, notes = self._engine, self._contents, self.captured.notes
        is_compared = not self._is_others and (self._is_direct or not engine.jump)
        held, differing, places = frames.FrameContents(), [], {}
        with self._part("the program's variables"):
            comparison = Comparison(self.captured, contents, has_own_start=bool(engine.started_at))
            differing = comparison.write_back(is_compared=is_compared)
            held = comparison.held
            places = self._places(held, arguments)
            if is_compared and not engine.jump:
                self._findings.differences += map(str, comparison.of_tensors(places))
        afterwards = self._own_generators(held) if self._is_others else []
        with self._part("the new settings"):
            if keep_settings := self._weigh(differing):
                afterwards.append(keep_settings)
                places = {path: place for path, place in places.items() if not self._is_table(path, held)}
        if self._is_others:
            self._restore_unshared(held)
        self._apply(held, places)
        self._complete(held, places, afterwards)
        if not self._has_own_iterators and "iterators" in notes:
            engine.recall_iterators(int(notes["iterators"]))

    def _put_resharded(self, resharding: Resharding, arguments: tuple[Any, Any]) -> None:
        """Restore the state of another number of ranks, by the rules in ``resizing``."""
        engine, captured, differences = self._engine, self.captured, self._findings.differences
        differences.insert(0, f"{resharding.change}, so the global batch and the data order may differ")
        held, places = frames.FrameContents(), {}
        with self._part("the program's variables"):
            comparison = Comparison(captured, self._contents, has_own_start=bool(engine.started_at))
            comparison.write_back(is_compared=self._is_direct)
            held = comparison.held
            arrays = {path: torch.from_numpy(array) for path, array in held.arrays.items() if is_usable(array)}
            tensors = {p: t for p, t in (held.tensors | arrays).items() if not self._is_set_up(p, t, held)}
            chooser = resizing.Places(resharding, list(engine.roots), list(tensors_of(arguments).values()))
            places = chooser.choose(captured.items, tensors)
            differences += chooser.problems()
        afterwards, built = self._own_generators(held), self._new_settings()
        if built or self._is_direct:
            afterwards.append(tuning.keep(engine, built, follows_loop=self._is_direct))
        self._apply(held, places)
        self._complete(held, places, afterwards)
        if ranks.decides():
            say(f"lmres: {resharding.meaning(resizing.rate_remark(built))}")

    def _is_set_up(self, path: str, tensor: torch.Tensor, held: frames.FrameContents) -> bool:
        """Return whether the set-up has made these values for the present ranks, and the loop only reads them."""
        return self._contents.is_constant(tensor._base) or (path in self.captured.items and self._is_table(path, held))

    def _complete(
        self, held: frames.FrameContents, places: Mapping[str, torch.Tensor], afterwards: Sequence[Callable[[], object]]
    ) -> None:
        """Restore the parts of the program's variables that are not written as tensors."""
        notes = self.captured.notes
        with self._part("the program's variables"):
            for path in held.bundled.keys() & places.keys():
                unbundle(held.tensors[path], held.bundled[path])
            for path in notes["python_generators"].keys() & held.generators.keys():
                rng.set_state_of(held.generators[path], notes["python_generators"][path])
            for put_back in afterwards:
                put_back()

    def _new_settings(self) -> list[Difference]:
        """Return the settings with which the optimizers and schedulers are built now, and were not before."""
        if self._is_others or (self._engine.started_at and not self._is_new_job):  # they may depend on the first step
            return []
        return tuning.changes(self.captured.built, self._contents.built)

    def _weigh(self, differing: Sequence[Difference]) -> Callable[[], None] | None:
        """Hand the differences to the verdict. Return what lets new settings take effect after the restore, if any."""
        engine, verdict = self._engine, self._verdict
        built = self._new_settings()
        names = [each for each in differing if each.kind == "name"]
        settings = [each for each in differing if each.kind == "setting"]
        if not settings and not built and self._is_new_job and not self._is_others:  # only a library holds them
            then, now = self.captured.values.numbers, command_numbers()
            is_known = self.captured.first_shapes and not engine.jump  # format 1 has no numbers
            settings = tuning.changes({**dict.fromkeys(now, MISSING), **then}, now) if is_known else []
        self._findings.other_names = {d.then: d.now for d in (*names, *settings) if type(d.then) is type(d.now) is str}
        # Within one job a set-up differs by chance more often than by the user's hand.
        (self._findings.differences if self._is_new_job else verdict.doubts).extend(map(str, settings))
        self._findings.differences += map(
            str, [*built, *one_of_each(d for d in differing if d.kind in ("loop", "derived"))]
        )
        verdict.doubts += map(str, one_of_each(each for each in differing if each.kind == "value"))
        if verdict.first_step_differs and not self._findings.differences and not settings:
            verdict.doubts += ["the program's first step gives other parameters than before", *map(str, names)]
        elif names and self._is_new_job and ranks.decides():
            say(f"lmres: this job continues with other names: {sentence(names)}")
        is_elsewhere = self._is_direct and any(each.kind == "loop" for each in differing)
        is_tuned = built or is_elsewhere or (settings and self._is_new_job)
        return tuning.keep(engine, built, follows_loop=is_elsewhere) if is_tuned else None

    def _is_table(self, path: str, held: frames.FrameContents) -> bool:
        """Return whether this is an array that the loop has never changed, such as the learning rates of all steps."""
        captured = self.captured
        return path in held.arrays and captured.samples.get(path) == frames.hash_bytes(as_bytes(captured.tensor(path)))

    def _apply(self, held: frames.FrameContents, places: Mapping[str, torch.Tensor]) -> None:
        """Restore everything that the state has as tensors."""
        loaded, notes = self.captured.loaded, self.captured.notes
        meta = {**loaded.meta, "extra_tensors": [pair for pair in loaded.meta["extra_tensors"] if pair[0] in places]}
        paths = [path for path in notes["generators"] if isinstance(held.generators.get(path), torch.Generator)]
        meta["generators"] = [meta["generators"][notes["generators"].index(path)] for path in paths]
        objects = self._match_objects(meta)
        generators = tuple(held.generators[path] for path in paths)
        state = State(**objects, generators=generators, extra_tensors=places, states=dict(self._contents.added))
        left_out = None if self._is_others else self._findings.differences
        try:
            restore.apply(state, replace(loaded, meta=meta), left_out, self._resharding)
        except restore.Misfit as error:
            raise StateMismatch(str(error)) from error

    def _restore_unshared(self, held: frames.FrameContents) -> None:
        """Set the tensors that the other replica lacks to their older values. Fast-forward has computed nonsense."""
        older, self._older = self._older, {}
        restored, lost = set(), set()
        # A checkpoint that the program has loaded holds these too.
        moments = set(map(id, pytree.tree_leaves([list(each.state.values()) for each in self._engine.optimizers])))
        for path, tensor in held.tensors.items():
            if path in self.captured.notes["tensors"] or not tensor.is_floating_point() or path.startswith(MARK):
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
                say(
                    f"lmres: only this rank has the tensors in {listed(sorted(names))}, so their values {what}."
                    " If they matter, keep them on all ranks"
                )

    def _own_generators(self, held: frames.FrameContents) -> list[Callable[[], object]]:
        """Return what sets those random generators to their present state that this process must keep."""
        first, others = self._contents.first_generators, self.captured.notes["first_generators"]
        now = generators.states(held.generators)
        return [put_back for name, (_, put_back) in now.items() if not generators.began_alike(name, first, others)]

    def _places(self, held: frames.FrameContents, arguments: tuple[Any, Any]) -> dict[str, torch.Tensor]:
        """Return the program's tensors that receive captured values. One that has another shape, or shows other rows of
        a larger tensor, gets memory of its own first."""
        notes, contents = self.captured.notes, self._contents
        tensors, places, batch = held.tensors | tensors_of(arguments), {}, tensors_of(arguments).values()
        arrays = {path: torch.from_numpy(array) for path, array in held.arrays.items() if is_usable(array)}
        for path, (shape, dtype) in notes["tensors"].items():
            place = tensors.get(path, arrays.get(path))
            if place is None or str(place.dtype) != dtype:
                continue
            has_moved = offset_of(place) != notes["offsets"].get(path, 0)
            is_data = contents.is_constant(place._base)
            if self._is_others and (is_data or (has_moved and not place.is_floating_point())):
                continue  # it is this rank's part of the data, such as a batch or ``order[rank::world]``
            if any(place is each for each in batch) and _has_nan(self.captured.tensor(path)) and not _has_nan(place):
                self._findings.differences.append("the captured batch has NaN, so the present one is used")
                continue
            is_plain = type(place) is torch.Tensor and path in tensors and path not in held.bundled
            if self._is_new_job and not self._engine.jump and id(place) in contents.first_objects:
                is_plain = False  # its size may follow from a new setting
            if path.startswith(ARGUMENT) and contents.is_constant(place):  # a batch that the set-up has made
                if not self._is_others and trace_of(place) != trace_of(self.captured.tensor(path)):
                    self._findings.differences.append("the data order differs")
                continue
            if is_plain and not self._is_others and (list(place.shape) != shape or (has_moved and is_data)):
                with torch.inference_mode(place.is_inference()):
                    place.data = place.new_zeros(0)  # a device may have no room for both
                    place.data = place.new_zeros(shape)
            if list(place.shape) == shape:
                places[path] = place.detach()
        return places

    def _match_objects(self, meta: dict[str, Any]) -> dict[str, Any]:
        """Return the current models, optimizers and so on that have a captured counterpart, and leave only these
        counterparts in ``meta``. Objects that were not in use may have been garbage that Python had not collected."""
        captured, registries = self.captured.notes["living"], self._contents.registries
        if any(
            {number for number, _, _ in registries[kind].all()} - {n for n, _ in captured[kind]} for kind in registries
        ):
            gc.collect()  # takes 0.1 s or more
        chosen = {}
        for kind, objects in registries.items():
            then, here = captured[kind], {number: thing for number, _, thing in objects.all()}
            kept = [at for at, (number, used) in enumerate(then) if number in here or used >= self.captured.step - 1]
            kept = list(range(len(then))) if len(kept) != len(here) == len(then) else kept
            if len(kept) != len(here):
                problem = f"{len(kept)} {kind.replace('roots', 'models')} were captured, but {len(here)} are here"
                kept = [at for at in kept if then[at][0] in here]
                here = {then[at][0]: here[then[at][0]] for at in kept}
                if self._is_others or (kind == "roots" and not kept):
                    raise StateMismatch(problem)
                self._findings.differences.append(problem)
            chosen[kind] = tuple(here.values())
            for key in (kind, *_PARALLEL_LISTS.get(kind, ())):
                meta[key] = [meta[key][at] for at in kept]
        return chosen


def _has_nan(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.element_size() > 1 and bool(tensor.cpu().isnan().any())
