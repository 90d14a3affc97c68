"""Resume from a snapshot that was taken with a different world size.

Each rank receives the snapshot of one old rank, its *donor*, and applies it by the rules of ``cross_rank``. Several
ranks may have the same donor. ``progress`` converts the donor's batch and step counters. Shards in the program's
variables are restored only if they can be resharded.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.spi.engine import Memory
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.variables import nodes
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.tensors import SOURCE_FIELD, TensorNodeData, ValueSource
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification.verifier import ResumeVerifier, join_findings
from lmres.autoresume.program.outputs import reused_names
from lmres.autoresume.resume.other_ranks.cross_rank import CrossRankRules
from lmres.autoresume.resume.other_ranks.new_ranks import NewRankValues
from lmres.autoresume.resume.other_ranks.progress import ProgressRescaler
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.snapshots.contents import ProgramContents
from lmres.system.formatting import join_truncated
from lmres.system.log_output import write_log_line
from lmres.system.torch_support import explain_error

_WORLD_SIZED_NAME = re.compile(r"(?i)(^|[._:])(world(_size)?|num_(replicas|samples|shards)|total_size)$")
"""Integers that follow from the world size. They are equal on all ranks, so no comparison finds them."""


def make_resize_report(
    resharded: Resharding,
    progress: ProgressRescaler | None,
    objects: ProgramObjects,
    settings: Sequence[VariableDifference],
) -> Callable[[], None]:
    """Return a callback that logs how the new world size affects the training.

    Run the callback after the next step. A learning rate that the program computes by itself is not known earlier.

    Args:
        resharded: Describes the change of world size.
        progress: The converted counters, or None if the snapshot has no object graph.
        objects: The program's training objects. The optimizers must still have the captured learning rate.
        settings: The optimizer and scheduler settings that have changed.
    """
    old_lr = _format_learning_rate(objects)
    details = []
    batch_sizes = None
    if progress is not None:
        batch_sizes = progress.global_batch
        if progress.remaining_steps is not None:
            old_steps, new_steps = progress.remaining_steps
            details.append(f"The loop had at most {old_steps} steps left, and now has at most {new_steps}")
        if progress.counters:
            details.append(f"These counters were converted to the new epoch length: {join_findings(progress.counters)}")
    if settings:
        details.append(f"These settings of the program take effect: {join_findings(settings)}")
    summary = resharded.summary(batch_sizes)

    def report() -> None:
        sentences = [summary]
        new_lr = _format_learning_rate(objects)
        if old_lr and new_lr:
            sentences.append(f"The learning rate was {old_lr}, and is {new_lr}")
        write_log_line(f"lmres: {'. '.join(sentences + details)}")

    return report


def _format_learning_rate(objects: ProgramObjects) -> str:
    for optimizer in objects.optimizers:
        for group in optimizer.param_groups:
            lr = group.get("lr")
            if isinstance(lr, (int, float, torch.Tensor)):
                return f"{float(lr):.4g}"
    return ""


class ResizeRules(CrossRankRules):
    """Cross-rank rules for a new world size, which also convert counters and skip shards that no longer fit.

    Args:
        captured: The donor's snapshot.
        contents: Gives access to this process's baseline and data loaders.
        resharded: Describes the change of world size.
        verifier: Receives a finding for each part that cannot be converted.
    """

    def __init__(
        self, captured: SnapshotReader, contents: ProgramContents, resharded: Resharding, verifier: ResumeVerifier
    ) -> None:
        super().__init__(captured, contents)
        self.progress = ProgressRescaler(captured, self.heads, resharded.old_world_size / resharded.world_size)
        self._resharded = resharded
        self._differences = verifier.findings.differences
        self._own_values: NewRankValues | None = None

    def compare_ranks(self, setup_walk: WalkResult) -> set[int]:
        """Return the captured nodes that hold another rank's values. All ranks must call this after their setup."""
        self._own_values = NewRankValues(self._captured, setup_walk, self._resharded)
        return self._own_values.kept_nodes

    def rank_local_nodes(self, matches: Mapping[int, int], live_walk: WalkResult) -> set[int]:
        try:
            self.progress.convert(matches, live_walk, self._contents.baseline.graph)
        except Exception as error:  # e.g. from a custom sampler; losing the position beats losing the snapshot
            reraise_if_from_signal(error)
            self._differences.append(
                f"the step counters could not be converted to the new number of ranks ({explain_error(error):.300})"
            )

        unrestorable = self._unrestorable_shards(matches, live_walk)
        if unrestorable:
            graph = self._captured.graph
            node_ids = {id(graph[index]) for index in unrestorable}
            names = {path.partition("[")[0] for path, node in nodes.reachable_nodes(graph, [0]) if id(node) in node_ids}
            self._differences.append(
                f"the tensors in {join_truncated(sorted(names), 20)} cannot be resharded and are not restored:"
                " use DTensors"
            )
        assert self._own_values is not None
        self._own_values.on_restore_point(live_walk)
        return unrestorable | self._own_values.kept_nodes | super().rank_local_nodes(matches, live_walk)

    def _rank_local_keys(self, index: int, live_node: GraphNode, live: Any) -> Iterator[Any]:
        yield from super()._rank_local_keys(index, live_node, live)
        node = self._captured.graph[index]
        if node.first is None and node.names:
            live_parts = live_node.parts()
            yield from (n for n in node.names if type(live_parts.get(n)) is int and _WORLD_SIZED_NAME.search(n))

    def record_lowered_counters(self, engine: Memory) -> None:
        """Protect the files that are named after a counter which the conversion has lowered."""
        for counter in self.progress.counters:
            if counter.live < counter.saved:
                reused_names.record_lowered_counter(engine, counter.saved, counter.live)

    def _unrestorable_shards(self, matches: Mapping[int, int], walk: WalkResult) -> set[int]:
        """Return the captured nodes that hold shards which do not fit the new number of ranks."""
        resharded = self._resharded
        trained = [obj for obj in walk.objects if issubclass(type(obj), torch.Tensor) and obj.requires_grad]
        dtensors = [tensor for tensor in trained if hasattr(type(tensor), "device_mesh")]
        has_new_layout = bool(dtensors) and not resharded.has_same_shards_as_donor(dtensors)
        items = self._captured.item_names
        full_shapes = {tuple(tensor.shape) for tensor in trained if tensor.is_leaf}

        unrestorable = set()
        for index, live_index in matches.items():
            node = self._captured.graph[index]
            if node.kind not in (Kind.TENSOR, Kind.ARRAY) or node.data[SOURCE_FIELD] != ValueSource.STORED:
                continue
            described = TensorNodeData(*node.data)
            item = items.get(described.where[0], "")
            if not item:
                continue

            live = walk.objects[live_index]
            shape = tuple(described.shape)
            is_shard = has_new_layout and node.first is not None and resharded.has_shard_shape(item)
            if is_shard and shape == live.shape and shape in full_shapes:
                is_shard = False  # it has the shape of a full parameter at both world sizes
            if is_shard or (described.is_sharded and not resharded.can_fill(item, live)):
                unrestorable.add(index)
        return unrestorable
