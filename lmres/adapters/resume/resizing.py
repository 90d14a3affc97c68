"""Continue with a state that another number of ranks has captured.

This rank has the state of one old rank, its *donor*. Several ranks may have the same one. The rules:

1. The loop continues in the donor's round, with its counters. What the set-up has made, such as the rank, stays.
2. A data loader is moved to the same part of its pass, with this rank's own sampler.
3. Tensors that the set-up has made and the loop changes, such as averaged weights, are restored. What a loop has taken
   from its iterator is this rank's data, and stays.
4. An added rank keeps each random generator that the program has seeded by its rank.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.resume import generators
from lmres.adapters.resume.captured import Captured
from lmres.adapters.resume.contents import ProgramContents
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.resume.verdict import Verdict
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.variables import nodes
from lmres.adapters.variables.nodes import Kind
from lmres.adapters.variables.tensors import Described, Holds
from lmres.adapters.variables.walk import Walk
from lmres.errors import ReshardRefused
from lmres.policy.messages import listed


def resharding(captured: Captured, source: Any, settings: ResumeSettings, report: Reporter) -> Resharding:
    """Check the layout, before the program has made its process group. Raises StateError and ReshardRefused."""
    rank, count = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    made = Resharding(source, captured.loaded, rank, count, on_progress=report.alive)
    if settings.exact_only:
        raise ReshardRefused(
            f"{made.change}, so the run would not continue exactly. Set workers.resume: auto, or start it with"
            f" {made.old_count} ranks"
        )
    captured.loaded = made.loaded
    return made


def own_generators(captured: Captured, contents: ProgramContents) -> list[Callable[[], object]]:
    """Return what sets those generators of the process to their present state that this rank must keep."""
    mine, donors = contents.set_up["generators"], captured.notes["set_up"]["generators"]
    return [
        again for name, (_, again) in generators.states({}).items() if not generators.began_alike(name, mine, donors)
    ]


def own_nodes(
    captured: Captured,
    twins: Mapping[int, int],
    present: Walk,
    contents: ProgramContents,
    resharded: Resharding,
    verdict: Verdict,
) -> Iterator[int]:
    """Yield the nodes in whose place this rank keeps what it has. ``twins``: the node in ``present`` of each."""
    graph, lost = captured.graph, set()
    paths = {id(node): path for path, node in nodes.below(graph, [0])}
    parameters = [each for each in present.objects if hasattr(type(each), "device_mesh") and each.requires_grad]
    has_moved = bool(parameters) and not resharded.has_donors_boxes(parameters)
    for index, twin in twins.items():
        node, here = graph[index], present.graph[twin]
        if node.kind is Kind.STATE and node.first is not None and here.first is not None:
            if captured.first[node.first].data != contents.baseline.graph[here.first].data:
                yield index
        elif node.kind in (Kind.TENSOR, Kind.ARRAY) and (described := Described(*node.data)).holds != Holds.KEPT:
            item = captured.items.get(described.where[0], "") if described.holds == Holds.STORED else ""
            is_shard = has_moved and node.first is not None and item and resharded.is_like_parameter(item)
            if is_shard or (described.is_sharded and item and not resharded.fits(item, present.objects[twin])):
                lost.add(paths.get(id(node), "").partition("[")[0])
                yield index
            elif node.first is None and described.shape and not (described.is_parameter or described.is_sharded):
                yield index
    if lost:
        verdict.differences.append(
            f"the tensors in {listed(sorted(lost))} cannot be resharded and are not restored: use DTensors"
        )
