"""A trainer with ``restore`` and ``end_step``: ``declared.py DATA [HABIT ...] [STEPS]``.

DATA says where a batch comes from (see ``data_source``). An epoch has 40 samples, and is the outer loop. The trainer
also has dropout, a scheduler, an average of the weights, a token count and a best score. The habits are:

ddp, fsdp       wrap the model
wide            the model is too large to be copied in every step
saves           evaluate and save a complete checkpoint every fifth step; one that exists is loaded
top             do that after ``end_step`` instead, and load nothing
derives         compute the epoch from the step
skips           omit the updates of three steps
twice           make two updates in each step; ``announces`` says so
lags            pass the step's index to ``end_step``
strides         count each step twice
swaps, loads    after the loop, swap the average in and out; or load it for good
halves          after the loop, halve the weights in place; ``requests`` a snapshot before
listed          keep the labels in a list
enable          call ``lmres.enable`` first
no_NAME         omit a call, or do not register an object
"""

import atexit
import hashlib
import itertools
import logging
import os
import sys
import threading
import time
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import lmres

RANK, WORLD = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
DATA, HABITS = sys.argv[1], sys.argv[2:]
STEPS = int(sys.argv[-1]) if sys.argv[-1].isdigit() else 20
OWN = os.path.join(os.environ.get("FINAL_DIR", ""), f"own{RANK}.pt")


class Samples(Dataset):
    def __init__(self, noise):
        self.noise = noise

    def __len__(self):
        return 40

    def __getitem__(self, index):
        return index, torch.full((4,), index / 40) + self.noise * torch.rand(4)


class Stream:
    """Each rank has its own position."""

    def __init__(self):
        self.position = RANK

    def __iter__(self):
        while True:
            self.position += WORLD
            yield torch.tensor([self.position]), torch.full((4, 4), self.position / 10)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Timer:
    def __init__(self):
        self.began = time.time()
        self.last = self.began
        self.elapsed = 0.0

    def tick(self):
        self.last = time.time()
        self.elapsed = self.last - self.began

    def state_dict(self):
        return {"elapsed": self.elapsed}

    def load_state_dict(self, state):
        self.elapsed = state["elapsed"]


def data_source():
    """Return the batches of an epoch, the object to register, and the sampler."""
    if DATA == "stream":
        stream = Stream()
        return lambda: stream, stream, None
    if DATA in ("global", "generator"):
        generator = torch.Generator().manual_seed(RANK) if DATA == "generator" else None
        draw = lambda: torch.randn(4, 4, generator=generator) + RANK  # noqa: E731
        return lambda: itertools.repeat((torch.tensor([0]), draw)), generator, None

    kind, _, workers = DATA.partition("+")
    samples = Samples(noise=0.1 * (workers != "workers"))
    loader_class, sampler_class = DataLoader, DistributedSampler
    if kind.startswith("torchdata"):
        from torchdata.stateful_dataloader import StatefulDataLoader, sampler

        loader_class = StatefulDataLoader
        sampler_class = sampler.StatefulDistributedSampler if kind == "torchdata" else DistributedSampler
    sampler = None if kind.endswith("shuffled") else sampler_class(samples)
    generator = torch.Generator().manual_seed(RANK) if kind.endswith("own_shuffled") else None
    settings = {"num_workers": int(bool(workers)), "persistent_workers": workers == "persistent"}
    loader = loader_class(samples, 4, shuffle=sampler is None, sampler=sampler, generator=generator, **settings)
    return lambda: loader, loader, sampler


