"""Identify a training by what its setup built and read, so that a new job can check that a snapshot belongs to it.

Every snapshot carries the identity from the first start of the run.
"""

import contextlib
import math

import torch

from lmres.adapters.capture.fingerprint import pick_evenly, signature_elements, strided_sample
from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.adapters.schema.notes import TrainingIdentity
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.verification import ranks
from lmres.autoresume.program.inputs import MAX_FILES, SetupInputs, hash_files
from lmres.errors import CaptureError
from lmres.link.referenced_env import value_digests

SAMPLED_ELEMENTS = 4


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
