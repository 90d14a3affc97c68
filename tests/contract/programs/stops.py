"""Programs that do not repeat what they did before the restart, selected by name."""

import math
import os
import random
import sys

import torch
import torch.nn.functional as F
from common import Rows, finish, net, pace

kind = sys.argv[1]
life = int(os.environ["LMRES_GENERATION"])
if kind == "rank":
    torch.distributed.init_process_group("gloo")
torch.manual_seed(1)
data, model = Rows(), net(width=32 if kind != "shape" or life == 1 else 24)
optimizer = (torch.optim.SGD if kind == "optimizer" and life == 2 else torch.optim.Adam)(model.parameters(), lr=1e-2)
if kind == "frozen":
    optimizer.param_groups[0]["lr"] = model[1].momentum = 0.0
restarts = 0
if life == 2 and (kind == "counter" or (kind == "rank" and os.environ["RANK"] == "1")):
    restarts = 1
entropy = random.SystemRandom()
values, numbers, longer, memory = [], {}, [], bytearray(4)
for step in range(3 if kind == "later" and life == 2 else 1, 13 if kind != "shorter" or life == 1 else 6):
    rows = [(step * 5 + i) % len(data) for i in range(8)]
    x = data.x[rows] * (math.nan if (kind, life, step) == ("bad_batch", 1, 9) else 1)
    if (kind, life, step) == ("hidden_batch", 2, 9):
        x = x * 2
    loss = F.cross_entropy(model(x), data.y[rows])
    if life == 2 and step == {"hidden_now": 9, "hidden_later": 10}.get(kind):
        loss = loss * 2
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if kind == "entropy":
        values.append(int.from_bytes(os.getrandom(4), "big"))
    if kind == "draws":
        values += [random.random()] * 40
        random.random() if life == 2 else None
    if kind == "one_read_more" and life == 2 and step == 4:
        loss.item()
    if kind == "one_read_less" and (life == 1 or step != 4):
        loss.item()
    if kind == "text" and step == 3:
        numbers["name"] = "first" if life == 1 else "second"
    if kind == "tensor" and life == 1 and step == 3:
        numbers["tensor"] = torch.ones(3)
    if kind == "batch" and step > 4:
        longer.append(life)
    if kind == "memory":
        torch.frombuffer(memory, dtype=torch.float32).add_(loss.detach())
    if kind == "loss_scale" and life == 2 and step == 5:
        longer.append(restarts)
    pace(step)
if kind == "rank":
    torch.distributed.barrier()
finish(model, optimizer, step, numbers, len(longer), memory.hex())
