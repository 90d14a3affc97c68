"""Compute the state digest that replicas compare to detect silent data corruption."""

from collections.abc import Iterable

import torch

from lmres.adapters.capture.async_reads import AsyncDigest
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.layout import replica_signature
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.replay import machine


def digest_state(models: Iterable[torch.nn.Module], optimizers: Iterable[torch.optim.Optimizer]) -> tuple[str, str]:
    """Hash the state that should be identical on all replicas.

    This synchronizes with the device, which reads the state once.

    Returns:
        A signature of the state's layout, and the digest. Digests are only comparable if their signatures are equal.
    """
    state = collect(TrainingState(roots=tuple(models), optimizers=tuple(optimizers)))
    with plain_tensor_ops():
        digest = str(AsyncDigest([item.tensor for item in state.shared]))
    return replica_signature(state, machine.signature()), digest
