"""A replacement for the hash of a program's final tensors that can be compared within a tolerance."""

from __future__ import annotations

from collections.abc import Iterable

import torch

PROJECTIONS = 6


def sketch(tensors: Iterable[torch.Tensor]) -> str:
    """Return one word with ``<DEVICE:NORM,PROJECTION,...>`` for each tensor, or for this rank's shard of it.

    The projections are on fixed random vectors, so the distance of two sketches estimates that of the tensors.
    """
    parts = []
    for tensor in tensors:
        local = getattr(tensor, "ds_tensor", getattr(tensor, "_local_tensor", tensor))
        values = local.detach().cpu().double().flatten()
        vectors = torch.randn(PROJECTIONS, len(values), generator=torch.Generator().manual_seed(0)).double()
        projections = (vectors * values).sum(1) / PROJECTIONS**0.5
        numbers = [values.norm().item(), *projections.tolist()]
        parts.append(f"<{local.device.type}:{','.join(map(repr, numbers))}>")
    return "".join(parts)
