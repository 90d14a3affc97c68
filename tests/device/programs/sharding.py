"""FSDP2 as large programs use it: from the meta device, with mixed precision, clipping and checkpoints."""

import sys

import fakecuda
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

WIDTH, LAYERS = 64, 8


def main(folder):
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    with torch.device("meta"):
        model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    for part in (*model, model):
        fully_shard(part, mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32))
    model.to_empty(device="cuda")
    for layer in model:
        layer.reset_parameters()
    first, second = model[0].weight.full_tensor().chunk(2)
    assert not first.equal(second), "the ranks have drawn the same numbers"

    optimizer, rows = torch.optim.SGD(model.parameters(), lr=0.1), torch.ones(1, WIDTH, device="cuda")
    sharded_bytes, syncs = torch.cuda.memory_allocated(), fakecuda.host_syncs()
    loss = model(rows).sum()
    gathered_bytes = LAYERS * WIDTH * WIDTH * 2
    assert torch.cuda.memory_allocated() - sharded_bytes < gathered_bytes / 2, "gathered parameters were not freed"
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    assert fakecuda.host_syncs() == syncs, fakecuda.syncs

    weight = model[0].weight.full_tensor()
    assert weight.isfinite().all() and not weight[: len(first)].equal(first)
    dcp.save(model.state_dict(), checkpoint_id=folder)
    model[0].reset_parameters()
    dcp.load(model.state_dict(), checkpoint_id=folder)
    assert model[0].weight.full_tensor().equal(weight)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
