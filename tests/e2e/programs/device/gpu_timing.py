"""A DDP program with one trait that matters only on a GPU: ``gpu_timing.py TRAIT``.

The first workers wait to be killed after step HOLD_AT. With ``flaky`` it trains until the test ends it.
"""

import itertools
import os
import sys
import time
from pathlib import Path

import fakecuda
import torch
import torch.distributed as dist

import lmres
from lmres.adapters.steps import limits

TRAIT = sys.argv[1]
RANK = int(os.environ["RANK"])
FOLDER = Path(os.environ["FINAL_DIR"])
STEPS = 50
SAVE_AT = 23


def is_restarted():
    return os.environ["LMRES_GENERATION"] != "1"


class FlakyState:
    def state_dict(self):
        """Fail once for each file ``fail-*``."""
        for token in FOLDER.glob("fail-*") if RANK == 1 else ():
            token.unlink()
            raise torch.OutOfMemoryError("CUDA out of memory")
        return 0

    def load_state_dict(self, state):
        pass


class CachesInBackward(torch.autograd.Function):
    """Writes a cache entry in each process, as a lazily compiled backward does."""

    @staticmethod
    def forward(context, value):
        return value.clone()

    @staticmethod
    def backward(context, gradient):
        entry = FOLDER / f"kernel-{RANK}-{os.environ['LMRES_GENERATION']}"
        if not entry.exists():
            entry.write_text(f"compiled in step {step}")
        return gradient


def invalidated_outputs():
    """Return the two kinds of tensors that CUDA graph trees leave when they reuse memory: one without a storage, and
    one whose storage refuses access. The CPU build lacks their own functions for that."""
    output = torch._C._functorch._add_batch_dim(torch.ones(2, 8), 0, 1)
    view = torch.ones(8)[:4]
    torch._C._set_throw_on_mutable_data_ptr(view)
    return output, view


def batches():
    for index in itertools.count():
        yield torch.randn(8, 16, generator=torch.Generator().manual_seed(2 * index + RANK))


if TRAIT == "slow_rank":
    limits.InternalTimeLimit._timeout_s = 2.0
dist.init_process_group("nccl")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16).cuda())
optimizer = torch.optim.AdamW(model.parameters())
data = batches()
first = 1
if (FOLDER / "own.pt").exists():
    weights, moments, first = torch.load(FOLDER / "own.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
if TRAIT == "flaky":
    lmres.session().add_state("flaky", FlakyState())
if TRAIT == "graph_outputs":
    of_trial = [invalidated_outputs() for _ in range(70)]
    doomed = [torch.ones(2) for _ in range(70)]

for step in range(first, 10**6 if TRAIT == "flaky" else STEPS + 1):
    inputs = next(data).cuda()
    if TRAIT == "noisy_inputs" and is_restarted():
        inputs = inputs * (1 + 2e-7)
    loss = CachesInBackward.apply(model(inputs)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    loss.item()
    if TRAIT == "graph_outputs":
        of_evaluation = invalidated_outputs()
        torch._C._set_throw_on_mutable_data_ptr(doomed[0])
    if TRAIT == "compiler_cache" and step == 1:
        from torch._inductor.codecache import write_atomic

        write_atomic(str(FOLDER / "index"), os.environ["LMRES_GENERATION"])
    if TRAIT == "slow_rank" and RANK == 0 and step == 22 and is_restarted():
        fakecuda.busy(12)
    if TRAIT == "rank_0_saves" and RANK == 0 and step == SAVE_AT:
        time.sleep(1)  # the other rank's host finishes its next step meanwhile
        torch.save((model.state_dict(), optimizer.state_dict(), step + 1), FOLDER / "own.pt")
    print(f"rank {RANK} step {step}\n", end="", flush=True)
    time.sleep(3600 if str(step) == os.environ.get("HOLD_AT") and not is_restarted() else 0.15)
dist.destroy_process_group()
