"""Collect what a snapshot holds beside model and optimizer: the variables, the route to the loop, and notes."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import operator
import os
import socket
import sys
import time
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import FrameType
from typing import Any

import torch

from lmres.adapters.capture import rng
from lmres.adapters.capture.arriving import Guess
from lmres.adapters.capture.copy_cuda import wait_for_streams
from lmres.adapters.capture.fingerprint import Late, Sample, spread
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.program import generators, process, tuning
from lmres.adapters.program.engine import ROUND_BEGAN, SETUP_DEPTH, Arguments, Moment, ProgramEngine
from lmres.adapters.program.inputs import SetupInputs
from lmres.adapters.program.loaders.passes import Passes
from lmres.adapters.program.loaders.sources import Sources
from lmres.adapters.program.outputs import places
from lmres.adapters.program.registry import KINDS
from lmres.adapters.program.route import Route
from lmres.adapters.program.structure import Structure, StructureChange
from lmres.adapters.proof.step_hashes import hash_of_batch
from lmres.adapters.replay import machine
from lmres.adapters.snapshots.captured import FIRST_GRAPH, FIRST_RNG, GRAPH, SetUpNotes, SnapshotNotes
from lmres.adapters.spi.registry import framework_of, managed
from lmres.adapters.variables import nodes, opaque
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.nodes import BESIDE, Kind
from lmres.adapters.variables.scopes import is_program, scopes
from lmres.adapters.variables.tensors import ValueSource
from lmres.adapters.variables.walk import Walk, walk
from lmres.errors import CaptureError

ARGUMENTS = f"{BESIDE}arguments"
LEFT = f"{BESIDE}left by ended loops"
LIFE_VARIABLES = (
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_ERROR_FILE",
    "LMRES_GENERATION",
    "LMRES_RESUME_STEP",
    "LMRES_NODE_ID",
    "LMRES_STATE_DIR",
    "LMRES_RESTART_CONTEXT",
    "LM_RESILIENCY_GENERATION",
)
UPDATED_BYTES = 1 << 20
_MAX_OPAQUE_NAMES = 3
_ARE_DROPPED = "the loop begins by dropping its gradients"
"""A key of ``learned``."""


class ProgramContents:
    """Collects the program's state. ``initial_rng``: the packed random generators from the first start."""

    def __init__(self, engine: ProgramEngine, passes: Passes, initial_rng: bytes) -> None:
        self.added: dict[str, Any] = {}
        """Objects that the program has added, by name."""
        self.passes = passes
        self.initial_rng = initial_rng
        self.baseline = Baseline()
        self.inputs = SetupInputs()
        self.sources = Sources(engine)
        self.structure = Structure(engine)
        self.unfinished: list[Future[object]] = []
        """The futures in the last snapshot that the loop has made, and that were not done."""
        self.set_up = SetUpNotes()
        self.hidden = ""
        """What the last snapshot holds that changes and cannot be restored."""
        self._engine = engine
        self._first_graph = b""
        self._epoch_began = 0
        self._later_baselines: dict[int, Baseline] = {}
        """If a setup loop repeats, the setup ends where that loop begins. The key is the number of setup calls."""
        self._first_settings: dict[str, object] = {}
        self._coming_folders: list[str] = []
        self._hidden_labels: list[str] = []
        self._updated: dict[int, torch.Tensor] = {}
        self._stored_before: Mapping[int, torch.Tensor] = {}
        self._samples: dict[bool, tuple[weakref.ref[torch.nn.Module], Sample]] = {}

    def seed_as_at_first(self, initial_rng: bytes) -> None:
        """Give the process the random generators that the first start of the run had."""
        self.initial_rng = initial_rng
        rng.set_rng(rng.unpack(initial_rng))

    def begin(self, frame: FrameType) -> Walk:
        """Take the baseline, at the end of the set-up."""
        self.inputs.stop()
        self.structure.end_setup()
        for calls in self._engine.loops.setup.later_calls():
            self.baseline = Baseline()
            self._later_baselines[len(calls)] = self.baseline
            self.walk(scopes(frame, of_set_up=True, setup_calls=calls) | self.beside())

        self.baseline = Baseline()
        walked = self.walk(scopes(frame, of_set_up=True) | self.beside())
        self._first_graph = nodes.encode(walked.graph)
        self._first_settings = process.settings()
        self._coming_folders = places.coming_folders(walked.graph)

        process_variables = {name: os.environ.get(name, "") for name in LIFE_VARIABLES}
        source_hashes = _source_hashes(scope.names for scope in scopes(frame).values() if scope.names is not None)
        self.set_up = SetUpNotes(
            built=tuning.built_settings(self._engine.objects),
            numbers=command_numbers(),
            life={**process_variables, "pid": str(os.getpid()), "host": socket.gethostname()},
            generators=generators.origins(generators.states({})),
            files=places.written_files(),
            source=functools.reduce(operator.xor, set(source_hashes.values()), 0),
            sources=source_hashes,
            machine=machine.kind(),
        )
        return walked

    def has_edited_source(self, earlier: SetUpNotes) -> bool:
        """Return whether one of the program's modules differs from that of an earlier process.

        The two setups end at different moments, so each may know modules that the other does not.
        """
        if earlier.sources is None:
            return earlier.source != self.set_up.source

        current = dict(self.set_up.sources or {})
        unhashed = earlier.sources.keys() - current
        current |= _source_hashes(vars(sys.modules[name]) for name in unhashed if name in sys.modules)
        return any(current.get(name, digest) != digest for name, digest in earlier.sources.items())

    def watch_sources(self, frame: FrameType, arguments: Arguments) -> None:
        """Call it at the first forward of each step in a loop."""
        engine = self._engine
        if len(engine.loops.training) > 1 and engine.learned.get(ROUND_BEGAN) == engine.steps:
            if engine.steps > self._epoch_began + 1:  # else each step has its own iteration of the outermost loop
                self.sources.note_new_epoch()
            self._epoch_began = engine.steps
        if self.sources.are_stale:
            batch_hash = functools.cache(lambda: hash_of_batch(arguments))
            self.sources.watch(self.walk(scopes(frame), []), batch_hash)
        self.sources.at_forward()

    def other_structure(
        self, changes: Sequence[StructureChange], frame: FrameType, *, has_new_settings: bool
    ) -> list[str]:
        """Return how the structure of this process differs from that of a snapshot with these changes."""
        walked = self.walk(scopes(frame), []) if changes else None
        return self.structure.differences(changes, walked, has_new_settings=has_new_settings)

    def beside(self) -> dict[str, object]:
        """Return the objects that lmres knows of, whether a variable holds them or not."""
        objects_by_kind = {kind: list(getattr(self._engine.objects, kind)) for kind in KINDS}
        objects_by_kind["passes"] = list(self.passes)
        return {
            f"{BESIDE}{kind} {index}": obj
            for kind, objects in objects_by_kind.items()
            for index, obj in enumerate(objects)
        }

    def walk(self, roots: Mapping[str, object], guesses: list[Guess] | None = None) -> Walk:
        objects = self._engine.objects
        modules = objects.modules()
        model_tensors = list(objects.parameters(modules))
        model_tensors += [buffer for module in modules for buffer in module._buffers.values() if buffer is not None]
        model_tensors += [shard for module in modules for _, shard in framework_of(module).shards(module)]
        optimizer_states = [
            entry for index, optimizer in enumerate(objects.optimizers) for entry in states_of(optimizer, index)
        ]
        captured_separately = [*zip(model_tensors, itertools.repeat(None)), *optimizer_states]
        scratch = [obj for root in objects.roots for obj in framework_of(root).scratch(root)]

        # An added object restores its own memory.
        attributes = (value for added in self.added.values() for value in getattr(added, "__dict__", {}).values())
        excluded = [value for value in attributes if isinstance(value, bytearray)]

        walked = walk(
            roots, self.baseline, kept=captured_separately, scratch=scratch, left_out=excluded, guesses=guesses
        )
        if torch.cuda.is_initialized():
            wait_for_streams([obj for obj in walked.objects if issubclass(type(obj), torch.cuda.Stream)])
        return walked

    @contextlib.contextmanager
    def shown(self) -> Iterator[None]:
        """Let the frameworks show all of their state, while it is captured or restored."""
        with contextlib.ExitStack() as stack:
            for root in self._engine.objects.roots:
                stack.enter_context(framework_of(root).shown(root))
            yield

    def state(
        self,
        moment: Moment,
        guesses: list[Guess] | None,
        *,
        edit_graph: Callable[[Walk], None],
        process_id: int,
        unsought: str,
    ) -> TrainingState:
        """Return the training state for a snapshot.

        Args:
            moment: The program's current frame, and the forward's arguments if the capture is at a forward.
            guesses: See ``Collector.collect``.
            edit_graph: Modifies the object graph in place before it is encoded.
            process_id: Identifies this process in the log of step hashes.
            unsought: Why the position in the training loop cannot be restored, or an empty string.
        """
        frame, arguments = moment
        engine = self._engine
        objects = self._engine.objects
        call_path, ended_loop_values = engine.loops.route(frame)
        is_in_loop = bool(call_path.running)
        self._follow_setup_loops()

        walked = self.walk(scopes(frame) | self.beside() | {LEFT: ended_loop_values, ARGUMENTS: arguments}, guesses)
        edit_graph(walked)
        source_counts = self.sources.taken(walked)
        encoded_graph = nodes.encode(walked.graph)
        if arguments is not None:
            call_path = Route((), call_path.ended)
        self._note_hidden(walked.graph, [count.node for count in source_counts])
        self.unfinished = self._unfinished_futures(walked)
        places.note_folders(engine, self._coming_folders)

        stepped_positions = self._stepped_optimizer_positions()
        notes = SnapshotNotes(
            route=call_path,
            is_in_loop=is_in_loop,
            changes=self.structure.changes(walked, call_path, encoded_graph, self._first_graph),
            taken=source_counts,
            updated=self.note_updated(walked),
            set_up=self.set_up,
            learned=engine.learned,
            lost_times=engine.lost_times,
            time=time.time(),
            lifetime=process.lifetime(),
            settings=process.changed_since(self._first_settings),
            used={kind: [last_used for _, last_used, _ in getattr(objects, kind).all()] for kind in KINDS},
            stepped=stepped_positions,
            evaluation_counts=engine.rounds.evaluation_counts,
            internals=[[framework.internals(part) for framework, part in managed(root)] for root in objects.roots],
            process=process_id,
            unsought=unsought,
        )

        blobs = {GRAPH: encoded_graph, FIRST_GRAPH: self._first_graph, FIRST_RNG: self.initial_rng}
        return TrainingState(
            **{kind: tuple(getattr(objects, kind)) for kind in KINDS},
            extra_tensors={
                **{name: tensor.detach() for name, tensor in walked.tensors.items()},
                **{name: torch.frombuffer(bytearray(data), dtype=torch.uint8) for name, data in blobs.items()},
            },
            extra=notes.encode(),
            states=dict(self.added),
            parts=walked.parts,
        )

    def _unfinished_futures(self, walked: Walk) -> list[Future[object]]:
        """Return the futures that were created after setup and had no result during the walk, unless they failed."""
        inert = (obj for node, obj in zip(walked.graph, walked.objects, strict=True) if node.kind is Kind.INERT)
        unfinished = []
        for obj in inert:
            if issubclass(type(obj), Future) and self.baseline.index_of(obj) is None:
                has_failed = obj.done() and (obj.cancelled() or obj.exception())
                if not has_failed:
                    unfinished.append(obj)
        return unfinished

    def _stepped_optimizer_positions(self) -> list[int]:
        """Return the value of ``SnapshotNotes.stepped``."""
        live_numbers = [number for number, _, _ in self._engine.objects.optimizers.all()]
        stepped_numbers = (number for number in self._engine.rounds.stepped if number >= 0)
        return [live_numbers.index(number) if number in live_numbers else -1 for number in stepped_numbers]

    def _follow_setup_loops(self) -> None:
        """Switch to the baseline that fits the present setup loops."""
        depth = len(self._engine.loops.setup.calls)
        self._engine.learned[SETUP_DEPTH] = depth
        if depth in self._later_baselines:
            self.baseline = self._later_baselines.pop(depth)
            self._first_graph = nodes.encode(self.baseline.graph)

    def _note_hidden(self, graph: nodes.Graph, counted: Sequence[int]) -> None:
        baseline_graph = self.baseline.graph
        reread_ids = {id(graph[inner_index]) for index in counted for inner_index, _ in opaque.inside(graph, [index])}

        def is_opaque(node: nodes.GraphNode) -> bool:
            is_hashed = node.kind in (Kind.UNKNOWN, Kind.LONG)
            has_changed = is_hashed and node.first is not None and node.data != baseline_graph[node.first].data
            return (node.kind is Kind.HIDDEN or has_changed) and id(node) not in reread_ids

        labels = sorted({node.label for node in graph if node.kind >= Kind.LONG and is_opaque(node)})
        if labels != self._hidden_labels:
            self._hidden_labels = labels
            descriptions = (
                f"{path} (a {_class_name(node)})"
                for path, node in nodes.below(graph, [0])
                if is_opaque(node) and BESIDE not in path[:1]
            )
            self.hidden = ", ".join(itertools.islice(descriptions, _MAX_OPAQUE_NAMES))

    def note_updated(self, found: Walk, chosen: Mapping[int, int] | None = None) -> list[tuple[int, int]]:
        """Choose some small tensors on a device that the loop updates in place, such as the scales of FP8, for the
        fingerprint. Return a key for each, which stays while it is chosen, and its node. ``chosen``: the same from a
        restored snapshot, with the nodes of this walk."""
        if not torch.cuda.is_initialized():
            return []

        candidates = {}
        for index, (node, obj) in enumerate(zip(found.graph, found.objects, strict=True)):
            if node.kind is not Kind.TENSOR:
                continue
            value_source = node.data[0]
            if value_source != ValueSource.STORED or type(obj) is not torch.Tensor:
                continue
            if obj.is_cuda and not obj.requires_grad and obj.untyped_storage().nbytes() <= UPDATED_BYTES:
                candidates[index] = obj

        if chosen is None:
            existing_keys = {id(tensor): key for key, tensor in self._updated.items()}
            new_key_base = self._engine.steps << 32
            long_lived = spread([index for index, tensor in candidates.items() if id(tensor) in self._stored_before])
            chosen = {existing_keys.get(id(candidates[index]), new_key_base + index): index for index in long_lived}

        updated = {key: candidates[index] for key, index in chosen.items() if index in candidates}
        is_same_count = len(updated) == len(self._updated)
        if not is_same_count or any(self._updated.get(key) is not tensor for key, tensor in updated.items()):
            self._samples.pop(True, None)  # the sample for ``with_buffers=True``
        self._updated = updated
        self._stored_before = weakref.WeakValueDictionary({id(tensor): tensor for tensor in candidates.values()})
        return [(key, chosen[key]) for key in updated]

    def fingerprint(self, *, with_buffers: bool = False) -> int | Late:
        """Return the fingerprint of the parameters, or a ``Late`` one from a device. 0 if they have none."""
        root = self._engine.objects.roots.in_use()
        cached = self._samples.get(with_buffers)
        if root is None:
            return 0

        if cached is not None:
            root_ref, sample = cached
            if root_ref() is root and sample.holds():
                return sample.read()

        try:
            sample = Sample((root,), beside=self._updated if with_buffers else None)
        except CaptureError:
            return 0
        self._samples[with_buffers] = (weakref.ref(root), sample)
        del cached  # release the previous sample before reading
        return sample.read()

    def forget(self) -> None:
        self._samples = {}


