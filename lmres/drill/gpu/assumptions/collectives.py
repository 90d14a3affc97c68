"""How NCCL and FSDP2 order their work relative to the host and to the current stream. Each check has two ranks."""

import time
from collections.abc import Callable
from datetime import timedelta

import torch
import torch.distributed as dist

from lmres.drill.gpu.assumptions.streams import launch_long_kernel
from lmres.drill.gpu.assumptions.verdict import AssumptionBroken, require
from lmres.drill.gpu.program import BATCH_SIZE, FEATURES, build_model, parallelize, train_step

PEER_TIMEOUT = timedelta(seconds=20)
SETTLE_S = 0.5
"""Time for the device to do work that is not ordered as assumed."""


def collective_returns_before_peer_joins() -> None:
    _all_reduce_with_late_peer(lambda event: None)


def event_after_collective_waits_for_peer() -> None:
    def check_pending(event: torch.cuda.Event) -> None:
        time.sleep(SETTLE_S)
        require(not event.query(), "the event has completed before the peer joined the collective")

    _all_reduce_with_late_peer(check_pending)


def _all_reduce_with_late_peer(before_peer_joins: Callable[[torch.cuda.Event], None]) -> None:
    """Let rank 1 join only after rank 0 has returned from the collective and from ``work.wait()``."""
    store = dist.distributed_c10d._get_default_store()
    for async_op in (False, True):
        values = torch.ones(1024, device="cuda")
        dist.all_reduce(values)  # the first collective connects the ranks, which does block the host
        torch.cuda.synchronize()
        key = f"rank 0 has returned with async_op={async_op}"
        if dist.get_rank() == 1:
            try:
                store.wait([key], PEER_TIMEOUT)
            except RuntimeError:
                raise AssumptionBroken("rank 0 has not returned from a collective without its peer") from None
        work = dist.all_reduce(values, async_op=async_op)
        if async_op:
            work.wait()
        event = torch.cuda.current_stream().record_event()
        if dist.get_rank() == 0:
            before_peer_joins(event)
            store.set(key, "yes")
        event.synchronize()
        require(values[0].item() == 4, "the collective has given a wrong sum")


def fsdp2_writes_shards_on_current_stream() -> None:
    """Only the optimizer changes the shards: after the current stream's earlier work, and before its later work."""
    model = parallelize(build_model(width=64, blocks=2).cuda(), "fsdp2", "cuda")
    optimizer = torch.optim.AdamW(model.parameters())
    inputs = torch.randn(BATCH_SIZE, FEATURES, device="cuda")
    train_step(model, optimizer, inputs, inputs)
    shards = [parameter.detach().to_local() for parameter in model.parameters()]
    buffers = [torch.empty(shard.shape, pin_memory=True) for shard in shards]
    current = torch.cuda.current_stream()
    side = torch.cuda.Stream()

    def read_shards(stream: torch.cuda.Stream) -> torch.Tensor:
        with torch.cuda.stream(stream):
            for buffer, shard in zip(buffers, shards, strict=True):
                buffer.copy_(shard, non_blocking=True)
        stream.synchronize()
        return torch.cat([buffer.flatten() for buffer in buffers])

    before = read_shards(current)
    optimizer.zero_grad()
    model(inputs).square().mean().backward()
    torch.cuda.synchronize()
    require(torch.equal(read_shards(side), before), "the forward or the backward has changed the shards")

    kernel_end = launch_long_kernel()
    optimizer.step()
    time.sleep(SETTLE_S)
    during = read_shards(side)
    require(not kernel_end.query(), "the optimizer or the side stream has waited for the current stream")
    require(torch.equal(during, before), "the shards have changed while the current stream was occupied")

    after = read_shards(current)
    require(not torch.equal(after, before), "the optimizer has not changed the shards")
    torch.cuda.synchronize()
    require(torch.equal(read_shards(side), after), "the shards have changed after the current stream had finished")
