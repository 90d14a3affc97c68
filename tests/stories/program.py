"""``program.py ddp|fsdp2 [STEPS]``: an ordinary training. Without STEPS it goes on until it is told to stop.

Files in the folder FINAL_DIR make it misbehave:

    stop             all ranks end after this step
    RANK raises      once; so do ``RANK hangs``, and ``RANK flips``, which changes one bit of a parameter
    all raise STEP   every rank raises before this step, each time
    NODE is wrong    linear layers compute a little wrongly on this node
"""

import sys

IS_WARM = "torch" in sys.modules

# ruff: noqa: E402
import hashlib
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

sys.path.insert(0, str(Path(__file__).parents[1] / "e2e" / "programs" / "state"))
from common import CLASSES, FEATURES, Rows, bits, finish, pace

if "ALSO_IMPORTS" in os.environ:
    __import__(os.environ["ALSO_IMPORTS"])


def is_planted(name):
    return Path(os.environ["FINAL_DIR"], name).exists()


def happens(trouble):
    """Return whether to inject the fault into this rank now. It is injected only once."""
    name = f"{dist.get_rank()} {trouble}"
    if is_there := is_planted(name):
        Path(os.environ["FINAL_DIR"], name).unlink()
    return is_there


def wrong_linear(*arguments, right=F.linear):
    return right(*arguments) * (1 + 2**-8)


def parallel(model):
    if sys.argv[1] == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))


def show(step, model, optimizer):
    """Let rank 0 print a digest of the whole parameters and moments, which does not depend on the number of ranks."""
    if "SHOWS_STATE" not in os.environ:
        return
    tensors = list(model.parameters())
    tensors += [moment for each in tensors for _, moment in sorted(optimizer.state.get(each, {}).items())]
    whole = [each.detach().full_tensor() if hasattr(each, "full_tensor") else each for each in tensors]
    if dist.get_rank() == 0:
        os.write(1, f"state {step} {hashlib.sha256(b''.join(map(bits, whole))).hexdigest()[:16]}\n".encode())


def train(model, optimizer, loader, steps):
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    step, mean = 0, 0.0
    for epoch in range(steps):
        loader.sampler.set_epoch(epoch)
        for x, y in loader:
            show(step, model, optimizer)
            loss = F.cross_entropy(model(x), y)
            if happens("raises") or is_planted(f"all raise {step + 1}"):
                raise ValueError(f"planted before step {step + 1}")
            if happens("hangs"):
                time.sleep(3600)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
            step += 1
            show(step, model, optimizer)
            mean = 0.9 * mean + 0.1 * loss.item()
            if happens("flips"):
                next(model.parameters()).data.view(-1)[:1].view(torch.int32).bitwise_xor_(1 << 18)
            if is_planted(f"{os.environ.get('LMRES_NODE_ID')} is wrong"):
                F.linear = wrong_linear
            pace(step)
            is_over = torch.tensor(int(step == steps or is_planted("stop")))
            dist.all_reduce(is_over, dist.ReduceOp.MAX)
            if is_over:
                return step, mean, schedule.get_last_lr()
    raise AssertionError("each epoch has a step")


def main():
    dist.init_process_group("gloo")
    os.write(1, f"rank {dist.get_rank()} starts {'warm' if IS_WARM else 'cold'}\n".encode())
    torch.manual_seed(1)
    data = Rows(48)
    loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, seed=3))
    model = parallel(nn.Sequential(nn.Linear(FEATURES, 32), nn.ReLU(), nn.Dropout(0.2), nn.Linear(32, CLASSES)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    torch.manual_seed(100 + dist.get_rank())
    results = train(model, optimizer, loader, int(sys.argv[2]) if sys.argv[2:] else 10**6)
    dist.barrier()
    finish(model, optimizer, *results)
    dist.destroy_process_group()


main()
