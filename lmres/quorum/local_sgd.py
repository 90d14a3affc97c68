"""Replicas that train by themselves for some steps and then average: LocalSGD, DiLoCo and streaming DiLoCo.

Sources: LocalSGD, arXiv 1805.09767. DiLoCo, arXiv 2311.08105. Streaming DiLoCo, arXiv 2501.18512.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from lmres.adapters.runtime import agent_link
from lmres.quorum.collectives.device import on_host_like
from lmres.quorum.collectives.reductions import local_part
from lmres.quorum.manager import Manager
from lmres.quorum.outer_step import outer_step

_Self = TypeVar("_Self", bound="_AfterStep")


def extract_local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Return a copy without gradient, of the local shard if the tensor is a DTensor."""
    return local_part(tensor).clone()


class _AfterStep:
    """Calls a function after each step of an optimizer, within a ``with`` block."""

    def __init__(self, optimizer: torch.optim.Optimizer, call: Callable[[], None]) -> None:
        self._optimizer, self._call = optimizer, call
        self._hook: RemovableHandle = None

    def __enter__(self: _Self) -> _Self:
        self._hook = self._optimizer.register_step_post_hook(self._stepped)
        return self

    def _stepped(self, *_: object) -> None:
        if (worker := agent_link.current()) is not None:  # the agent counts the manager's steps, which are rare here
            worker.mark_progress()
        self._call()

    def __exit__(self, *error: object) -> None:
        self._hook.remove()


class LocalSGD(_AfterStep):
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
        super().__init__(optimizer, self._after_step)
        self._manager, self._model = manager, model
        self._sync_every = sync_every
        self._local_step = 0

    def _after_step(self) -> None:
        self._local_step += 1
        if self._local_step >= self._sync_every:
            self.sync()

    def sync(self) -> None:
        """Average now."""
        self._manager.start_quorum()
        parameters = list(self._model.parameters())
        means = [extract_local_tensor(parameter) for parameter in parameters]
        for work in [self._manager.allreduce(mean) for mean in means]:
            work.wait()
        if self._manager.should_commit():
            for parameter, mean in zip(parameters, means, strict=True):
                local_part(parameter).copy_(mean)
        self._local_step = 0


class _Fragment:
    """A part of the model that is averaged at once.

    ``original_parameters`` are the global parameters, equal on all replicas: those after the last average.
    """

    def __init__(
        self,
        manager: Manager,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        device: torch.device | None,
        bucket_bytes: int,
        alpha: float,
        pins: bool,
        quantizes: bool,
    ) -> None:
        self._manager, self._model, self._outer = manager, model, optimizer
        self._bucket_bytes, self._alpha, self._quantizes = bucket_bytes, alpha, quantizes
        device = torch.device(device or "cpu")
        self.original_parameters = {
            name: on_host_like(local_part(parameter))
            if pins and device.type == "cpu"
            else torch.empty_like(local_part(parameter), device=device)
            for name, parameter in model.named_parameters()
        }
        self._grads: dict[str, torch.Tensor] = {}
        self._finish: list[Callable[[], None]] = []
        self.save_parameters()

    def state(self) -> object:
        return {"original_parameters": self.original_parameters, "outer_optimizer": self._outer.state_dict()}

    def load(self, state: dict[str, Any]) -> None:
        for name, parameter in state["original_parameters"].items():
            self.original_parameters[name].copy_(parameter)
        self._outer.load_state_dict(state["outer_optimizer"])

    def save_parameters(self) -> None:
        """Take the model's parameters as the global ones."""
        for name, parameter in self._model.named_parameters():
            self.original_parameters[name].copy_(local_part(parameter))

    def prepare_sync(self) -> None:
        """Start to average how far the replicas have moved since the last average."""
        self._save_grads()
        self._average_grads()

    def _save_grads(self) -> None:
        for name, parameter in self._model.named_parameters():
            local = local_part(parameter)
            self._grads[name] = self.original_parameters[name].to(local.device) - local

    def _average_grads(self) -> None:
        for bucket in _buckets(self._grads.values(), self._bucket_bytes):
            self._finish.append(_mean_of(self._manager, bucket, quantizes=self._quantizes))

    def _set_grads(self) -> None:
        while self._finish:
            self._finish.pop(0)()
        for name, parameter in self._model.named_parameters():
            gradient = self._grads.pop(name)
            if hasattr(parameter, "to_local"):
                parameter.grad = torch.zeros_like(parameter)
                local_part(parameter.grad).copy_(gradient)
            else:
                parameter.grad = gradient

    def perform_sync(self) -> None:
        """Step from the global parameters along the mean, and mix in the local ones."""
        self._outer.zero_grad()  # it may also have other fragments, whose gradients differ between the replicas
        self._set_grads()
        common = [self.original_parameters[name] for name, _ in self._model.named_parameters()]
        outer_step(lambda: list(map(local_part, self._model.parameters())), common, self._step, self._alpha)
        self._outer.zero_grad()

    def _step(self) -> bool:
        commits = self._manager.should_commit()
        if commits:
            self._outer.step()
        return commits


