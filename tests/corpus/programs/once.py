"""``once.py KIND [epochs]``: a loop whose first round, or a later one, builds what no variable shows.

``hooks``: it gives a library's hooks back after its first step, as Megatron-LM does. ``registers``: a layer enters a
library's list at its first forward, as those of Transformer Engine do. ``wraps``: it unfreezes a layer and wraps the
model in DDP again. ``projects``: the optimizer's state has objects. The others let torch change the model after step
20. With ``epochs`` a function makes each epoch.
"""

import sys
from pathlib import Path

import torch
from fault import DEVICE, after_step, result
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parametrizations, prune

sys.path.append(str(Path(__file__).parent / "site-packages"))
from one_time_work import ProjectedSGD, ScaledLinear, WorkingCopies, scaling

kind = sys.argv[1]
torch.manual_seed(0)
net = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), ScaledLinear(8, 1, is_scaled=kind == "registers"))
net.to(DEVICE)
model = WorkingCopies(net) if kind == "hooks" else net
trained = model.masters if kind == "hooks" else net.parameters()
optimizer = (ProjectedSGD if kind == "projects" else torch.optim.AdamW)(trained, 0.01)
if kind == "wraps":
    torch.distributed.init_process_group("gloo" if DEVICE == "cpu" else "nccl")
    net[0].requires_grad_(False)
    model = DistributedDataParallel(net)
    torch.manual_seed(1 + torch.distributed.get_rank())
step = 0


def change():
    global model
    if kind == "wraps":
        net[0].requires_grad_(True)
        model = DistributedDataParallel(net)
    elif kind == "prunes":
        prune.l1_unstructured(net[0], "weight", 0.5)
    elif kind == "parametrizes":
        parametrizations.weight_norm(net[0])
        optimizer.add_param_group({"params": net[0].parametrizations.parameters()})
    elif kind == "recomputes":
        net[0] = checkpoint_wrapper(net[0])
    elif kind == "casts":
        net[0].forward = torch.autocast("cpu", enabled=True)(net[0].forward)
        net[1].register_forward_hook(lambda module, inputs, output: output.float())
    elif kind == "clips":
        net[0].weight.register_hook(torch.nn.Hardtanh(-0.01, 0.01))


def train(count):
    global step
    for _ in range(count):
        x = torch.randn(16, 8).to(DEVICE) * 1.05**step
        with scaling():
            loss = (model(x) - x.sum(1, keepdim=True)).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        if kind == "hooks":
            model.hand_gradients_over()
        optimizer.step()
        step += 1
        if kind == "hooks" and step == 1:
            model.enable_hooks()
        if step == 20:
            change()
        after_step(step)
    return loss.item(), step


if "epochs" in sys.argv:
    for _epoch in range(4):
        with torch.enable_grad():
            last_loss, steps = train(12)
else:
    train(48)
result(net, step)
