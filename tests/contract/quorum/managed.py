"""A training program with the names of torchft's API. Its averages are those of LocalSGD and DiLoCo, or of each step.

It ends after ``steps`` averages in a row with all replicas. It notes the digest of its parameters whenever they must be
equal on all of them.
"""

import contextlib
import hashlib
import json
import os
import time

import torch
from torch import distributed, nn, optim

from lmres.quorum import DiLoCo, DistributedDataParallel, LocalSGD, Manager, Optimizer, ProcessGroupGloo
from lmres.quorum.ddp import PureDistributedDataParallel
from lmres.quorum.process_group import ManagedProcessGroup

EACH_STEP = "ddp", "pure", "group"


def main(method, out, slot, slots, steps, pause):
    torch.manual_seed(slot)
    model = nn.Sequential(nn.Linear(64, 256), nn.Tanh(), nn.Linear(256, 64))

    known = together = 0

    def load_state_dict(state):
        nonlocal known, together
        known, together = manager.current_step(), state["together"]
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optim"])

    manager = Manager(
        pg=ProcessGroupGloo(),
        min_replica_size=2,
        load_state_dict=load_state_dict,
        state_dict=lambda: {"model": model.state_dict(), "optim": optimizer.state_dict(), "together": together},
        replica_id=f"train_{slot}",
        use_async_quorum=method in EACH_STEP,
        rank=0,
        world_size=1,
    )
    optimizer = optim.AdamW(model.parameters(), lr=1e-3)
    wrapped, averaging = model, contextlib.nullcontext()
    if method in EACH_STEP:
        optimizer = Optimizer(manager, optimizer)
        if method == "ddp":
            wrapped = DistributedDataParallel(manager, model)
        elif method == "pure":
            wrapped = PureDistributedDataParallel(manager, model)
    elif method == "local_sgd":
        averaging = LocalSGD(manager, model, optimizer, sync_every=3)
    else:
        parts = [model] if method == "diloco" else [model[0], model[2]]
        outer = optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        delay = 1 if method == "streaming" else 0
        averaging = DiLoCo(manager, parts, optimizer, outer, sync_every=4, fragment_sync_delay=delay)
    with open(f"{out}/{slot}.jsonl", "a", buffering=1) as notes, averaging:
        while together < steps:
            optimizer.zero_grad()
            data = torch.randn(8, 64)
            (wrapped(data) - 1).square().mean().backward()
            if method == "group":
                for parameter in model.parameters():
                    distributed.all_reduce(parameter.grad, distributed.ReduceOp.AVG, ManagedProcessGroup(manager))
            optimizer.step()
            step = manager.current_step()
            if step > known:
                known = step
                together = together + 1 if manager.num_participants() == slots else 0
                part = model[0 if step % 2 else 2] if method == "streaming" else model
                state = b"".join(p.detach().numpy().tobytes() for p in part.parameters())
                digest = hashlib.sha256(state).hexdigest()[:12]
                note = {"time": time.time(), "step": step, "pid": os.getpid(), "digest": digest}
                note["replicas"] = manager.num_participants()
                notes.write(json.dumps(note) + "\n")
            time.sleep(pause)
    manager.shutdown()