def digest(*tensors):
    local = [getattr(tensor, "_local_tensor", tensor).detach() for tensor in tensors]
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in local)).hexdigest()[:16]


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    np.random.seed(0)
    width = 20_000 if "wide" in HABITS else 8
    net = nn.Sequential(nn.Linear(4, width), nn.Dropout(0.2), nn.Linear(width, 4))
    model = nn.parallel.DistributedDataParallel(net) if "ddp" in HABITS else net
    if "fsdp" in HABITS:
        fully_shard(net, mesh=init_device_mesh("cpu", (WORLD,)))
    optimizer_class = getattr(torch.optim, os.environ.get("OPTIMIZER", "AdamW"))
    optimizer = optimizer_class(model.parameters(), lr=float(os.environ.get("RATE", "0.01")))
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9)
    average = [weight.detach().clone() for weight in net.parameters()]
    progress = SimpleNamespace(epoch=0, tokens=0)
    labels = torch.arange(100) * int(os.environ.get("LABELS", "1"))
    labels = labels.tolist() if "listed" in sys.argv else labels
    best = {"score": float("inf")}
    batches, data, sampler = data_source()
    timer, logger, history, busy_s = Timer(), logging.getLogger("train"), [], 0.0
    parts = {"net": net, "optimizer": optimizer, "scheduler": scheduler}
    if hasattr(data, "state_dict"):
        parts["data"] = data

    def swap():
        for mean, weight in zip(average, net.parameters(), strict=True):
            trained = weight.data.clone()
            weight.data.copy_(mean)
            mean.copy_(trained)

    def evaluate():
        swap()
        with torch.no_grad():
            score = net(torch.randn(2, 4)).square().mean().item() + np.random.randn() / 100
        swap()
        best["score"] = min(best["score"], score)

    def save():
        contents = {name: part.state_dict() for name, part in parts.items()}
        contents |= {"average": average, "progress": vars(progress), "best": best["score"], "step": step}
        contents |= {
            "rng": (torch.get_rng_state(), np.random.get_state()),
            "time": time.time(),
            "busy": busy_s,
            "timer": timer.state_dict(),
        }
        torch.save(contents, OWN)
        moments = [state["exp_avg"] for state in optimizer.state.values()]
        print("saved", step, digest(*net.parameters(), *average, *moments), scheduler.last_epoch, best, progress)

    def update(batch):
        optimizer.zero_grad()
        loss = (model(batch) - batch).square().mean()
        loss.backward()
        if not ("skips" in HABITS and step in (2, 3, 4)):
            optimizer.step()
        return loss

    def at_top():
        if "top" in HABITS and step and step % 5 == 0:
            evaluate()
            save()

    step = 0
    if os.path.exists(OWN) and "top" not in HABITS:
        saved = torch.load(OWN, weights_only=False)
        for name, part in parts.items():
            part.load_state_dict(saved[name])
        average[:], best["score"], step = saved["average"], saved["best"], saved["step"]
        vars(progress).update(saved["progress"])
        torch.set_rng_state(saved["rng"][0])
        np.random.set_state(saved["rng"][1])

    session = lmres.enable(model, optimizer, os.environ["FILES"]) if "enable" in HABITS else lmres.session()
    if "enable" in HABITS:
        atexit.register(threading._shutdown)  # the kit runs only the handlers of ``atexit``
    if session:
        for name, state in {"data": data, "average": average, "progress": progress, "best": best}.items():
            if state is not None and f"no_{name}" not in HABITS:
                session.add_state(name, state)
        if "no_restore" not in HABITS:
            step = session.restore(step)
        if "announces" in HABITS:
            session.end_step(0)
    print("start", step)

    began_s = time.monotonic()
    at_top()
    while step < STEPS:
        if sampler is not None:
            sampler.set_epoch(step // len(data) if "derives" in HABITS else progress.epoch)
        for numbers, rows in batches():
            batch = rows() if callable(rows) else rows
            loss = update(batch)
            if "twice" in HABITS:
                update(batch)
            scheduler.step()
            for mean, weight in zip(average, net.parameters(), strict=True):
                mean.lerp_(weight.detach(), 0.1)
            progress.tokens += 1000 * len(numbers) * WORLD
            step += 2 if "strides" in HABITS else 1
            if "STEP_S" in os.environ:
                time.sleep(float(os.environ["STEP_S"]))
            timer.tick()
            busy_s = time.monotonic() - began_s
            history.append(loss.item())
            logger.info("step %d", step)
            print(f"step {step} loss {loss.item():.6f} epoch {progress.epoch} samples", *numbers.tolist())
            if "saves" in HABITS and step % 5 == 0:
                evaluate()
                save()
            if session and "no_end_step" not in HABITS:
                session.end_step(step - ("lags" in HABITS))
            at_top()
            if step >= STEPS:
                break
        else:
            progress.epoch += 1

    print("FINAL", digest(*net.parameters(), *average), best, progress)
    progress.tokens = -1
    scheduler.step()
    if "requests" in HABITS and session:
        session.checkpoint()
    if "swaps" in HABITS:
        evaluate()
    if "loads" in HABITS:
        net.load_state_dict(dict(zip(net.state_dict(), average, strict=True)))
    if "halves" in HABITS:
        for weight in net.parameters():
            weight.data /= 2
    dist.destroy_process_group()


main()
