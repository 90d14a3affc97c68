"""What two ranks check of collectives in CUDA graphs: ``graph_collectives.py CASE...``. It prints those that pass."""

import os
import sys
from datetime import timedelta

import fakecuda  # noqa: F401
import torch
import torch.distributed as dist
from graph_rules import captured, failing_capture, small_model
from recorder import entries
from semantics import ones, raises
from torch import cuda
from torch.distributed.fsdp import fully_shard

RANK = int(os.environ["RANK"])


def recorded_collectives():
    return len(entries())


def train(wrap, *, is_graphed):
    """Return the losses and this rank's weights after three eager steps, and three more that may be replays."""
    side = cuda.Stream()
    with side:
        model, batch = wrap(small_model(dropout=0.3)), ones(8) + RANK
        optimizer = torch.optim.AdamW(model.parameters(), 0.01, capturable=True, fused=True)

        def step():
            optimizer.zero_grad()
            loss = model(batch).square().mean()
            loss.backward()
            optimizer.step()
            return loss.detach()

        losses = [step().item() for _ in range(3)]
    graph, loss = captured(step, stream=side) if is_graphed else (None, None)
    with side:
        for _ in range(3):
            batch.add_(1 + RANK)
            if is_graphed:
                graph.replay()
            else:
                loss = step()
            losses.append(loss.item())
    return losses, [getattr(each, "_local_tensor", each).tolist() for each in model.parameters()]


def shard(model):
    for module in (model[0], model[3], model):
        fully_shard(module)
    return model


def each_replay_runs_the_collectives():
    x, recorded = ones(1) + RANK, recorded_collectives()

    def reduce_twice():
        dist.all_reduce(x)
        dist.all_reduce(x, async_op=True).wait()

    graph, _ = captured(reduce_twice)
    assert x.item() == 1 + RANK
    graph.replay()
    assert x.item() == 6
    graph.replay()
    assert recorded_collectives() == recorded
    dist.all_reduce(x)
    assert x.item() == 48


def a_collective_must_be_waited_for_and_cannot_be_polled():
    x = ones(1)
    with failing_capture("unjoined work"):
        dist.all_reduce(x, async_op=True)
    with failing_capture(), raises(RuntimeError, "event last recorded in a capturing stream"):
        dist.all_reduce(x, async_op=True).is_completed()


def ddp_equals_its_eager_run():
    wrap = torch.nn.parallel.DistributedDataParallel
    assert train(wrap, is_graphed=True) == train(wrap, is_graphed=False)


def fsdp_equals_its_eager_run():
    assert train(shard, is_graphed=True) == train(shard, is_graphed=False)


def a_replay_without_its_peer_runs_until_the_abort():
    group, x = dist.new_group(), ones(1)
    graph, _ = captured(lambda: dist.all_reduce(x, group=group))
    if RANK == 0:
        group.set_timeout(timedelta(0))
        graph.replay()
        assert not cuda.current_stream().query()
        group.abort()
        assert x.isnan().item()
    dist.barrier()


if __name__ == "__main__":
    dist.init_process_group("nccl")
    dist.barrier(device_ids=[0])
    for case in sys.argv[1:]:
        globals()[case]()
        print(case, flush=True)
