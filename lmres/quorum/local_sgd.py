"""Replicas that train by themselves for some steps and then average: LocalSGD, DiLoCo and streaming DiLoCo.

Sources: LocalSGD, arXiv 1805.09767. DiLoCo, arXiv 2311.08105. Streaming DiLoCo, arXiv 2501.18512.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import torch
from torch import nn
from torch._utils import _flatten_dense_tensors, _take_tensors

from lmres.adapters.runtime import agent_link
from lmres.quorum.collectives.device import host_buffer_like
from lmres.quorum.collectives.reductions import local_shard, sharded_like
from lmres.quorum.collectives.works import LaterWork
from lmres.quorum.manager import Manager

_DEFAULT_BUCKET_MB = 1024
_Self = TypeVar("_Self", bound="_StepHookContext")


def extract_local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy without gradient, of the local shard if the tensor is a DTensor."""
    return local_shard(tensor).clone()


class _StepHookContext:
    """Counts the steps of an optimizer within a ``with`` block, and calls ``_after_step`` after each."""

    def __init__(self, manager: Manager, optimizer: torch.optim.Optimizer) -> None:
        self._manager = manager
        self._optimizer = optimizer
        self._local_step = 0

    def __enter__(self: _Self) -> _Self:
        self._hook = self._optimizer.register_step_post_hook(self._step_post_hook)
        return self

    def __exit__(self, *error: object) -> None:
        self._hook.remove()

    def _step_post_hook(self, *_: object) -> None:
        if (worker := agent_link.current()) is not None:  # the agent counts the manager's steps, which are rare here
            worker.mark_progress()
        self._local_step += 1
        self._after_step()

    def _after_step(self) -> None:
        raise NotImplementedError


class LocalSGD(_StepHookContext):
    """Average the parameters of all replicas after every ``sync_every`` steps, within a ``with`` block.

    Args:
        manager: This process among the replicas.
        model: The module whose parameters are averaged.
        optimizer: Its steps are counted.
        sync_every: The number of steps between two averages.

    Raises:
        ValueError: ``sync_every`` is less than 1.
    """

    def __init__(self, manager: Manager, model: nn.Module, optimizer: torch.optim.Optimizer, sync_every: int) -> None:
        if sync_every < 1:
            raise ValueError(f"sync_every must be at least 1, found {sync_every}")
        super().__init__(manager, optimizer)
        self._model = model
        self._sync_every = sync_every

    def _after_step(self) -> None:
        if self._local_step >= self._sync_every:
            self.sync()

    def sync(self) -> None:
        """Average now."""
        self._manager.start_quorum()
        parameters = list(self._model.parameters())
        means = [extract_local_tensor(parameter) for parameter in parameters]
        works = [self._manager.allreduce(mean) for mean in means]
        for work in works:
            work.wait()

        if self._manager.should_commit():
            for parameter, mean in zip(parameters, means, strict=True):
                local_shard(parameter).copy_(mean)
        self._local_step = 0


