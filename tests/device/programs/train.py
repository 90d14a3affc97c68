"""An ordinary program for CUDA and NCCL: ``train.py ddp|fsdp|hsdp [STEPS]``. Its last line is a digest of its state."""

import hashlib
import os
import sys
import time
from pathlib import Path

if not os.environ.get("REAL_GPUS"):
    import fakecuda  # noqa: F401
import torch
import torch.distributed as dist
from torch import nn

VOCABULARY, WIDTH, TOKENS = 64, 16, 32


def parallel(model, kind):
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    ranks = dist.get_world_size()
    shape, names = ((ranks,), ("shard",)) if kind == "fsdp" else ((2, ranks // 2), ("replicate", "shard"))
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    for layer in model:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def pace(rank, step):
    """After step HOLD_AT the first workers wait to be killed, and after step HOLD_AGAIN_AT the second ones."""
    sys.stdout.write(f"rank {rank} step {step}\n")
    sys.stdout.flush()
    time.sleep(float(os.environ.get("STEP_S", "0")))
    hold = {"1": "HOLD_AT", "2": "HOLD_AGAIN_AT"}.get(os.environ.get("LMRES_GENERATION"), "")
    if str(step) == os.environ.get(hold):
        time.sleep(3600)


def finish(rank, model, optimizer):
    digest = hashlib.sha256()
    for parameter in model.parameters():
        for tensor in (parameter, *(value for _, value in sorted(optimizer.state[parameter].items()))):
            local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
            values = local.detach().cpu()
            assert values.isfinite().all()
            digest.update(values.numpy().tobytes())
    line = f"FINAL rank {rank} {digest.hexdigest()[:16]}"
    if "FINAL_DIR" in os.environ:
        Path(os.environ["FINAL_DIR"], f"final-{rank}").write_text(line)
    print(line, flush=True)


def main(kind, steps="12"):
    dist.init_process_group("nccl")
    rank = dist.get_rank()
    torch.manual_seed(0)
    layers = [nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Dropout(0.1)]
    model = parallel(nn.Sequential(*layers, nn.Linear(WIDTH, VOCABULARY)).cuda(), kind)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for step in range(1, int(steps) + 1):
        tokens = (torch.arange(TOKENS) * (step + rank) % VOCABULARY).cuda(non_blocking=True)
        loss = nn.functional.cross_entropy(model(tokens), tokens)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        pace(rank, step)
    finish(rank, model, optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
