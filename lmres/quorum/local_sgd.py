"""LocalSGD, DiLoCo and streaming DiLoCo: replicas train independently and synchronize every few steps.

Sources: LocalSGD, arXiv 1805.09767. DiLoCo, arXiv 2311.08105. Streaming DiLoCo, arXiv 2501.18512.
"""

from collections.abc import Callable, Sequence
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
    """Return a detached copy of a tensor, or of its local shard if it is a DTensor."""
    return local_shard(tensor).clone()


class _StepHookContext:
    """Base class of context managers that count an optimizer's steps and call ``_after_step`` after each step."""

    def __init__(self, manager: Manager, optimizer: torch.optim.Optimizer) -> None:
        self._manager = manager
        self._optimizer = optimizer
        manager._track_optimizer(optimizer)
        self._local_step = 0

    def __enter__(self: _Self) -> _Self:
        self._hook = self._optimizer.register_step_post_hook(self._step_post_hook)
        return self

    def __exit__(self, *error: object) -> None:
        self._hook.remove()

    def _step_post_hook(self, *_: object) -> None:
        # Report progress explicitly: the agent only counts the manager's steps, which are rare here.
        if (worker := agent_link.current()) is not None:
            worker.mark_progress()
        self._local_step += 1
        self._after_step()

    def _after_step(self) -> None:
        raise NotImplementedError


class LocalSGD(_StepHookContext):
    """A context manager that averages the model's parameters across replicas every ``sync_every`` optimizer steps.

    Args:
        manager: The manager of this process.
        model: The module whose parameters are averaged.
        optimizer: The optimizer whose steps are counted.
        sync_every: The number of local steps between two synchronizations.

    Raises:
        ValueError: If ``sync_every`` is less than 1.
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
        """Average the parameters across replicas now, and reset the local step count.

        The parameters stay unchanged if the manager does not commit the step.
        """
        self._manager.start_quorum()
        shards = [local_shard(parameter) for parameter in self._model.parameters()]
        writes: list[Callable[[], object]]
        if self._manager.allreduce == self._manager._builtin_allreduce:
            with self._manager._deferring_writes() as reductions:
                works = [self._manager.allreduce(shard) for shard in shards]
            writes = [reduction.write_back for reduction in reductions]
        else:  # the program's ``allreduce`` may read the result or change its argument before the commit
            means = [shard.clone() for shard in shards]
            works = [self._manager.allreduce(mean) for mean in means]
            writes = [partial(shard.copy_, mean) for shard, mean in zip(shards, means, strict=True)]
        for work in works:
            work.wait()

        if self._manager.should_commit():
            for write in writes:
                write()
        self._local_step = 0


@dataclass(slots=True)
class _Fragment:
    """A part of the model that DiLoCo synchronizes as a whole.

    Attributes:
        model: The module with the local parameters.
        outer_optimizer: The optimizer that applies the averaged pseudo-gradients.
        original_parameters: The global parameters after the last synchronization, which are equal on all replicas.
    """

    model: nn.Module
    outer_optimizer: torch.optim.Optimizer
    original_parameters: dict[str, torch.Tensor]

    def state_dict(self) -> object:
        return {"original_parameters": self.original_parameters, "outer_optimizer": self.outer_optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, parameter in state["original_parameters"].items():
            self.original_parameters[name].copy_(parameter)
        self.outer_optimizer.load_state_dict(state["outer_optimizer"])

    def reset_local_params(self) -> None:
        for local_param, global_param in self.local_and_global_params():
            local_param.copy_(global_param)

    def local_and_global_params(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Pair each local parameter with its global counterpart.

        The result is not cached, because an optimizer may replace a local parameter's storage.
        """
        return [
            (local_shard(parameter), self.original_parameters[name])
            for name, parameter in self.model.named_parameters()
        ]