def _class_name(node: nodes.GraphNode) -> str:
    """Return the class in a node's ``module:class`` label."""
    _, _, name = node.label.rpartition(":")
    return name


def _source_hashes(modules: Iterable[Mapping[str, object]]) -> dict[str, int]:
    """Return a hash of the file of each module that belongs to the program. ``modules``: their globals."""
    hashes = {}
    for module_globals in modules:
        path = module_globals.get("__file__")
        if type(path) is str and is_program(path):
            with contextlib.suppress(OSError):
                hashes[str(module_globals.get("__name__"))] = zlib.crc32(Path(path).read_bytes())
    return hashes


def states_of(optimizer: torch.optim.Optimizer, number: int) -> Iterator[tuple[torch.Tensor, tuple[int, int, str]]]:
    """Yield the tensors of an optimizer's state, each with its place."""
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    positions = {id(parameter): position for position, parameter in enumerate(parameters)}
    for parameter, state in optimizer.state.items():
        if type(state) is not dict:
            continue
        for key, value in state.items():
            if isinstance(value, torch.Tensor):
                yield value, (number, positions.get(id(parameter), -1), str(key))


def command_numbers() -> dict[str, float]:
    """Return the numbers in the command line, by their options. The rest is not captured, since it may hold secrets."""
    numbers = {}
    for previous, argument in itertools.pairwise(sys.argv):
        option, _, value = argument.rpartition("=")
        if not option:
            if not previous.startswith("-"):
                continue
            option, _, _ = previous.partition("=")

        with contextlib.suppress(ValueError):
            number = float(value)
            if math.isfinite(number):
                numbers[option] = int(number) if number.is_integer() else number
    return numbers