@dataclass(slots=True)
class _Fragment:
    """A part of the model that is averaged at once. ``original_parameters`` are the global parameters, equal on all
    replicas: those after the last average."""

    model: nn.Module
    outer_optimizer: torch.optim.Optimizer
    original_parameters: dict[str, torch.Tensor]

    def state_dict(self) -> object:
        return {"original_parameters": self.original_parameters, "outer_optimizer": self.outer_optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, parameter in state["original_parameters"].items():
            self.original_parameters[name].copy_(parameter)
        self.outer_optimizer.load_state_dict(state["outer_optimizer"])

    def local_and_global_params(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each local parameter with the global one. An optimizer may give the first new memory."""
        return [
            (local_shard(parameter), self.original_parameters[name])
            for name, parameter in self.model.named_parameters()
        ]


class DiLoCo(_StepHookContext):
    """Average how far the replicas have moved in ``sync_every`` steps, and step along it with ``outer_optimizer``.

    With several fragments they take turns, so that each is averaged once in ``sync_every`` steps (streaming DiLoCo).

    Args:
        manager: This process among the replicas.
        model_fragments: The parts of the model.
        inner_optimizer: Makes the local steps.
        outer_optimizer: One for all fragments, or one for each.
        sync_every: The number of local steps in which each fragment is averaged once.
        backup_device: Where the global parameters are kept.
        pin_memory: Those of a GPU are kept in pinned memory, if they are kept on the host.
        use_bucketization: Average several tensors at once.
        bucket_cap_mb: The size of such a bucket.
        should_quantize: Send one byte for each number (see ``Manager.allreduce``).
        fragment_sync_delay: The number of steps for which an average may run beside the training.
        fragment_update_alpha: The share of the local parameters in the result.

    Raises:
        ValueError: The numbers do not fit together.
    """

    def __init__(
        self,
        manager: Manager,
        model_fragments: Sequence[nn.Module],
        inner_optimizer: torch.optim.Optimizer,
        outer_optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        sync_every: int,
        backup_device: torch.device | None = None,
        pin_memory: bool = True,
        use_bucketization: bool = False,
        bucket_cap_mb: int | None = None,
        should_quantize: bool = False,
        fragment_sync_delay: int = 0,
        fragment_update_alpha: float = 0.0,
    ) -> None:
        num_fragments = len(model_fragments)
        if isinstance(outer_optimizer, Sequence):
            outer_optimizers = list(outer_optimizer)
        else:
            outer_optimizers = [outer_optimizer] * num_fragments
        if len(outer_optimizers) != num_fragments:
            raise ValueError(
                f"{num_fragments} fragments need one outer optimizer or {num_fragments}, found {len(outer_optimizers)}"
            )
        if manager._use_async_quorum:
            raise ValueError("DiLoCo needs Manager(use_async_quorum=False)")
        if sync_every < num_fragments or sync_every % num_fragments:
            raise ValueError(
                f"sync_every must be a multiple of the number of fragments ({num_fragments}), found {sync_every}"
            )
        if not 0 <= fragment_sync_delay < sync_every // num_fragments:
            raise ValueError(
                f"fragment_sync_delay must be below {sync_every // num_fragments}, found {fragment_sync_delay}"
            )
        if not 0 <= fragment_update_alpha <= 1:
            raise ValueError(f"fragment_update_alpha must be from 0 to 1, found {fragment_update_alpha}")

        super().__init__(manager, inner_optimizer)
        self._steps_per_fragment = sync_every // num_fragments
        self._sync_delay = fragment_sync_delay
        self._bucket_bytes = 0
        if use_bucketization:
            self._bucket_bytes = (bucket_cap_mb or _DEFAULT_BUCKET_MB) * 2**20
        self._update_alpha = fragment_update_alpha
        self._should_quantize = should_quantize
        self._pseudo_gradients: list[torch.Tensor] = []
        self._buckets: list[tuple[list[torch.Tensor], torch.Tensor, LaterWork]] = []
        self._fragments: list[_Fragment] = []

        device = torch.device(backup_device or "cpu")
        if pin_memory and device.type == "cpu":
            allocate_like = host_buffer_like
        else:
            allocate_like = partial(torch.empty_like, device=device)
        for i, (model, optimizer) in enumerate(zip(model_fragments, outer_optimizers, strict=True)):
            global_params = {}
            for name, parameter in model.named_parameters():
                shard = local_shard(parameter)
                global_params[name] = allocate_like(shard).copy_(shard)
            fragment = _Fragment(model, optimizer, global_params)
            self._fragments.append(fragment)
            manager.register_state_dict_fn(f"fragment {i}", fragment.load_state_dict, fragment.state_dict)

    def _after_step(self) -> None:
        if self._local_step == self._steps_per_fragment - self._sync_delay:
            self._manager.start_quorum()
            self._start_allreduce(self._current_fragment())
        if self._local_step == self._steps_per_fragment:
            self._outer_step(self._current_fragment())
            self._local_step = 0

    def _current_fragment(self) -> _Fragment:
        """Return the fragment whose turn it is. All replicas count the same steps."""
        return self._fragments[self._manager.current_step() % len(self._fragments)]

    def _start_allreduce(self, fragment: _Fragment) -> None:
        """Start to average how far the replicas have moved since the last average."""
        self._pseudo_gradients = [
            global_param.to(local_param.device) - local_param
            for local_param, global_param in fragment.local_and_global_params()
        ]
        for bucket in _take_tensors(self._pseudo_gradients, self._bucket_bytes):
            flat = _flatten_dense_tensors(bucket)
            work = self._manager.allreduce(flat, should_quantize=self._should_quantize)
            self._buckets.append((bucket, flat, work))

    def _outer_step(self, fragment: _Fragment) -> None:
        """Step from the global parameters along the mean, and mix in the local ones."""
        fragment.outer_optimizer.zero_grad()  # it may also have other fragments, whose gradients differ between the replicas
        while self._buckets:
            bucket, flat, work = self._buckets.pop(0)
            work.wait()
            sizes = [gradient.numel() for gradient in bucket]
            for gradient, mean in zip(bucket, flat.split(sizes), strict=True):
                gradient.copy_(mean.view_as(gradient))
        for parameter in fragment.model.parameters():
            parameter.grad = sharded_like(parameter, self._pseudo_gradients.pop(0))

        local_backups = []
        if self._update_alpha:
            local_backups = [local_param.clone() for local_param, _ in fragment.local_and_global_params()]
        for local_param, global_param in fragment.local_and_global_params():
            local_param.copy_(global_param)

        if self._manager.should_commit():
            fragment.outer_optimizer.step()
            for local_param, global_param in fragment.local_and_global_params():
                global_param.copy_(local_param)
            for (local_param, _), backup in zip(fragment.local_and_global_params(), local_backups, strict=False):
                local_param.lerp_(backup, self._update_alpha)
        fragment.outer_optimizer.zero_grad()