class DiLoCo(_StepHookContext):
    """A context manager that trains with DiLoCo (distributed low-communication training).

    Each replica takes ``sync_every`` local steps. The replicas then average their *pseudo-gradients*, the difference
    between the global and the local parameters, and ``outer_optimizer`` applies the average to the global parameters.
    If there are several fragments, they are synchronized in turn (streaming DiLoCo). If the program registers no state
    with the manager, a joining replica continues from the global parameters.

    Args:
        manager: The manager of this process, created with ``use_async_quorum=False``.
        model_fragments: The parts of the model that are synchronized separately.
        inner_optimizer: The optimizer for the local steps.
        outer_optimizer: The optimizer for the global parameters, or one optimizer per fragment.
        sync_every: The number of local steps between two synchronizations of the same fragment. Must be a multiple of
            the number of fragments.
        backup_device: The device that stores the global parameters. Defaults to the CPU.
        pin_memory: Whether to use pinned memory when the global parameters of a GPU model are stored on the CPU.
        use_bucketization: Whether to combine several tensors into one all-reduce.
        bucket_cap_mb: The maximum size of a bucket in MiB. Defaults to 1024.
        should_quantize: Whether to quantize the pseudo-gradients to 8 bits (see ``Manager.allreduce``).
        fragment_sync_delay: The number of local steps that overlap with a fragment's all-reduce. Must be less than
            ``sync_every`` divided by the number of fragments.
        fragment_update_alpha: The weight, from 0 to 1, of the local parameters when they are blended with the new
            global parameters.

    Raises:
        ValueError: If an argument violates one of these constraints.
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
            manager._track_optimizer(optimizer)
            fragment = _Fragment(model, optimizer, global_params)
            self._fragments.append(fragment)
            manager.register_state_dict_fn(f"fragment {i}", partial(self._load_fragment, fragment), fragment.state_dict)

    def _load_fragment(self, fragment: _Fragment, state: dict[str, Any]) -> None:
        fragment.load_state_dict(state)
        # TorchTitan's recipes register no state. The untrained local parameters would then enter the next average.
        if len(self._manager._state.state_dict_fns) == len(self._fragments):
            fragment.reset_local_params()

    def _after_step(self) -> None:
        if self._local_step == self._steps_per_fragment - self._sync_delay:
            self._manager.start_quorum()
            self._start_allreduce(self._current_fragment())
        if self._local_step == self._steps_per_fragment:
            self._outer_step(self._current_fragment())
            self._local_step = 0

    def _current_fragment(self) -> _Fragment:
        """Return the fragment to synchronize next. It follows from the manager's step, so all replicas agree."""
        return self._fragments[self._manager.current_step() % len(self._fragments)]

    def _start_allreduce(self, fragment: _Fragment) -> None:
        """Compute the fragment's pseudo-gradients, and start averaging them across replicas."""
        self._pseudo_gradients = [
            global_param.to(local_param.device) - local_param
            for local_param, global_param in fragment.local_and_global_params()
        ]
        for bucket in _take_tensors(self._pseudo_gradients, self._bucket_bytes):
            flat = _flatten_dense_tensors(bucket)
            work = self._manager.allreduce(flat, should_quantize=self._should_quantize)
            self._buckets.append((bucket, flat, work))

    def _outer_step(self, fragment: _Fragment) -> None:
        """Apply the averaged pseudo-gradients to the global parameters, and blend the result with the local ones.

        If the step is not committed, the fragment is reset to the global parameters.
        """
        # The outer optimizer may also cover other fragments, whose gradients differ between the replicas.
        fragment.outer_optimizer.zero_grad()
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
        fragment.reset_local_params()

        if self._manager.should_commit():
            fragment.outer_optimizer.step()
            for local_param, global_param in fragment.local_and_global_params():
                global_param.copy_(local_param)
            for (local_param, _), backup in zip(fragment.local_and_global_params(), local_backups, strict=False):
                local_param.lerp_(backup, self._update_alpha)
        fragment.outer_optimizer.zero_grad()