class Gradients:
    """Learns whether a loop drops its gradients between its head and its first forward.

    Many loops begin with ``zero_grad()``. At the head they still have the last gradients, which are as large as the
    model and would be stored for each rank. A state has zeros in their place. The next forward confirms that, for each
    state: while ``are_watched``, call ``were_dropped`` there."""

    def __init__(self, engine: ProgramEngine) -> None:
        self.are_watched = False
        self._are_left_out = False
        self._engine = engine

    @property
    def are_unknown(self) -> bool:
        return self.are_watched and _ARE_DROPPED not in self._engine.learned

    def are_spent(self, *, if_unknown: bool) -> bool:
        """Return whether the state at this head does without the gradients."""
        are_dropped = self._engine.learned.get(_ARE_DROPPED)
        self.are_watched = are_dropped is not False and self._exist()
        if are_dropped is None:
            are_dropped = if_unknown
        self._are_left_out = self.are_watched and are_dropped
        return self._are_left_out

    def were_dropped(self) -> bool:
        """Return False if the last state lacks gradients that the program still has."""
        self.are_watched = False
        are_dropped = not self._exist()
        self._engine.learned[_ARE_DROPPED] = are_dropped
        return are_dropped or not self._are_left_out

    def _exist(self) -> bool:
        objects = self._engine.objects
        return any(
            parameter.is_leaf and parameter.grad is not None for parameter in objects.parameters(objects.modules())
        )
