"""Collect the Python state of the program for a snapshot.

Besides the models and optimizers, a snapshot holds the object graph of the program's variables, the call path to the
training loop, and metadata. ``captured`` defines the metadata and reads all three back.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import operator
import os
import re
import socket
import sys
import weakref
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from types import FrameType

import torch

from lmres.adapters.capture import rng_seeds
from lmres.adapters.capture.async_reads import DeviceAssumption
from lmres.adapters.capture.copy_cuda import wait_for_streams
from lmres.adapters.capture.fingerprint import pick_evenly
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.code.session import end_setup, pinned_path
from lmres.adapters.detectors.replay import machine
from lmres.adapters.loaders.passes import LoaderTracker
from lmres.adapters.runtime.call_stack import is_user_file
from lmres.adapters.schema.findings import Finding
from lmres.adapters.schema.metadata import (
    BASELINE_GRAPH,
    GRAPH,
    HEAD_RNG,
    LIST_ORDERS,
    SetupMetadata,
    SnapshotMetadata,
)
from lmres.adapters.schema.position import CallPath
from lmres.adapters.schema.structure import StructureChange
from lmres.adapters.snapshots.state import StateContents
from lmres.adapters.spi.registry import framework_of
from lmres.adapters.steps.listeners import CapturePoint, ForwardArguments
from lmres.adapters.steps.registry import REGISTRY_NAMES
from lmres.adapters.steps.settings import initial_settings
from lmres.adapters.variables.baseline import Baseline
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Kind, encode, reachable_nodes
from lmres.adapters.variables.orders import ListOrders
from lmres.adapters.variables.package_state import PackageState, saved_objects
from lmres.adapters.variables.scopes import scopes
from lmres.adapters.variables.tensors import ValueSource
from lmres.adapters.variables.views import has_opaque_type
from lmres.adapters.variables.walk import WalkResult, sampled_objects, walk
from lmres.adapters.verification.first_batch import FirstBatch
from lmres.adapters.verification.step_hashes import hash_batch
from lmres.autoresume.program import process
from lmres.autoresume.program.engine import ProgramEngine
from lmres.autoresume.program.inputs import SetupInputs
from lmres.autoresume.program.outputs import places
from lmres.autoresume.program.outputs.setup_paths import SetupRecorder
from lmres.autoresume.program.program_text import ProgramText
from lmres.autoresume.program.sources import SourceTracker
from lmres.autoresume.program.structure import StructureTracker
from lmres.autoresume.snapshots.forecast import Forecast
from lmres.autoresume.snapshots.graph_memory import GraphMemory, find_graphs, overwritten_gradients
from lmres.autoresume.snapshots.handovers import Handovers
from lmres.link.modules import InstallLocations
from lmres.outputs.open_files import is_shared_memory

ARGUMENTS_ROOT = f"{SYNTHETIC_PREFIX}arguments"
REPLIES_ROOT = f"{SYNTHETIC_PREFIX}replies in queues"
ENDED_LOOPS_ROOT = f"{SYNTHETIC_PREFIX}left by ended loops"
PER_PROCESS_ENV_VARS = (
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
MAX_INPLACE_TENSOR_BYTES = 1 << 20


class ProgramContents(StateContents):
    """Walks the program's variables and assembles the ``TrainingState`` of a snapshot.

    Args:
        engine: Tracks the program's objects, loops and steps.
        passes: Tracks the program's data loader passes.
    """

    _engine: ProgramEngine

    def __init__(self, engine: ProgramEngine, passes: LoaderTracker) -> None:
        super().__init__(engine)
        self.head_rng = (-1, b"")
        """A step, and the packed RNG states at the loop head that has followed it."""
        self.passes = passes
        self.baseline = Baseline()
        self.packages = PackageState()
        self.loaded_globals: list[tuple[str, str]] = []
        """The packages' globals that a restarted setup has changed since its first load, as (module, name)."""
        self.inputs = SetupInputs()
        self.paths = SetupRecorder(engine)
        self.text = ProgramText()
        self.sources = SourceTracker(engine)
        self.first_batch = FirstBatch(engine)
        self.structure = StructureTracker(engine)
        self.graph_memory = GraphMemory()
        self.handovers = Handovers()
        self.unfinished_futures: list[Future[object]] = []
        """The futures created by the training loop that were unfinished when the state was last collected."""
        self.forecast = Forecast(self.sources, lambda: self.ignored_variables)
        self.list_orders = ListOrders([], 0)
        self._encoded_baseline = b""
        self._epoch_start_step = 0
        self._baselines_by_depth: dict[int, Baseline] = {}
        """Other baselines, by number of setup calls. If a setup loop repeats, setup ends where that loop begins."""
        self._setup_settings: dict[str, object] = {}
        self._expected_folders: list[str] = []
        self._previous_candidates: Mapping[int, torch.Tensor] = {}

    def take_baseline(self, frame: FrameType, changed: Sequence[object] = ()) -> WalkResult:
        """Record the baseline object graph and ``setup_metadata`` at the end of setup, and return the baseline walk.

        Args:
            frame: The program's innermost frame.
            changed: Objects that the loop has already changed, so that every snapshot must store them.
        """
        self.paths.finish()
        self.inputs.stop()
        end_setup()
        self.structure.end_setup()
        self._engine.objects.drop_drafts()
        for calls in self._engine.loops.setup.possible_future_calls():
            self.baseline = Baseline()
            self._baselines_by_depth[len(calls)] = self.baseline
            self.walk(scopes(frame, setup_only=True, setup_calls=calls) | self.registered_roots())

        self.baseline = Baseline()
        walked = self.walk(scopes(frame, setup_only=True) | self.registered_roots())
        self._encoded_baseline = self.baseline.encode()
        self.list_orders = ListOrders.of(walked)
        self.baseline.full_checks.watch(sampled_objects(walked))
        for other in self._baselines_by_depth.values():
            other.full_checks = self.baseline.full_checks
        for baseline, obj in itertools.product([self.baseline, *self._baselines_by_depth.values()], changed):
            baseline.mark_changed(obj)
        self.loaded_globals += self.packages.find_changes()
        self.packages.watch(scopes(frame))
        self.handovers.watch(walked.objects)
        self._setup_settings = process.read_settings()
        self._expected_folders = places.find_pending_dirs(walked.graph)

        process_variables = {name: os.environ.get(name, "") for name in PER_PROCESS_ENV_VARS}
        imported = self.inputs.user_modules()
        running = [scope.names for scope in scopes(frame).values() if scope.names is not None]
        # Another version of a package on PYTHONPATH is a difference of the host, and not an edit of the program.
        installed = InstallLocations().installed_prefixes
        own = [names for names in imported if not str(names.get("__file__")).startswith(installed)]
        source_hashes = _source_hashes(own + running)
        self.text = ProgramText(imported + running)
        self.setup_metadata = SetupMetadata(
            built=initial_settings(self._engine.objects),
            numbers=numeric_cli_options(),
            life={**process_variables, "pid": str(os.getpid()), "host": socket.gethostname()},
            generators=rng_seeds.seed_digests(rng_seeds.collect_states({})),
            files=[path for path in places.written_files() if not is_shared_memory(path)],
            source=functools.reduce(operator.xor, set(source_hashes.values()), 0),
            sources=source_hashes,
            inputs=self.text.digest(),
            machine=machine.signature(),
        )
        return walked

    def on_user_save(self, contents: Sequence[object]) -> None:
        """Treat what the program passes to a user checkpoint as training state."""
        saved = saved_objects(contents)
        self.baseline.full_checks.on_save(saved)
        self.packages.on_save(saved)

    def has_changed_inputs(self, earlier: SetupMetadata) -> bool:
        """Return whether the source, the arguments or the configuration may differ from those of ``earlier``."""
        return earlier.inputs is None or earlier.inputs != self.setup_metadata.inputs or self.has_edited_source(earlier)

    def has_edited_source(self, earlier: SetupMetadata) -> bool:
        """Return whether any of the program's source files has changed since ``earlier`` was recorded.

        Setup ends at different points in the two processes, so each may have hashed modules that the other has not.
        """
        if earlier.sources is None:
            return earlier.source != self.setup_metadata.source

        current = dict(self.setup_metadata.sources or {})
        unhashed = earlier.sources.keys() - current
        current |= _source_hashes(vars(sys.modules[name]) for name in unhashed if name in sys.modules)
        return any(current.get(name, digest) != digest for name, digest in earlier.sources.items())

    def watch_sources(self, frame: FrameType, arguments: ForwardArguments) -> None:
        """Look for new data sources of the loop. Call it at the first forward pass of a step, if that is needed."""
        engine = self._engine
        if len(engine.loops.training_loops) > 1 and engine.notes.iteration_start_step == engine.steps:
            if engine.steps > self._epoch_start_step + 1:  # an outer iteration with a single step is not an epoch
                self.sources.on_new_epoch()
            self._epoch_start_step = engine.steps
        self.first_batch.on_forward(arguments)
        if self.sources.needs_scan:
            batch_hash = functools.cache(lambda: hash_batch(arguments))
            self.sources.watch(self.walk(scopes(frame), []), batch_hash)

    def structure_differences(
        self, changes: Sequence[StructureChange], frame: FrameType, *, has_new_settings: bool
    ) -> list[str]:
        """Describe how the live program's structure differs from that of a snapshot that recorded ``changes``."""
        walked = self.walk(scopes(frame), []) if changes else None
        return self.structure.differences(changes, walked, has_new_settings=has_new_settings)

    def registered_roots(self) -> dict[str, object]:
        """Return the tracked models, optimizers and other objects as graph roots, since no variable may hold them."""
        objects_by_kind = {kind: list(getattr(self._engine.objects, kind)) for kind in REGISTRY_NAMES}
        objects_by_kind["passes"] = list(self.passes)
        return {
            f"{SYNTHETIC_PREFIX}{kind} {index}": obj
            for kind, objects in objects_by_kind.items()
            for index, obj in enumerate(objects)
        }

    def walk(
        self,
        roots: Mapping[str, object],
        assumptions: list[DeviceAssumption] | None = None,
        may_pack: Callable[[object], bool] = lambda container: True,
    ) -> WalkResult:
        """Build the object graph that is reachable from ``roots``.

        The graph only refers to model and optimizer tensors, because their values are captured separately.

        Args:
            roots: The scopes and objects to start from, by name.
            assumptions: If given, receives assumptions about device values. See ``Collector.collect``.
            may_pack: See ``variables.walk``.
        """
        objects = self._engine.objects
        modules = objects.modules()
        model_tensors = list(objects.parameters(modules))
        model_tensors += [buffer for module in modules for buffer in module._buffers.values() if buffer is not None]
        frameworks = [(framework_of(module), module) for module in modules]
        model_tensors += [shard for framework, module in frameworks for _, shard in framework.shards(module)]
        optimizer_states = [
            entry
            for index, optimizer in enumerate(objects.optimizers)
            for entry in optimizer_state_tensors(optimizer, index)
        ]
        captured_separately = [*zip(model_tensors, itertools.repeat(None)), *optimizer_states]
        scratch = [obj for framework, module in frameworks for obj in framework.scratch(module)]
        scratch += overwritten_gradients()

        # Objects registered with ``add_state`` restore their byte buffers and their opaque parts themselves.
        registered = [
            value for added in self.added_states.values() for value in (added, *getattr(added, "__dict__", {}).values())
        ]
        excluded = [value for value in registered if isinstance(value, bytearray) or has_opaque_type(value)]

        walked = walk(
            roots,
            self.baseline,
            model_tensors=captured_separately,
            scratch=scratch,
            excluded=excluded,
            guesses=assumptions,
            may_pack=may_pack,
        )
        if torch.cuda.is_initialized():
            wait_for_streams([obj for obj in walked.objects if issubclass(type(obj), torch.cuda.Stream)])
        return walked

    def training_state(
        self,
        capture_point: CapturePoint,
        assumptions: list[DeviceAssumption] | None,
        *,
        edit_graph: Callable[[WalkResult], None],
        process_id: int,
        seek_problem: Finding | None,
    ) -> TrainingState:
        """Assemble the training state of a snapshot, including the object graph and the metadata.

        Args:
            capture_point: The program's current frame, and the forward's arguments if the capture is at a forward pass.
            assumptions: If given, receives assumptions about device values. See ``Collector.collect``.
            edit_graph: Modifies the object graph in place before it is encoded.
            process_id: Identifies this process in the log of step hashes.
            seek_problem: Why the position in the training loop cannot be restored, or None.
        """
        frame, arguments = capture_point
        engine = self._engine
        objects = self._engine.objects
        call_path, ended_loop_values = engine.loops.get_call_path(frame)
        is_in_loop = bool(call_path.running)
        self._select_baseline()
        objects.drop_drafts()

        self.packages.capture_changes()
        roots = scopes(frame) | self.registered_roots()
        roots |= {ENDED_LOOPS_ROOT: ended_loop_values, ARGUMENTS_ROOT: arguments}
        if replies := self.handovers.replies():
            roots[REPLIES_ROOT] = replies
        with self.baseline.full_checks.for_snapshot():
            walked = self.walk(roots, assumptions)
        edit_graph(walked)
        source_counts = self.sources.counts(walked)
        encoded_graph = self.baseline.strings.encode(walked.graph)
        if arguments is not None:
            call_path = CallPath((), call_path.ended)
        self.forecast.update(walked, self.baseline.graph, [count.node for count in source_counts if not count.is_idle])
        self.unfinished_futures = self._unfinished_futures(walked)
        places.record_created_dirs(engine, self._expected_folders)
        self._record_transactions(walked)

        graphs = find_graphs(walked)
        changes = self.structure.record_changes(
            walked, call_path, encoded_graph, self._encoded_baseline, graph_steps={step for _, step in graphs}
        )
        metadata = SnapshotMetadata(
            route=call_path,
            is_in_loop=is_in_loop,
            changes=changes,
            taken=source_counts,
            updated=self.track_inplace_tensors(walked),
            lifetime=process.lifetime(),
            settings=process.changed_since(self._setup_settings),
            unsought=seek_problem,
            graphs=graphs,
            static=self.graph_memory.find_static(walked),
            pass_counts=self.passes.pass_counts(walked.objects),
            **self.common_metadata(process_id),
        )
        blobs = {GRAPH: encoded_graph, BASELINE_GRAPH: self._encoded_baseline, LIST_ORDERS: encode(self.list_orders)}
        if arguments is not None and self.head_rng[0] == engine.steps:
            blobs[HEAD_RNG] = self.head_rng[1]
        return self.assemble(metadata, blobs, tensors=walked.tensors, device_rows=walked.parts)

    def _record_transactions(self, walked: WalkResult) -> None:
        self._engine.notes.transactions = None
        if "sqlite3" in sys.modules:
            from lmres.autoresume.program.outputs import transactions

            self._engine.notes.transactions = transactions.capture(walked.objects)

    def restore_transactions(self, frame: FrameType) -> None:
        """Repeat what the program's database connections had not committed at the restored snapshot."""
        if packed := self._engine.notes.transactions:
            from lmres.autoresume.program.outputs import transactions

            self._engine.notes.transactions = None
            transactions.restore(packed, self.walk(scopes(frame), []).objects)

    def name_variables(self, message: str, frame: FrameType) -> str:
        """Add the program's variable, or else the class, to each "model N" and "optimizer N" in an error message."""
        walked = self.walk(scopes(frame), [])
        paths = {id(node): path for path, node in reachable_nodes(walked.graph, [0])}
        variables = {id(obj): paths.get(id(node)) for node, obj in zip(walked.graph, walked.objects, strict=True)}

        def add_name(match: re.Match[str]) -> str:
            registry = self._engine.objects.roots if match[1] == "model" else self._engine.objects.optimizers
            obj = list(registry)[int(match[2])]
            return f"{match[0]} ({', '.join(filter(None, (variables.get(id(obj)), type(obj).__qualname__)))})"

        return re.sub(r"\b(model|optimizer) (\d+)\b(?! \()", add_name, message)

    def _unfinished_futures(self, walked: WalkResult) -> list[Future[object]]:
        """Return the futures that were created after setup and had no result during the walk, unless they failed."""
        inert = [obj for node, obj in zip(walked.graph, walked.objects, strict=True) if node.kind is Kind.INERT]
        self.handovers.watch(inert)
        unfinished = []
        for obj in inert:
            if issubclass(type(obj), Future) and self.baseline.index_of(obj) is None:
                has_failed = obj.done() and (obj.cancelled() or obj.exception())
                if not has_failed:
                    unfinished.append(obj)
        return unfinished

    def _select_baseline(self) -> None:
        """Switch to the baseline that matches the current number of setup calls."""
        depth = len(self._engine.loops.setup.calls)
        self._engine.notes.setup_depth = depth
        if depth in self._baselines_by_depth:
            self.baseline = self._baselines_by_depth.pop(depth)
            self._encoded_baseline = self.baseline.encode()

    def track_inplace_tensors(
        self, walked: WalkResult, chosen: Mapping[int, int] | None = None
    ) -> list[tuple[int, int]]:
        """Select small, long-lived GPU tensors to include in the fingerprint.

        The loop typically updates such tensors in place, as it does with FP8 scales.

        Args:
            walked: The current object graph.
            chosen: A restored snapshot's selection, which maps keys to node indices in ``walked``. If None, a new
                selection is made.

        Returns:
            The key and node index of each selected tensor. A tensor keeps its key while it stays selected.
        """
        if not torch.cuda.is_initialized():
            return []

        candidates = {}
        for index, (node, obj) in enumerate(zip(walked.graph, walked.objects, strict=True)):
            if node.kind is not Kind.TENSOR:
                continue
            value_source = node.data[0]
            if value_source != ValueSource.STORED or type(obj) is not torch.Tensor:
                continue
            if obj.is_cuda and not obj.requires_grad and obj.untyped_storage().nbytes() <= MAX_INPLACE_TENSOR_BYTES:
                candidates[index] = obj

        if chosen is None:
            existing_keys = {id(tensor): key for key, tensor in self._inplace_tensors.items()}
            new_key_base = self._engine.steps << 32
            long_lived = pick_evenly(
                [index for index, tensor in candidates.items() if id(tensor) in self._previous_candidates]
            )
            chosen = {existing_keys.get(id(candidates[index]), new_key_base + index): index for index in long_lived}

        updated = {key: candidates[index] for key, index in chosen.items() if index in candidates}
        is_same_count = len(updated) == len(self._inplace_tensors)
        if not is_same_count or any(self._inplace_tensors.get(key) is not tensor for key, tensor in updated.items()):
            self._samples.pop(True, None)  # the sample for ``with_buffers=True``
        self._inplace_tensors = updated
        self._previous_candidates = weakref.WeakValueDictionary({id(tensor): tensor for tensor in candidates.values()})
        return [(key, chosen[key]) for key in updated]


def _source_hashes(modules: Iterable[Mapping[str, object]]) -> dict[str, int]:
    """Hash the source files of the program's modules, given their globals. Return the hashes by module name."""
    hashes = {}
    for module_globals in modules:
        path = module_globals.get("__file__")
        if type(path) is str and is_user_file(path):
            with contextlib.suppress(OSError):
                hashes[str(module_globals.get("__name__"))] = zlib.crc32(Path(pinned_path(path)).read_bytes())
    return hashes


def optimizer_state_tensors(
    optimizer: torch.optim.Optimizer, optimizer_index: int
) -> Iterator[tuple[torch.Tensor, tuple[int, int, str]]]:
    """Yield each state tensor of an optimizer with its location: (optimizer index, parameter index, state key)."""
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    positions = {id(parameter): position for position, parameter in enumerate(parameters)}
    for parameter, state in optimizer.state.items():
        if type(state) is not dict:
            continue
        position = positions.get(id(parameter), -1)
        for key, value in state.items():
            if isinstance(value, torch.Tensor):
                yield value, (optimizer_index, position, str(key))


def numeric_cli_options() -> dict[str, float]:
    """Return the numeric command-line options by name. Other arguments are left out because they may hold secrets."""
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
