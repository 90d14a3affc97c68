"""An ordinary DDP program. It knows nothing of what lies under its process group; each rank notes every step.
It ends when there is a file ``stop``. A file ``hang RANK``, ``fail RANK`` or ``exit RANK`` does that to a rank. With a
file ``RANK dies`` a rank is killed after its next step, and with ``RANK saves`` it is not ready to end. Ranks fail from
step ``FAILS_AFTER`` on. With ``SAVES_EVERY`` it writes checkpoints, and continues from the newest one.
After step ``HOOKS_AFTER`` it lets torch clip a gradient. After step ``HOLDS_AFTER`` it waits for a file ``continue``.
"""

import hashlib
import itertools
import json
import logging
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

out, pause = sys.argv[1], float(sys.argv[2])
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
logging.basicConfig(level=logging.INFO, format="program: %(message)s")
logging.info("rank %d begins", rank)
run = [f"run {os.getpid()}"]
dist.broadcast_object_list(run, src=0)
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(
    nn.Sequential(nn.Linear(64, 256), nn.BatchNorm1d(256), nn.Tanh(), nn.Linear(256, 64)), bucket_cap_mb=0.05
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
data = torch.randn(1000, 64)
loader = DataLoader(data, batch_size=8, sampler=DistributedSampler(data, seed=3))
notes = open(f"{out}/{rank}.jsonl", "a", buffering=1)  # noqa: SIM115
step, best, alone, is_over = 0, 1e9, 1e9, False
average = torch.zeros(64) if rank == 1 else None
checkpoint, saves_every = Path(out, "checkpoint.pt"), int(os.environ.get("SAVES_EVERY", "0"))
if checkpoint.exists():
    step, weights = torch.load(checkpoint)
    model.load_state_dict(weights)


def digest():
    return hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:12]


for epoch in itertools.count():
    loader.sampler.set_epoch(epoch)
    share = torch.arange(2 * world)[rank::world]
    for batch in loader:
        for trouble in Path(out).glob(f"* {rank}"):
            trouble.unlink()
            if trouble.name.startswith("hang"):
                time.sleep(1000)
            if trouble.name.startswith("exit"):
                sys.exit(3)
            raise ValueError("this rank fails")
        loss = (model(batch) - 1).square().mean()
        start = digest()  # after all that happens between two steps
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if step >= int(os.environ.get("FAILS_AFTER", step + 1)):
            raise ValueError("all ranks fail")
        if step == int(os.environ.get("HOOKS_AFTER", "0")):
            model.module[0].weight.register_hook(nn.Hardtanh(-0.01, 0.01))
        mean = loss.detach().clone()
        dist.all_reduce(mean)
        best = min(best, mean.item() / world)
        if rank == 1:
            alone = min(alone, loss.item())
            average.lerp_(model.module[3].bias.detach(), 0.1)
        note = {"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest(), "start": start}
        note |= {"best": best, "alone": alone, "run": run[0]}
        note["names"] = [os.environ.get(name) for name in ("LMRES_RUN_ID", "LMRES_SLOT")]
        note |= {"share": int(share[0]), "average": average.mean().item() if rank == 1 else None}
        notes.write(json.dumps(note) + "\n")
        while step == int(os.environ.get("HOLDS_AFTER", "0")) and not Path(out, "continue").exists():
            time.sleep(0.01)
        if (order := Path(out, f"{rank} dies")).exists():
            order.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        if saves_every and rank == 0 and step % saves_every == 0:
            torch.save((step, model.state_dict()), f"{checkpoint}.new")
            Path(f"{checkpoint}.new").replace(checkpoint)
        told = torch.tensor(int(Path(out, "stop").exists()))
        dist.all_reduce(told, dist.ReduceOp.MAX)
        is_over = bool(told)
        if is_over:
            break
        time.sleep(pause)
    if is_over:
        break
dist.all_reduce(torch.zeros(1))  # unlike a barrier, this lets the program end while a replica is missing
while Path(out, f"{rank} saves").exists():
    time.sleep(0.01)
Path(out, f"{rank} has saved").touch()
