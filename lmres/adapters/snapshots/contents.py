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
            self.baseline = self._later_baselines[len(calls)] = Baseline()
            self.walk(scopes(frame, of_set_up=True, setup_calls=calls) | self.beside())
        self.baseline = Baseline()
        found = self.walk(scopes(frame, of_set_up=True) | self.beside())
        self._first_graph, self._first_settings = nodes.encode(found.graph), process.settings()
        self._coming_folders = places.coming_folders(found.graph)
        life = {name: os.environ.get(name, "") for name in LIFE_VARIABLES}
        sources = _source_hashes(each.names for each in scopes(frame).values() if each.names is not None)
        self.set_up = SetUpNotes(
            built=tuning.built_settings(self._engine.objects),
            numbers=command_numbers(),
            life={**life, "pid": str(os.getpid()), "host": socket.gethostname()},
            generators=generators.origins(generators.states({})),
            files=places.written_files(),
            source=functools.reduce(operator.xor, set(sources.values()), 0),
            sources=sources,
            machine=machine.kind(),
        )
        return found

    def has_edited_source(self, earlier: SetUpNotes) -> bool:
        """Return whether one of the program's modules differs from that of an earlier process.

        The two setups end at different moments, so each may know modules that the other does not.
        """
        if earlier.sources is None:
            return earlier.source != self.set_up.source
        now = dict(self.set_up.sources or {})
        now |= _source_hashes(vars(sys.modules[name]) for name in earlier.sources.keys() - now if name in sys.modules)
        return any(now.get(name, digest) != digest for name, digest in earlier.sources.items())

    def watch_sources(self, frame: FrameType, arguments: Arguments) -> None:
        """Call it at the first forward of each step in a loop."""
        engine = self._engine
        if len(engine.loops.training) > 1 and engine.learned.get(ROUND_BEGAN) == engine.steps:
            if engine.steps > self._epoch_began + 1:  # else each step has its own iteration of the outermost loop
                self.sources.note_new_epoch()
            self._epoch_began = engine.steps
        if self.sources.are_stale:
            batch = functools.cache(lambda: hash_of_batch(arguments))
            self.sources.watch(self.walk(scopes(frame), []), batch)
        self.sources.at_forward()

    def other_structure(
        self, changes: Sequence[StructureChange], frame: FrameType, *, has_new_settings: bool
    ) -> list[str]:
        """Return how the structure of this process differs from that of a snapshot with these changes."""
        walked = self.walk(scopes(frame), []) if changes else None
        return self.structure.differences(changes, walked, has_new_settings=has_new_settings)

    def beside(self) -> dict[str, object]:
        """Return the objects that lmres knows of, whether a variable holds them or not."""
        found = {kind: list(getattr(self._engine.objects, kind)) for kind in KINDS} | {"passes": list(self.passes)}
        return {f"{BESIDE}{kind} {at}": each for kind, things in found.items() for at, each in enumerate(things)}

    def walk(self, roots: Mapping[str, object], guesses: list[Guess] | None = None) -> Walk:
        objects = self._engine.objects
        modules = objects.modules()
        own = [
            *objects.parameters(modules),
            *(each for m in modules for each in m._buffers.values() if each is not None),
        ]
        own += [shard for m in modules for _, shard in framework_of(m).shards(m)]
        states = [pair for at, each in enumerate(objects.optimizers) for pair in states_of(each, at)]
        kept = [*zip(own, itertools.repeat(None)), *states]
        scratch = [each for root in objects.roots for each in framework_of(root).scratch(root)]
        # An added object restores its own memory.
        held = (value for added in self.added.values() for value in getattr(added, "__dict__", {}).values())
        left_out = [value for value in held if isinstance(value, bytearray)]
        found = walk(roots, self.baseline, kept=kept, scratch=scratch, left_out=left_out, guesses=guesses)
        if torch.cuda.is_initialized():
            wait_for_streams([each for each in found.objects if issubclass(type(each), torch.cuda.Stream)])
        return found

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
        route, left = engine.loops.route(frame)
        is_in_loop = bool(route.running)
        self._follow_setup_loops()
        found = self.walk(scopes(frame) | self.beside() | {LEFT: left, ARGUMENTS: arguments}, guesses)
        edit_graph(found)
        taken = self.sources.taken(found)
        graph = nodes.encode(found.graph)
        route = route if arguments is None else Route((), route.ended)
        self._note_hidden(found.graph, [each.node for each in taken])
        inert = (each for node, each in zip(found.graph, found.objects, strict=True) if node.kind is Kind.INERT)
        futures = (each for each in inert if issubclass(type(each), Future) and self.baseline.index_of(each) is None)
        self.unfinished = [each for each in futures if not each.done() or not (each.cancelled() or each.exception())]
        places.note_folders(engine, self._coming_folders)
        numbers = [number for number, _, _ in objects.optimizers.all()]
        notes = SnapshotNotes(
            route=route,
            is_in_loop=is_in_loop,
            changes=self.structure.changes(found, route, graph, self._first_graph),
            taken=taken,
            updated=self.note_updated(found),
            set_up=self.set_up,
            learned=engine.learned,
            lost_times=engine.lost_times,
            time=time.time(),
            lifetime=process.lifetime(),
            settings=process.changed_since(self._first_settings),
            used={kind: [used for _, used, _ in getattr(objects, kind).all()] for kind in KINDS},
            stepped=[numbers.index(each) if each in numbers else -1 for each in engine.rounds.stepped if each >= 0],
            evaluation_counts=engine.rounds.evaluation_counts,
            internals=[[framework.internals(part) for framework, part in managed(root)] for root in objects.roots],
            process=process_id,
            unsought=unsought,
        )
        written = {GRAPH: graph, FIRST_GRAPH: self._first_graph, FIRST_RNG: self.initial_rng}
        return TrainingState(
            **{kind: tuple(getattr(objects, kind)) for kind in KINDS},
            extra_tensors={
                **{name: tensor.detach() for name, tensor in found.tensors.items()},
                **{name: torch.frombuffer(bytearray(data), dtype=torch.uint8) for name, data in written.items()},
            },
            extra=notes.encode(),
            states=dict(self.added),
            parts=found.parts,
        )

    def _follow_setup_loops(self) -> None:
        """Switch to the baseline that fits the present setup loops."""
        depth = len(self._engine.loops.setup.calls)
        self._engine.learned[SETUP_DEPTH] = depth
        if depth in self._later_baselines:
            self.baseline = self._later_baselines.pop(depth)
            self._first_graph = nodes.encode(self.baseline.graph)

    def _note_hidden(self, graph: nodes.Graph, counted: Sequence[int]) -> None:
        first = self.baseline.graph
        read_again = {id(graph[at]) for index in counted for at, _ in opaque.inside(graph, [index])}

        def is_hidden(node: nodes.GraphNode) -> bool:
            is_hashed = node.kind in (Kind.UNKNOWN, Kind.LONG)
            has_changed = is_hashed and node.first is not None and node.data != first[node.first].data
            return (node.kind is Kind.HIDDEN or has_changed) and id(node) not in read_again

        labels = sorted({node.label for node in graph if node.kind >= Kind.LONG and is_hidden(node)})
        if labels != self._hidden_labels:
            self._hidden_labels = labels
            named = (
                f"{path} (a {node.label.rpartition(':')[2]})"
                for path, node in nodes.below(graph, [0])
                if is_hidden(node) and BESIDE not in path[:1]
            )
            self.hidden = ", ".join(itertools.islice(named, 3))

    def note_updated(self, found: Walk, chosen: Mapping[int, int] | None = None) -> list[tuple[int, int]]:
        """Choose some small tensors on a device that the loop updates in place, such as the scales of FP8, for the
        fingerprint. Return a key for each, which stays while it is chosen, and its node. ``chosen``: the same from a
        restored snapshot, with the nodes of this walk."""
        if not torch.cuda.is_initialized():
            return []
        stored = {
            at: each
            for at, (node, each) in enumerate(zip(found.graph, found.objects, strict=True))
            if node.kind is Kind.TENSOR and node.data[0] == ValueSource.STORED and type(each) is torch.Tensor
            if each.is_cuda and not each.requires_grad and each.untyped_storage().nbytes() <= UPDATED_BYTES
        }
        if chosen is None:
            keys = {id(each): key for key, each in self._updated.items()}
            new = self._engine.steps << 32
            lasting = spread([at for at, each in stored.items() if id(each) in self._stored_before])
            chosen = {keys.get(id(stored[at]), new + at): at for at in lasting}
        updated = {key: stored[at] for key, at in chosen.items() if at in stored}
        if len(updated) != len(self._updated) or any(self._updated.get(at) is not t for at, t in updated.items()):
            self._samples.pop(True, None)
        self._updated, self._stored_before = updated, weakref.WeakValueDictionary({id(t): t for t in stored.values()})
        return [(key, chosen[key]) for key in updated]

    def fingerprint(self, *, with_buffers: bool = False) -> int | Late:
        """Return the fingerprint of the parameters, or a ``Late`` one from a device. 0 if they have none."""
        root = self._engine.objects.roots.in_use()
        sample = self._samples.get(with_buffers)
        if root is None:
            return 0
        if sample is None or sample[0]() is not root or not sample[1].holds():
            try:
                made = Sample((root,), beside=self._updated if with_buffers else None)
                sample = weakref.ref(root), made
                self._samples[with_buffers] = sample
            except CaptureError:
                return 0
        return sample[1].read()

    def forget(self) -> None:
        self._samples = {}


