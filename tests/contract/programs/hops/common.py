"""What the programs here share. Their loops are long, and a hook of the optimizer ends them after ``STEPS`` steps."""

import hashlib
import os
import random
import sys
import threading

import numpy as np
import torch
import torch.distributed as dist
from torch import nn

random.seed(0), np.random.seed(0), torch.manual_seed(0)


def make(lr=0.02):
    model = nn.Sequential(nn.Linear(8, 3, bias=False), nn.Linear(3, 8, bias=False), nn.Dropout(0.1))
    if int(os.environ["WORLD_SIZE"]) > 1:
        dist.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(model)
        torch.manual_seed(dist.get_rank())
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.5)
    optimizer.register_step_post_hook(End(model))
    return model, optimizer


def loss_of(out, x):
    return nn.functional.mse_loss(out, x)


def layers(model):
    return getattr(model, "module", model)


class End:
    """Counts the steps. After step ``HOLD_AT`` the first workers wait to be killed, after ``HOLD_AGAIN_AT`` the second
    ones. The steps that a process has run go to standard error at its end."""

    def __init__(self, model):
        self.model, self.step = model, 0

    def __call__(self, *_):
        self.step += 1
        sys.steps_run = getattr(sys, "steps_run", 0) + 1  # where no restore reaches
        hold = os.environ.get({"1": "HOLD_AT", "2": "HOLD_AGAIN_AT"}.get(os.environ["LMRES_GENERATION"], ""))
        if str(self.step) == hold:
            os.write(1, f"\nrank {os.environ['RANK']} step {self.step}\n".encode())
            threading.Event().wait(3600)
        if self.step > int(os.environ["STEPS"]):
            weights = b"".join(p.detach().numpy().tobytes() for p in self.model.parameters())
            line = f"FINAL {hashlib.sha256(weights).hexdigest()[:16]}"
            if "FAKECUDA_PORTED" in os.environ:  # a hash could not be compared within the device's noise
                from fakecuda.sketch import sketch

                line = f"FINAL {sketch(self.model.parameters())}"
            if "FINAL_DIR" in os.environ:
                with open(f"{os.environ['FINAL_DIR']}/final-{os.environ['RANK']}", "w") as file:
                    file.write(line)
            print(line, flush=True)
            print(f"this process has run {sys.steps_run} steps", file=sys.stderr)
            if dist.is_initialized():
                dist.barrier()
                dist.destroy_process_group()
            sys.exit()
