"""A language model as it is trained on GPUs: ``language_model.py ddp|fsdp2|hsdp STEPS``.

Batches vary in length, come from pinned memory, and are sent ahead on a side stream. Rank 0 logs the loss. After each
step a rank prints what it has cost so far, and its last line is a digest of its state.
"""

import hashlib
import json
import os
import sys
import time
from pathlib import Path

SIMULATED = "REAL_GPUS" not in os.environ
os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
if SIMULATED:
    import fakecuda

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
import torch.nn.functional as F  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard  # noqa: E402
from torch.utils.data import DataLoader, Dataset  # noqa: E402

VOCABULARY, WIDTH, TOKENS, ROWS = 2048, 32, 64, 4
RANK, RANKS = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


class Batches(Dataset):
    def __len__(self):
        return 7

    def __getitem__(self, index):
        own = torch.Generator().manual_seed(index * RANKS + RANK)
        return torch.randint(VOCABULARY, (ROWS, TOKENS - 3 * index + 1), generator=own)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1))

    def forward(self, x):
        q, k, v = self.qkv(self.norm(x)).unsqueeze(1).chunk(3, dim=-1)
        return x + self.out(F.scaled_dot_product_attention(q, k, v, is_causal=True).squeeze(1))


def build(kind):
    torch.manual_seed(0)
    block = Block()
    model = nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), block, nn.Linear(WIDTH, VOCABULARY)).cuda()
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    shape, names = ((RANKS,), ("shard",)) if kind == "fsdp2" else ((2, RANKS // 2), ("replicate", "shard"))
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    precision = MixedPrecisionPolicy(param_dtype=torch.bfloat16, reduce_dtype=torch.float32)
    fully_shard(block, mesh=mesh, mp_policy=precision)
    return fully_shard(model, mesh=mesh, mp_policy=precision)


def batches():
    """Yield each batch on the device, for ever."""
    loader, side = DataLoader(Batches(), batch_size=None, shuffle=True, pin_memory=True), torch.cuda.Stream()
    while True:
        for batch in loader:
            with torch.cuda.stream(side):
                sent = batch.cuda(non_blocking=True)
            torch.cuda.current_stream().wait_stream(side)
            sent.record_stream(torch.cuda.current_stream())
            yield sent


def report(step):
    """Print the costs. After step HOLD_AT the first workers wait to be killed, after HOLD_AGAIN_AT the second ones."""
    start = os.environ["LMRES_GENERATION"]
    costs = {"rank": RANK, "start": int(start), "step": step, "peak": torch.cuda.max_memory_allocated()}
    if SIMULATED:
        costs.update(syncs=fakecuda.host_syncs("", main=True), registered=fakecuda.stats["registered"])
    sys.stdout.write(f"costs {json.dumps(costs)}\nrank {RANK} step {step}\n")
    sys.stdout.flush()
    time.sleep(float(os.environ.get("STEP_S", "0")))
    if str(step) == os.environ.get({"1": "HOLD_AT", "2": "HOLD_AGAIN_AT"}.get(start, "")):
        time.sleep(3600)


def finish(model, optimizer):
    peak, digest = torch.cuda.max_memory_allocated(), hashlib.sha256()
    for parameter in model.parameters():
        for tensor in (parameter, *(value for _, value in sorted(optimizer.state[parameter].items()))):
            values = (tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach().cpu()
            assert values.isfinite().all()
            digest.update(values.numpy().tobytes())
    Path(os.environ["FINAL_DIR"], f"final-{RANK}").write_text(f"{digest.hexdigest()[:16]} {peak}")


def main(kind, steps):
    torch.use_deterministic_algorithms(not SIMULATED)
    torch.cuda.set_device(RANK % torch.cuda.device_count())
    dist.init_process_group("nccl")
    model = build(kind)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=10)
    for step, tokens in zip(range(1, int(steps) + 1), batches(), strict=False):
        with torch.autocast("cuda", dtype=torch.bfloat16):
            loss = F.cross_entropy(model(tokens[:, :-1]).flatten(0, 1).float(), tokens[:, 1:].flatten())
        if (str(step), RANK, os.environ["LMRES_GENERATION"]) == (os.environ.get("NAN_AT"), 1, "1"):
            loss = loss * float("nan")
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        if RANK == 0:
            sys.stdout.write(f"loss {loss.item():.4f}\n")
        report(step)
    finish(model, optimizer)
    dist.destroy_process_group()


main(*sys.argv[1:])
