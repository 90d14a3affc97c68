"""One trainer in each form: ``three_forms.py FORM DATA [STEPS]``. It does not register its scheduler and its scaler.

FORM is ``unchanged``, ``calls``, ``enable`` or ``enable+calls``. After the steps in ``SAVES``, it saves a checkpoint
without the data and the random generators. It dies once before ending each step in ``KILLS``.
"""

import os
import random
import select
import signal
import sys

import torch
from torch.utils.data import DataLoader, Dataset

import lmres

FORM, DATA = sys.argv[1:3]
STEPS = int(sys.argv[3]) if len(sys.argv) > 3 else 40


class Noisy(Dataset):
    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.full((4,), index / 48) + torch.rand(4) / 10


class OwnOrder:
    def __init__(self):
        self.rng = random.Random(1)

    def __len__(self):
        return 48

    def __iter__(self):
        return iter(self.rng.sample(range(48), 48))


def is_first_time(step):
    try:
        os.mknod(f"{os.environ['FINAL_DIR']}/killed{step}")
    except FileExistsError:
        return False
    return True


if int(os.environ.get("WORLD_SIZE", "1")) > 1:
    torch.distributed.init_process_group("gloo")
if DATA == "refusing":
    os.mkdir("out")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
options = {
    "workers": {"num_workers": 2},
    "persistent": {"num_workers": 1, "persistent_workers": True},
    "sampler": {"sampler": OwnOrder(), "shuffle": False},
}
loaders = [DataLoader(Noisy(), 4, **{"shuffle": True} | options.get(DATA, {})) for _ in range(1 + (DATA == "zip"))]
step = 0
if os.path.exists("own.pt"):
    saved = torch.load("own.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    step = saved["step"]

session = lmres.enable(model, optimizer, "state") if "enable" in FORM else lmres.session() if FORM == "calls" else None
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 10))
scaler = torch.amp.GradScaler("cpu", growth_interval=7)
has_calls = session is not None and "calls" in FORM
if session:
    for number, loader in enumerate(loaders):
        session.add_state(f"loader {number}", loader)
    step = session.restore(step) if has_calls else session.resume_step

while step < STEPS:
    for batches in zip(*loaders, strict=True):
        x = sum(batches)
        optimizer.zero_grad()
        scaler.scale((model(x) - x.sum(1, keepdim=True)).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        step += 1
        if DATA == "peek" and step % 5 == 2:
            print("peek", next(iter(loaders[0])).sum().item())
        print("STEP", step, flush=True)
        if torch.distributed.is_initialized():
            torch.distributed.barrier()
        if str(step) in os.environ.get("SAVES", "").split():
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "own.pt")
        if str(step) in os.environ.get("KILLS", "").split() and is_first_time(step):
            select.select([], [], [], 0.5)
            os.kill(os.getpid(), signal.SIGKILL)
        if has_calls:
            session.end_step(step)
        if "PACE_S" in os.environ:
            select.select([], [], [], float(os.environ["PACE_S"]))
        if step == STEPS:
            break
print("RESULT", model.weight.sum().item(), scaler.get_scale(), flush=True)
