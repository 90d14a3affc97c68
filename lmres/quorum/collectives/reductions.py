"""Batches of all-reduces that start one by one and finish together as a single collective unit.

If a replica dies during a batch, all tensors are restored to their local values and reduced again. Results are scaled
for the number of live replicas only at the end, so all survivors get the same values no matter when a replica dies.

A retry needs the local values, and a lagging replica needs the result. To avoid one copy for each, a CPU tensor that
its owner cannot restore is reduced in a *staging buffer*: the tensor keeps the local values until the unit has
finished, and the buffer then keeps the result.
"""

import contextlib
import functools
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
import torch.nn.functional as F

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.quorum.collectives.device import is_plain_cpu_tensor, make_restore_fn, overwrite, overwrite_scaled
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, allreduce_options
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.collectives.works import LaterWork

BLOCK_SIZE = 256
_INT8_MAX = 127


def local_shard(parameter: torch.Tensor) -> torch.Tensor:
    """Return a detached view of a tensor, or of its local shard if it is a DTensor."""
    if hasattr(parameter, "to_local"):
        return parameter.to_local().detach()
    return parameter.detach()


def sharded_like(parameter: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
    """Wrap ``shard`` as a DTensor with the layout of ``parameter``, or return it as is for a plain parameter."""
    if not hasattr(parameter, "to_local"):
        return shard
    with plain_tensor_ops():
        return type(parameter).from_local(
            shard, parameter.device_mesh, parameter.placements, shape=parameter.shape, stride=parameter.stride()
        )


class QuantizedSum:
    """An int8-quantized sum over the replicas, implemented as an all-to-all followed by an all-gather.

    The constructor starts the all-to-all, and the tensor is unchanged until ``write_result``. Starting either
    collective may raise GroupBroken.

    Each member receives one shard of every member's tensor, sums the shards in float32, and sends the sum to all
    members. In both phases, each block of ``BLOCK_SIZE`` values has its own scale. A value is thus rounded twice, each
    time by at most 1/254 of the largest magnitude in its block. All members dequantize the same bytes, so their results
    are identical. A non-finite value makes its whole block non-finite.
    """

    def __init__(self, tensor: torch.Tensor, group: GlooGroup) -> None:
        self._tensor = tensor
        self._group = group
        values = tensor.detach().reshape(-1)
        padding = -len(values) % (BLOCK_SIZE * group.size)
        send_buffer = _quantize(F.pad(values, (0, padding)).view(-1, BLOCK_SIZE))
        self._blocks = torch.empty_like(send_buffer)
        self.alltoall_work = group.start("alltoall_base", self._blocks, send_buffer, [], [], dist.AllToAllOptions())

    def start_allgather(self) -> dist.Work:
        """Sum the received shards and start the all-gather. The all-to-all must have completed."""
        size = self._group.size
        shard_sum = _quantize(_dequantize(self._blocks).view(size, -1, BLOCK_SIZE).sum(0))
        outputs = list(self._blocks.view(size, *shard_sum.shape))
        return self._group.start("allgather", [outputs], [shard_sum])

    def write_result(self) -> None:
        """Dequantize the sum into the tensor. The all-gather must have completed."""
        padded_sum = _dequantize(self._blocks).view(-1)
        overwrite(self._tensor, padded_sum[: self._tensor.numel()].view(self._tensor.shape))


def _quantize(blocks: torch.Tensor) -> torch.Tensor:
    """Quantize each block to a row of int8 values, followed by the four bytes of its float32 scale."""
    scales = blocks.abs().amax(1, keepdim=True).float() / _INT8_MAX
    rounded = (blocks / scales).nan_to_num_(0.0).round_().clamp_(-_INT8_MAX, _INT8_MAX).to(torch.int8)
    return torch.cat([rounded, scales.view(torch.int8)], 1)


def _dequantize(rows: torch.Tensor) -> torch.Tensor:
    scales = rows[:, BLOCK_SIZE:].contiguous().view(torch.float32)
    return rows[:, :BLOCK_SIZE] * scales


def no_scaling(num_replicas: int) -> float:
    """Return 1 for any number of replicas. This is the default ``Reduction.scale``."""
    return 1.0


@dataclass(slots=True, kw_only=True)
class Reduction:
    """One in-place all-reduce in a ``ReductionBatch``.

    Attributes:
        tensor: Holds the local values at first, and the result at the end.
        restore: Writes the local values back into ``tensor`` before a retry. By default, the batch preserves them.
        defers_write: Whether the caller's tensor stays unchanged until the caller calls ``write_back``. Requires the
            default ``restore``.
        accepts_copy: Whether the caller only reads the result from ``value``, which is ``[tensor]``. The batch may then
            substitute its saved copy of the result, and leave ``tensor`` unscaled.
        options: The reduce operation. Defaults to a sum.
        scale: Returns the factor for the result, given the number of live replicas.
        result_work: The caller's handle, which completes when the unit finishes.
        value: The result with which ``result_work`` completes.
        is_quantized: Whether to use ``QuantizedSum``. Valid only for a sum.
        quantized_sum: The state of the current attempt, if it is quantized.
        backend_work: The backend's handle for the current attempt.
    """

    tensor: torch.Tensor
    restore: Callable[[], None] | None = None
    defers_write: bool = False
    accepts_copy: bool = False
    options: dist.AllreduceOptions = field(default_factory=allreduce_options)
    scale: Callable[[int], float] = no_scaling
    result_work: LaterWork = field(default_factory=LaterWork)
    value: object = None
    is_quantized: bool = False
    quantized_sum: QuantizedSum | None = None
    group: GlooGroup | None = None
    """The group in which the all-reduce was last launched, or None if it still has to be launched."""
    backend_work: dist.Work = None
    destination: torch.Tensor | None = None
    """The caller's tensor, if the batch has replaced ``tensor`` with a copy."""
    pending_factor: float = 1.0
    """The factor by which ``tensor`` has not been multiplied yet."""

    def write_back(self) -> None:
        """Write the result into the caller's tensor, if a copy was reduced. Call this before the next unit starts."""
        if self.destination is not None:
            overwrite_scaled(self.destination, self.tensor, self.pending_factor)


class ReductionBatch:
    """The pending all-reduces of one process group, which form one collective unit. An empty batch is falsy.

    Args:
        replicas: This process's quorum session.
        tracker: The unit tracker of the process group.
        local_group: If set, the results are also reduced over these ranks of this replica.
    """

    def __init__(self, replicas: QuorumSession, tracker: UnitTracker, *, local_group: GlooGroup | None = None) -> None:
        self._replicas = replicas
        self.tracker = tracker
        self._local_group = local_group
        self._pending: list[Reduction] = []

    def __bool__(self) -> bool:
        return bool(self._pending)

    def start(self, reduction: Reduction) -> LaterWork:
        """Add an all-reduce to the batch, and launch it if possible. The returned work completes in ``finish``."""
        if reduction.restore is None:
            self._preserve_local_values(reduction)
        if not self._pending:
            self.tracker.begin([])
        self.tracker.outputs.append(reduction.tensor)
        previous = self._pending[-1] if self._pending else None
        self._pending.append(reduction)

        with self._replicas.gate, contextlib.suppress(GroupBroken):  # ``finish`` retries a failed launch
            group = self._replicas.get_group(self.tracker)
            # Never overtake an all-reduce that needs a retry, because all replicas must launch in the same order.
            if previous is None or previous.group is group:
                self._launch(reduction, group)
        return reduction.result_work

    def _preserve_local_values(self, reduction: Reduction) -> None:
        """Make a reduction repeatable, by reducing a copy of its tensor or by backing the tensor up."""
        tensor = reduction.tensor
        if is_plain_cpu_tensor(tensor) and self._local_group is None:
            reduction.tensor = self.tracker.saved.staging_buffer(tensor)
            overwrite(reduction.tensor, tensor)
        elif reduction.defers_write:
            reduction.tensor = tensor.detach().clone()
        else:  # a GPU may have no room for a copy
            reduction.restore = make_restore_fn(tensor)
            return
        reduction.destination = tensor
        reduction.restore = functools.partial(overwrite, reduction.tensor, tensor, blocking=False)

    def _scale(self, index: int, reduction: Reduction, num_replicas: int) -> None:
        """Scale the unit's output ``index``, or leave that to a copy that has to be made anyway."""
        factor = reduction.scale(num_replicas)
        if factor == 1.0:
            return
        returns_saved_copy = reduction.accepts_copy and num_replicas > 1 and self._local_group is None
        if returns_saved_copy or self.tracker.saved.is_staged(reduction.tensor):
            reduction.pending_factor = factor
            self.tracker.pending_factors[index] = factor
        else:
            reduction.tensor.mul_(factor)

    def _launch(self, reduction: Reduction, group: GlooGroup) -> None:
        if reduction.is_quantized and group.size > 1:
            reduction.quantized_sum = QuantizedSum(reduction.tensor, group)
            reduction.backend_work = reduction.quantized_sum.alltoall_work
        else:
            reduction.quantized_sum = None
            reduction.backend_work = group.start("allreduce", [reduction.tensor], reduction.options)
        reduction.group = group

    def finish(self) -> None:
        """Finish all started all-reduces. Afterwards the tensors have the same values on all replicas."""
        reductions, self._pending = self._pending, []

        def attempt() -> None:
            group = self._replicas.get_group(self.tracker)
            for reduction in reductions:
                if reduction.group is not group:
                    assert reduction.restore is not None
                    reduction.restore()
                    self._launch(reduction, group)
            group.wait([reduction.backend_work for reduction in reductions])

            quantized_sums = [
                reduction.quantized_sum for reduction in reductions if reduction.quantized_sum is not None
            ]
            if quantized_sums:
                group.wait([quantized_sum.start_allgather() for quantized_sum in quantized_sums])

            for index, reduction in enumerate(reductions):
                if reduction.quantized_sum is not None:
                    reduction.quantized_sum.write_result()
                self._scale(index, reduction, group.size)

        if reductions:
            self.tracker.finish(attempt)
        if self._local_group is not None:  # must come last, see ``program_group.py``
            calls = (([reduction.tensor], reduction.options) for reduction in reductions)
            self._replicas.ranks.run("allreduce", *calls, group=self._local_group)
        for index, reduction in enumerate(reductions):
            if not reduction.defers_write:
                reduction.write_back()
            if reduction.accepts_copy and reduction.pending_factor != 1.0:
                reduction.value = [self.tracker.saved.value(index)]
        for reduction in reductions:  # a separate loop, because a future's callback may start the next unit
            reduction.result_work.future.set_result(reduction.value)
