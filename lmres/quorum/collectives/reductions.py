"""All-reduces that are started one by one, and finished together as one unit.

If a replica dies meanwhile, all tensors are restored from the local values and sent again. The results are scaled by
the number of living replicas at the end. So all of them get the same, whenever a replica dies.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
import torch.nn.functional as F

from lmres.adapters.capture.tensors import plain_tensor_ops
from lmres.quorum.collectives.device import overwrite
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, allreduce_options
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.collectives.works import LaterWork

BLOCK_SIZE = 256
_INT8_MAX = 127


def local_shard(parameter: torch.Tensor) -> torch.Tensor:
    """Return the memory of a parameter, of the local shard if it is a DTensor."""
    if hasattr(parameter, "to_local"):
        return parameter.to_local().detach()
    return parameter.detach()


def sharded_like(parameter: torch.Tensor, shard: torch.Tensor) -> torch.Tensor:
    """Return a local gradient as a DTensor, if its parameter is one."""
    if not hasattr(parameter, "to_local"):
        return shard
    with plain_tensor_ops():
        return type(parameter).from_local(
            shard, parameter.device_mesh, parameter.placements, shape=parameter.shape, stride=parameter.stride()
        )


class QuantizedSum:
    """A sum over the replicas that sends one byte for each number. Its first exchange starts at once. The tensor stays
    as it is until ``write``. All calls raise GroupBroken.

    Each member gets one share of all tensors, adds those in float32, and sends the sum to all. Both ways each block of
    numbers has its own scale. So a number is rounded twice, each time by at most 1/254 of the largest one in its block.
    All members read the same bytes at the end, and so have the same result. A block with a number that is not finite
    has none that is.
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
        """Start the second exchange, once the first one is over."""
        size = self._group.size
        shard_sum = _quantize(_dequantize(self._blocks).view(size, -1, BLOCK_SIZE).sum(0))
        outputs = list(self._blocks.view(size, *shard_sum.shape))
        return self._group.start("allgather", [outputs], [shard_sum])

    def write_result(self) -> None:
        """Put the sum into the tensor, once the second exchange is over."""
        padded_sum = _dequantize(self._blocks).view(-1)
        overwrite(self._tensor, padded_sum[: self._tensor.numel()].view(self._tensor.shape))


def _quantize(blocks: torch.Tensor) -> torch.Tensor:
    """Return a row of bytes for each block: its numbers, then the four of its scale."""
    scales = blocks.abs().amax(1, keepdim=True).float() / _INT8_MAX
    rounded = (blocks / scales).nan_to_num_(0.0).round_().clamp_(-_INT8_MAX, _INT8_MAX).to(torch.int8)
    return torch.cat([rounded, scales.view(torch.int8)], 1)


def _dequantize(rows: torch.Tensor) -> torch.Tensor:
    scales = rows[:, BLOCK_SIZE:].contiguous().view(torch.float32)
    return rows[:, :BLOCK_SIZE] * scales


def no_scaling(num_replicas: int) -> float:
    """The ``Reduction.scale`` that leaves the result as it is."""
    return 1.0


@dataclass(slots=True, kw_only=True)
class Reduction:
    """One all-reduce in place.

    Attributes:
        tensor: Has the local value first, and the result at the end.
        restore: Puts the local value into the tensor again.
        options: A sum by default.
        scale: Returns the factor for the result, given the number of living replicas.
        answer: Is complete when the unit is finished, with ``value`` as its result.
        is_quantized: Only for a sum.
    """

    tensor: torch.Tensor
    restore: Callable[[], None]
    options: dist.AllreduceOptions = field(default_factory=allreduce_options)
    scale: Callable[[int], float] = no_scaling
    result_work: LaterWork = field(default_factory=LaterWork)
    value: object = None
    is_quantized: bool = False
    quantized_sum: QuantizedSum | None = None
    group: GlooGroup | None = None
    """In which group it was started, None if it must be started again."""
    backend_work: dist.Work = None


class ReductionBatch:
    """The all-reduces of one process group that are not finished yet. ``within``: the ranks of this replica that
    they join too."""

    def __init__(self, replicas: QuorumSession, tracker: UnitTracker, *, local_group: GlooGroup | None = None) -> None:
        self._replicas = replicas
        self.tracker = tracker
        self._local_group = local_group
        self._pending: list[Reduction] = []

    def __bool__(self) -> bool:
        return bool(self._pending)

    def start(self, reduction: Reduction) -> LaterWork:
        if not self._pending:
            self.tracker.begin([])
        self.tracker.outputs.append(reduction.tensor)
        previous = self._pending[-1] if self._pending else None
        self._pending.append(reduction)

        with self._replicas.gate, contextlib.suppress(GroupBroken):  # done again in ``finish``
            group = self._replicas.get_group(self.tracker)
            if previous is None or previous.group is group:  # else the order would not be that of the other replicas
                self._launch(reduction, group)
        return reduction.result_work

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
                    reduction.restore()
                    self._launch(reduction, group)
            group.wait([reduction.backend_work for reduction in reductions])

            quantized_sums = [
                reduction.quantized_sum for reduction in reductions if reduction.quantized_sum is not None
            ]
            if quantized_sums:
                group.wait([quantized_sum.start_allgather() for quantized_sum in quantized_sums])

            for reduction in reductions:
                if reduction.quantized_sum is not None:
                    reduction.quantized_sum.write_result()
                factor = reduction.scale(group.size)
                if factor != 1.0:
                    reduction.tensor.mul_(factor)

        if reductions:
            self.tracker.finish(attempt)
        if self._local_group is not None:  # last, see ``program_group.py``
            calls = (([reduction.tensor], reduction.options) for reduction in reductions)
            self._replicas.ranks.run("allreduce", *calls, group=self._local_group)
        for reduction in reductions:
            reduction.result_work.future.set_result(reduction.value)
