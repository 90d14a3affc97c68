"""Compare the data that the setup has built with that of the captured process, and restore the order of its lists.

A snapshot holds only digests of such data. ``verification.host_data`` decides what a difference means.
"""

from collections.abc import Collection, Iterable
from types import FrameType

from lmres.adapters.verification.host_data import DataReport
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.resume.setup_changes import SetupChanges
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.autoresume.variables import compare, nodes
from lmres.autoresume.variables.difference import Description, VariableDifference
from lmres.autoresume.variables.nodes import Graph, Kind
from lmres.autoresume.variables.orders import ListOrders
from lmres.autoresume.variables.tensors import TensorNodeData
from lmres.autoresume.variables.walk import WalkResult

_SEQUENCES = ("list", "tuple")
"""Dicts are left out, because a copy of the environment differs at each start."""


def restore_orders(attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult) -> WalkResult:
    """Give the setup's lists of names their captured order, if that makes its data the same. Return the new walk."""
    captured = attempt.captured
    contents = attempt.contents
    settings = attempt.settings
    may_be_edited = settings.is_update or (
        settings.is_new_job and contents.has_changed_inputs(captured.metadata.set_up)
    )
    if captured.list_orders is None or may_be_edited or captured.list_orders == contents.list_orders:
        return setup_walk
    reordered = captured.list_orders.reordered(setup_walk)
    if not reordered:
        return setup_walk

    originals = [list(items) for items, _ in reordered]
    for items, ordered in reordered:
        items[:] = ordered
    setup_walk = contents.take_baseline(frame)
    baseline = captured.baseline_graph
    if any(map(_is_large, compare.differences(baseline, baseline, setup_walk.graph))):  # it may follow the new order
        for (items, _), original in zip(reordered, originals, strict=True):
            items[:] = original
        return contents.take_baseline(frame)

    findings = attempt.verifier.findings
    if findings.host_change and settings.accept != "exact":
        names = ", ".join(_paths_of(setup_walk, {id(items) for items, _ in reordered}))
        findings.equivalences.append(f"{findings.host_change}, where {names} had another order, which was restored")
    return setup_walk


def _paths_of(walk: WalkResult, object_ids: Collection[int]) -> list[str]:
    node_ids = {id(node) for node, obj in zip(walk.graph, walk.objects, strict=True) if id(obj) in object_ids}
    return [path for path, node in nodes.reachable_nodes(walk.graph, [0]) if id(node) in node_ids] or ["a list"]


def report(
    captured: SnapshotReader, orders: ListOrders, data_changes: Iterable[VariableDifference], changes: SetupChanges
) -> DataReport:
    """Summarize the differences in the setup's data for the vote of the ranks.

    Args:
        captured: The snapshot.
        orders: The orders and lengths of this setup's lists.
        data_changes: The result of ``SetupChanges.data_changes``.
        changes: Describes both setups.
    """
    # Another processor or library may compute other floating-point numbers from the same files.
    is_other_machine = changes.old_setup.machine != changes.new_setup.machine
    large = [diff for diff in data_changes if _is_large(diff)]
    if is_other_machine:
        float_paths = _float_paths(captured.graph) if large else set()
        large = [diff for diff in large if diff.path not in float_paths]

    old_orders = captured.list_orders
    has_same_lengths = old_orders is not None and old_orders.long_items == orders.long_items
    redrawn = (diff for diff in large if (_has_same_form(diff) if diff.saved.is_array else has_same_lengths))
    return DataReport(
        changed={diff.path: str(diff) for diff in large},
        redrawn=next(map(str, redrawn), ""),
        unchanged=_data_paths(captured.baseline_graph) if changes.is_new_job else None,
    )


def _is_large(diff: VariableDifference) -> bool:
    """Return whether a difference is in a tensor, an array or a long list."""
    if not (isinstance(diff.saved, Description) and isinstance(diff.live, Description)):
        return False
    if diff.saved.is_array:
        return not diff.saved.is_scalar
    return diff.saved == diff.live and diff.saved.class_name in _SEQUENCES


def _has_same_form(diff: VariableDifference) -> bool:
    """Return whether two tensors or arrays differ only in their values."""
    return bool((diff.saved.kind, diff.saved.shape) == (diff.live.kind, diff.live.shape))


def _float_paths(graph: Graph) -> set[str]:
    arrays = (
        (path, node) for path, node in nodes.reachable_nodes(graph, [0]) if node.kind in (Kind.TENSOR, Kind.ARRAY)
    )
    return {path for path, node in arrays if "float" in str(TensorNodeData(*node.data).dtype)}


def _data_paths(baseline: Graph) -> list[str]:
    """Return the paths of the setup's tensors, arrays and long containers, without those of its models."""
    return [
        path
        for path, node in nodes.reachable_nodes(baseline, [0])
        if node.kind in (Kind.TENSOR, Kind.ARRAY, Kind.LONG) and not compare.is_model_tensor(node)
    ]
