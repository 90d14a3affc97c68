"""Keep the copies of a DTensor within a replica equal.

With tensor parallelism several ranks of a replica have the same parameter, such as the weight of a norm. Each reduces
its gradient with the other replicas by itself. A replica that dies meanwhile may be in the mean of one rank and not in
that of another, and the copies would differ for the rest of the run. A rank cannot know that without asking the others,
which would make the host wait. So the first copy is always broadcast.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

import torch
import torch.distributed as dist

from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.reductions import local_part

BUCKET_BYTES = 1 << 24


def equalize_copies(tensors: Iterable[torch.Tensor]) -> None:
    """Broadcast the DTensors among these along each dimension of their mesh that replicates them within this replica.

    That uses the program's own process groups. All ranks of a mesh must call this."""
    by_layout = defaultdict(list)
    for tensor in tensors:
        if hasattr(tensor, "device_mesh"):
            by_layout[tensor.device_mesh, tensor.placements].append(tensor)
    for (mesh, placements), alike in by_layout.items():
        for dimension, placement in enumerate(placements):
            if placement.is_replicate() and mesh.size(dimension) > 1:
                _broadcast(mesh.get_group(dimension), map(local_part, alike))


def _broadcast(group: dist.ProcessGroup, tensors: Iterable[torch.Tensor]) -> None:
    if not isinstance(group, ProgramGroup):
        devices = {device.type for device in group._device_types}  # NCCL cannot send what is offloaded to the host
        sent = [tensor for tensor in tensors if tensor.numel() and tensor.device.type in devices]
        dist._broadcast_coalesced(group, sent, BUCKET_BYTES, 0)
