"""The outer step of DiLoCo (arXiv 2311.08105), for programs that are written for it and for unchanged ones."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch


def outer_step(
    own: Callable[[], Sequence[torch.Tensor]],
    common: Sequence[torch.Tensor],
    step: Callable[[], bool],
    alpha: float = 0.0,
) -> None:
    """Set a replica's ``own`` parameters back to the ``common`` ones, and let ``step`` move them along the mean of how
    far the replicas have come. The result is common from now on, unless ``step`` returns False: it has done nothing.

    ``own`` is a function, because an optimizer may give its parameters new memory. ``alpha``: the share of its former
    parameters that the replica keeps."""
    former = [each.clone() for each in own()] if alpha else []
    for mine, shared in zip(own(), common, strict=True):
        mine.copy_(shared)
    if not step():
        return
    for mine, shared in zip(own(), common, strict=True):
        shared.copy_(mine)
    for mine, before in zip(own(), former, strict=False):
        mine.lerp_(before, alpha)
