"""Compare the data that the setup has built with that of the captured process, and restore the order of its lists.

Files are compared by their contents (``verification.data_files``), and may have moved (``relocation``).

A snapshot holds only digests of such data. ``verification.host_data`` decides what a difference means.
"""

from collections.abc import Collection, Iterable
from types import FrameType

from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.difference import Description, VariableDifference
from lmres.adapters.variables.nodes import Graph, Kind
from lmres.adapters.variables.orders import ListOrders
from lmres.adapters.variables.tensors import TensorNodeData
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.verification import data_files
from lmres.adapters.verification.host_data import DataReport
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.restoring.relocation import Relocation
from lmres.autoresume.snapshots.captured import SnapshotReader

_SEQUENCES = ("list", "tuple")
"""Dicts are left out, because a copy of the environment differs at each start."""


def restore_orders(attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult) -> WalkResult:
    """Make the snapshot's paths and the order of the setup's lists agree, if the data is the same. Return the walk."""
    captured = attempt.captured
    orders = captured.list_orders
    if orders is None or orders == attempt.contents.list_orders:
        return setup_walk

    relocation = Relocation(orders.files, attempt.contents.list_orders.files, setup_walk.graph)
    graphs = (captured.graph, captured.baseline_graph) if relocation else ()
    for graph in graphs:
        relocation.rewrite(graph)
    captured.moved_folders = relocation.moved_folders
    setup_walk = _reorder(attempt, frame, setup_walk, orders, relocation)
    for graph in graphs:
        relocation.adopt_digests(graph, setup_walk)
    return setup_walk


def _reorder(
    attempt: ResumeAttempt, frame: FrameType, setup_walk: WalkResult, orders: ListOrders, relocation: Relocation
) -> WalkResult:
    """Give the setup's lists of names their captured order, if that makes its data the same. Return the new walk."""
    captured = attempt.captured
    contents = attempt.contents
    settings = attempt.settings
    # The new place of the data explains a changed argument or variable.
    is_changed = contents.has_edited_source if relocation else contents.has_changed_inputs
    if settings.is_update or (settings.is_new_job and is_changed(captured.metadata.set_up)):
        return setup_walk
    if not relocation and orders.lists == contents.list_orders.lists:
        return setup_walk
    reordered = orders.reordered(setup_walk, relocation.to_old if relocation else None)
    if not reordered:
        return setup_walk

    originals = [list(items) for items, _ in reordered]
    for items, ordered in reordered:
        items[:] = ordered
    setup_walk = contents.take_baseline(frame)
    baseline = captured.baseline_graph
    if relocation:
        relocation.adopt_digests(baseline, setup_walk)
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


def file_differences(captured: SnapshotReader, orders: ListOrders) -> list[VariableDifference]:
    """Return a difference for each list of data files that has the captured names, but other contents."""
    old_files = [] if captured.list_orders is None else captured.list_orders.files
    description = Description.of_object("set of files")
    return [
        VariableDifference(files.root or ".", description, description)
        for files in data_files.with_other_contents(old_files, orders.files)
    ]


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
    old_files = [] if old_orders is None else old_orders.files
    other_files = data_files.describe_other_contents(old_files, orders.files)
    unchanged = None
    if changes.is_new_job:
        unchanged = [*map(data_files.key_of, old_files), *_data_paths(captured.baseline_graph)]
    return DataReport(
        changed=other_files | {diff.path: str(diff) for diff in large},
        redrawn=next(map(str, redrawn), ""),
        unchanged=unchanged,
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
