"""Identify a training by what its setup built and read, so that a new job can check that a snapshot belongs to it.

Every snapshot carries the identity from the first start of the run.
"""

import contextlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from lmres.adapters.capture.fingerprint import pick_evenly, signature_elements, strided_sample
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.verification import ranks
from lmres.autoresume.program.inputs import MAX_FILES, SetupInputs, hash_files
from lmres.errors import CaptureError
from lmres.link.referenced_env import value_digests

IDENTITY_KEY = "identity of the training"
"""The key of the identity in ``ProgramEngine.learned``. Present in snapshots since format 12."""
SAMPLED_ELEMENTS = 4


@dataclass(frozen=True, kw_only=True)
class TrainingIdentity:
    """A summary of the initial weights and the inputs of one rank's setup.

    Attributes:
        rank: The rank that this record describes. A healed replica carries the record of another rank.
        seed: The seed of torch's default generator when the first optimizer was built. The loop may reseed it later.
        weights: A few elements from each of several trained parameters.
        variables: Digests of ``SetupInputs.variables``, or None if the inputs were not tracked.
        files: Digests of the files that the setup read, by path.
        sources: Digests of the program's source files, by path.
    """

    rank: int
    seed: int | None
    weights: Sequence[Sequence[float]]
    variables: Mapping[str, str] | None
    files: Mapping[str, str]
    sources: Mapping[str, str]


def describe_setup(objects: ProgramObjects, inputs: SetupInputs, *, with_weights: bool = True) -> TrainingIdentity:
    """Return the identity of this process's training. Call it at the end of the setup."""
    return TrainingIdentity(
        rank=ranks.env_rank(),
        seed=objects.optimizers.first_seed,
        weights=list(map(sample_values, sampled_parameters(objects))) if with_weights else (),
        variables=value_digests(inputs.variables()) if inputs.is_started else None,
        files=inputs.file_digests(),
        sources=hash_files(inputs.source_files()[:MAX_FILES]),
    )


def sampled_parameters(objects: ProgramObjects) -> list[torch.Tensor]:
    """Return the optimized parameters that ``TrainingIdentity.weights`` describes."""
    groups = (group for optimizer in objects.optimizers for group in optimizer.param_groups)
    return pick_evenly([parameter for group in groups for parameter in group["params"]])


def sample_values(tensor: torch.Tensor) -> list[float]:
    """Return a few finite elements of a tensor, rounded to five significant digits."""
    values = []
    with plain_tensor_ops(), contextlib.suppress(CaptureError, RuntimeError, ValueError):  # lazy, or on the meta device
        if tensor.is_floating_point() and _has_storage(tensor):
            values = strided_sample(signature_elements(tensor).cpu(), SAMPLED_ELEMENTS).double().tolist()
    return [float(f"{value:.5g}") for value in values if math.isfinite(value)]


def _has_storage(parameter: torch.Tensor) -> bool:
    """Return False for a parameter whose storage a sharding framework has freed."""
    return type(parameter) is not torch.nn.Parameter or parameter.untyped_storage().nbytes() > 0
