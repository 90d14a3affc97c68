"""Restore the training objects of a snapshot (``snapshots.restoring``), using what its variables tell about them."""

from collections.abc import Callable, Mapping, Sequence

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.schema.findings import Reason
from lmres.adapters.snapshots import restoring
from lmres.adapters.snapshots.restoring import RestoreTargets
from lmres.adapters.steps.registry import REGISTRY_NAMES, ProgramObjects
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.nodes import SYNTHETIC_PREFIX, Graph, Kind
from lmres.adapters.variables.tensors import SHAPE_FIELD, SOURCE_FIELD, TensorNodeData, ValueSource
from lmres.autoresume.resume.attempt import VariableWriter
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.errors import StateMismatch


def check_parameter_shapes(captured: SnapshotReader, setup_graph: Graph) -> None:
    """Raise ``StateMismatch`` if this setup created a parameter with a different shape than the captured setup."""
    matches = compare.match_nodes(captured.baseline_graph, setup_graph)
    for path, node in nodes.reachable_nodes(captured.graph, [0]):
        if node.kind is not Kind.TENSOR or node.first not in matches or node.data[SOURCE_FIELD] != ValueSource.KEPT:
            continue
        tensor = TensorNodeData(*node.data)
        if not tensor.is_parameter or not tensor.shape:
            continue

        old_data = captured.baseline_graph[node.first].data
        new_data = setup_graph[matches[node.first]].data
        had_shape_after_setup = old_data and old_data[SHAPE_FIELD] == tensor.shape
        if not had_shape_after_setup or not new_data:
            continue

        new_shape = new_data[SHAPE_FIELD]
        if new_shape not in (tensor.shape, [0]):  # ZeRO-3 shows a parameter as empty
            name = path.partition(".")[2] or path
            raise StateMismatch(
                f"parameter '{name}' was captured with the shape {tensor.shape}, but here it has {new_shape}"
            )


def find_targets(
    captured: SnapshotReader,
    written: Mapping[str, object],
    objects: ProgramObjects,
    *,
    search_heap: bool,
    may_unwrap: bool = False,
    is_matched: Callable[[object], bool] = lambda _: False,
) -> RestoreTargets:
    """Find the live model, optimizer, scheduler or scaler for each captured one.

    Args:
        captured: The snapshot.
        written: The result of ``VariableWriter.write``, with the objects that were matched through variables.
        objects: The registry of the program's training objects.
        search_heap: Whether to search all objects of the process for the models that ``written`` lacks.
        may_unwrap: Whether a model may also stand in for its missing wrapper, as when a single rank needs no DDP.
        is_matched: Returns whether a live object is already matched to another captured object.
    """
    known = {
        kind: [
            written.get(f"{SYNTHETIC_PREFIX}{kind} {index}", MISSING)
            for index in range(len(captured.loaded.meta[kind]))
        ]
        for kind in REGISTRY_NAMES
    }
    return restoring.find_targets(
        captured.loaded, objects, known, search_heap=search_heap, may_unwrap=may_unwrap, is_matched=is_matched
    )


def load_state(
    captured: SnapshotReader,
    writer_class: type[VariableWriter],
    targets: RestoreTargets,
    contents: ProgramContents,
    objects: ProgramObjects,
    tensors: Mapping[str, torch.Tensor],
    problems: list[Reason],
    resharding: Resharding | None = None,
    before_copy: Callable[[Sequence[torch.Tensor]], None] = lambda tensors: None,
) -> None:
    """Load the snapshot into the target objects, and restore the process-wide RNG states.

    Args:
        captured: The snapshot.
        writer_class: Tells which of the captured objects the program still needs.
        targets: The live objects to restore into, from ``find_targets``.
        contents: Provides the state that adapters and frameworks add.
        objects: The registry of the program's training objects. Its entries are replaced by the targets.
        tensors: Additional tensors to fill, by name.
        problems: Receives a finding for each part that could not be restored.
        resharding: Set if the snapshot was taken with a different world size.
        before_copy: Called with the live tensors that are about to be overwritten.

    Raises:
        StateMismatch: If no model was found, or the parameters do not fit.
        ReshardRefused: If the state does not fit the program at the new world size.
    """
    is_traced = any(target is not MISSING for target in targets["optimizers"])
    restoring.load_state(
        captured,
        targets,
        objects,
        problems,
        states=contents.added_states,
        tensors=tensors,
        resharding=resharding,
        before_copy=before_copy,
        expose_state=contents.expose_framework_state,
        is_needed=lambda kind, index: (
            not is_traced or writer_class.is_needed(captured, f"{SYNTHETIC_PREFIX}{kind} {index}")
        ),
    )