def _source_hashes(modules: Iterable[Mapping[str, object]]) -> dict[str, int]:
    """Return a hash of the file of each module that belongs to the program. ``modules``: their globals."""
    found = {}
    for names in modules:
        path = names.get("__file__")
        if type(path) is str and is_program(path):
            with contextlib.suppress(OSError):
                found[str(names.get("__name__"))] = zlib.crc32(Path(path).read_bytes())
    return found


def states_of(optimizer: torch.optim.Optimizer, number: int) -> Iterator[tuple[torch.Tensor, tuple[int, int, str]]]:
    """Yield the tensors of an optimizer's state, each with its place."""
    parameters = (each for group in optimizer.param_groups for each in group["params"])
    positions = {id(each): at for at, each in enumerate(parameters)}
    for parameter, state in optimizer.state.items():
        for key, each in state.items() if type(state) is dict else ():
            if isinstance(each, torch.Tensor):
                yield each, (number, positions.get(id(parameter), -1), str(key))


def command_numbers() -> dict[str, float]:
    """Return the numbers in the command line, by their options. The rest is not captured, since it may hold secrets."""
    numbers = {}
    for before, word in itertools.pairwise(sys.argv):
        option, _, value = word.rpartition("=")
        with contextlib.suppress(ValueError):
            if (option or before.startswith("-")) and math.isfinite(number := float(value)):
                numbers[option or before.partition("=")[0]] = int(number) if number.is_integer() else number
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
        known = self._engine.learned.get(_ARE_DROPPED)
        self.are_watched = known is not False and self._exist()
        self._are_left_out = self.are_watched and (if_unknown if known is None else known)
        return self._are_left_out

    def were_dropped(self) -> bool:
        """Return False if the last state lacks gradients that the program still has."""
        self.are_watched = False
        are_dropped = not self._exist()
        self._engine.learned[_ARE_DROPPED] = are_dropped
        return are_dropped or not self._are_left_out

    def _exist(self) -> bool:
        objects = self._engine.objects
        return any(each.is_leaf and each.grad is not None for each in objects.parameters(objects.modules()))
