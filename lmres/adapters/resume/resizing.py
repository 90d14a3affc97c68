"""Continue with a state that another number of ranks has captured.

This rank has the state of one old rank, its *donor*, and takes it by the rules of ``other_rank``. Several ranks may
have the same donor. Shards in the program's variables are restored only if they can be resharded.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

import torch

from lmres.adapters.capture.reshard import Resharding
from lmres.adapters.resume.captured import Captured
from lmres.adapters.resume.contents import ProgramContents
from lmres.adapters.resume.other_rank import OtherRank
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


class OldRank(OtherRank):
    """The rules for the state of a rank from before the change."""

    def __init__(self, captured: Captured, contents: ProgramContents, resharded: Resharding, verdict: Verdict) -> None:
        super().__init__(captured, contents)
        self._resharded, self._verdict = resharded, verdict

    def own_nodes(self, twins: Mapping[int, int], present: Walk) -> set[int]:
        captured, resharded, lost = self._captured, self._resharded, set()
        trained = [each for each in present.objects if issubclass(type(each), torch.Tensor) and each.requires_grad]
        parameters = [each for each in trained if hasattr(type(each), "device_mesh")]
        has_moved, items = bool(parameters) and not resharded.has_donors_boxes(parameters), captured.items
        whole = {tuple(each.shape) for each in trained if each.is_leaf}
        for index, twin in twins.items():
            node = captured.graph[index]
            if node.kind in (Kind.TENSOR, Kind.ARRAY) and (described := Described(*node.data)).holds == Holds.STORED:
                item = items.get(described.where[0], "")
                is_shard = has_moved and node.first is not None and item and resharded.is_like_parameter(item)
                is_shard = is_shard and not (tuple(described.shape) == present.objects[twin].shape in whole)
                if is_shard or (described.is_sharded and item and not resharded.fits(item, present.objects[twin])):
                    lost.add(index)
        if lost:
            ids = {id(captured.graph[index]) for index in lost}
            names = {path.partition("[")[0] for path, node in nodes.below(captured.graph, [0]) if id(node) in ids}
            self._verdict.differences.append(
                f"the tensors in {listed(sorted(names))} cannot be resharded and are not restored: use DTensors"
            )
        return lost | super().own_nodes(twins, present)