def _buckets(tensors: Iterable[torch.Tensor], limit_bytes: int) -> list[list[torch.Tensor]]:
    """Group tensors of one type, so that fewer collectives are needed."""
    found: list[list[torch.Tensor]] = []
    size = 0
    for tensor in tensors:
        own = tensor.numel() * tensor.element_size()
        if not found or size + own > limit_bytes or found[-1][0].dtype != tensor.dtype:
            found.append([])
            size = 0
        found[-1].append(tensor)
        size += own
    return found


def _mean_of(manager: Manager, tensors: list[torch.Tensor], *, quantizes: bool) -> Callable[[], None]:
    """Start to average tensors. The returned function waits for the result and writes it into them."""
    flat = torch.cat([tensor.reshape(-1) for tensor in tensors]) if len(tensors) > 1 else tensors[0]
    work = manager.allreduce(flat, should_quantize=quantizes)

    def finish() -> None:
        work.wait()
        if len(tensors) > 1:
            for tensor, part in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
                tensor.copy_(part.view_as(tensor))

    return finish


class DiLoCo(_AfterStep):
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
        parts = len(model_fragments)
        outer = list(outer_optimizer) if isinstance(outer_optimizer, Sequence) else [outer_optimizer] * parts
        if len(outer) != parts:
            raise ValueError(f"{parts} fragments need one outer optimizer or {parts}, found {len(outer)}")
        if manager._use_async_quorum:
            raise ValueError("DiLoCo needs Manager(use_async_quorum=False)")
        if sync_every < parts or sync_every % parts:
            raise ValueError(f"sync_every must be a multiple of the number of fragments ({parts}), found {sync_every}")
        if not 0 <= fragment_sync_delay < sync_every // parts:
            raise ValueError(f"fragment_sync_delay must be below {sync_every // parts}, found {fragment_sync_delay}")
        if not 0 <= fragment_update_alpha <= 1:
            raise ValueError(f"fragment_update_alpha must be from 0 to 1, found {fragment_update_alpha}")
        super().__init__(inner_optimizer, self._after_step)
        self._manager = manager
        self._every, self._delay = sync_every // parts, fragment_sync_delay
        self._local_step = 0
        self._fragments = [
            _Fragment(
                manager,
                model,
                optimizer,
                device=backup_device,
                bucket_bytes=(bucket_cap_mb or 1024) * 2**20 if use_bucketization else 0,
                alpha=fragment_update_alpha,
                pins=pin_memory,
                quantizes=should_quantize,
            )
            for model, optimizer in zip(model_fragments, outer, strict=True)
        ]
        for i, fragment in enumerate(self._fragments):
            manager.register_state_dict_fn(f"fragment {i}", fragment.load, fragment.state)

    def _after_step(self) -> None:
        self._local_step += 1
        if self._local_step == self._every - self._delay:
            self._manager.start_quorum()
            self._current().prepare_sync()
        if self._local_step == self._every:
            self._current().perform_sync()
            self._local_step = 0

    def _current(self) -> _Fragment:
        """Return the fragment whose turn it is. All replicas count the same steps."""
        return self._fragments[self._manager.current_step() % len(self._fragments)]
