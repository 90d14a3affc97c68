"""Programs for GPUs that train as replicas: ``replicas.py NOTES PAUSE``. KIND says which.

``ddp``, ``view`` (bucket views; the GPU is the default device), ``hook``, ``hsdp`` and ``pairs`` (DDP with two ranks in
a replica) are unchanged programs.
All their replicas get the same batches, so the mean over any of them is the same, and each step can be compared with a
run without faults.
The replicas of ``apart`` (unchanged too) and of ``api_local_sgd`` and ``api_diloco`` differ between two averages.

Each rank notes its steps. It ends after STEPS, or when there is a file ``stop``. A file ``hang RANK`` stops its GPU.
"""

import contextlib
import hashlib
import itertools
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
from torch import nn  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

OUT, PAUSE_S, KIND = Path(sys.argv[1]), float(sys.argv[2]), os.environ["KIND"]
WIDTH, LAYERS, EVERY = int(os.environ.get("WIDTH", "256")), int(os.environ.get("LAYERS", "2")), 2
RANK = int(os.environ["REPLICA_GROUP_ID" if KIND.startswith("api") else "RANK"])
SHARDS = 2 if KIND == "hsdp" else 1


with_gloo = []
if KIND == "pairs":  # note the gradients that gloo gets
    from lmres.quorum.collectives.device import DeviceGroup

    def noting(self, collective, *args, start=DeviceGroup.start):
        if collective == "allreduce" and args[0][0].is_cuda and args[0][0].is_floating_point() and self.size > 1:
            with_gloo.append(args[0][0].shape)
        return start(self, collective, *args)

    DeviceGroup.start = noting


def batch(step):
    """Return a batch that was sent on a side stream."""
    place = RANK % SHARDS if KIND in ("ddp", "view", "hook", "hsdp", "pairs", "api_ddp") else RANK
    made = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + place), device="cpu").pin_memory()
    with torch.cuda.stream(side):
        sent = made.cuda(non_blocking=True)
    torch.cuda.current_stream().wait_stream(side)
    sent.record_stream(torch.cuda.current_stream())
    return sent


def loss_of(model, step):
    if (wish := OUT / f"hang {RANK}").exists():
        wish.unlink()
        torch.cuda._sleep(10**13)
    return (model(batch(step)) - 1).square().mean()


def note(model, step):
    digest = hashlib.sha256()
    for parameter in model.parameters():
        values = (parameter.to_local() if SHARDS > 1 else parameter).detach().cpu()
        digest.update(values.numpy().tobytes())
    found = {"step": step, "pid": os.getpid(), "digest": digest.hexdigest()[:12], "first": values.view(-1)[0].item()}
    found.update(peak=torch.cuda.max_memory_allocated(), syncs=fakecuda.host_syncs("/quorum/") if SIMULATED else 0)
    found.update(with_gloo=len(with_gloo))
    notes.write(json.dumps(found) + "\n")
    time.sleep(PAUSE_S)


def wants_end(step):
    return torch.tensor([float((OUT / "stop").exists() or str(step) == os.environ.get("STEPS"))], device="cuda")


def unchanged(model):
    dist.init_process_group("nccl", device_id=torch.device("cuda", torch.cuda.current_device()))
    if KIND == "hsdp":
        mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
        fully_shard(model[0], mesh=mesh)
        fully_shard(model, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=KIND == "view", bucket_cap_mb=0.1)
    if KIND == "hook":
        model.register_comm_hook(model.process_group, allreduce_hook)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for step in itertools.count(1):
        loss = loss_of(model, step)
        if KIND == "apart" and step > 1 and step % EVERY == 1:  # the replicas have averaged before this forward
            note(model, step // EVERY)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(f"loss {loss.item():.4f}")
        if KIND != "apart":
            note(model, step)
        dist.all_reduce(ends := wants_end(step), dist.ReduceOp.MAX)
        if ends.item():
            return


def with_api(model):
    from lmres import quorum
    from lmres.quorum.local_sgd import DiLoCo, LocalSGD

    inner = optimizer = torch.optim.AdamW(model.parameters(), fused=True)

    def load(state):
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = quorum.Manager(
        quorum.ProcessGroupNCCL(),
        load,
        lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
        use_async_quorum=False,
        replica_id=str(RANK),
    )
    wrapped, averaging = model, contextlib.nullcontext()
    if KIND == "api_ddp":
        wrapped, optimizer = quorum.DistributedDataParallel(manager, model), quorum.Optimizer(manager, inner)
    elif KIND == "api_local_sgd":
        averaging = LocalSGD(manager, model, inner, EVERY)
    else:
        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        averaging = DiLoCo(manager, [model], inner, outer, EVERY, fragment_sync_delay=1)
    with averaging:
        for made in itertools.count(1):
            optimizer.zero_grad()
            loss_of(wrapped, manager.current_step() + 1).backward()
            optimizer.step()
            if KIND == "api_ddp" or made % EVERY == 0:
                note(model, manager.current_step())
                manager.allreduce(ends := wants_end(0)).wait()
                if ends.item():
                    return


torch.use_deterministic_algorithms(not SIMULATED)
torch.cuda.set_device(RANK % torch.cuda.device_count())
if KIND == "view":
    torch.set_default_device("cuda")
torch.manual_seed(0)
side = torch.cuda.Stream()
with open(OUT / f"{RANK}.jsonl", "a", buffering=1) as notes:
    layers = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(LAYERS))).cuda()
    (with_api if KIND.startswith("api") else unchanged)(layers)
