"""A plain loop with Lightning's ``CSVLogger``, which writes every ``--flush`` steps. A column appears in step 7. With
``--save`` the program saves its own checkpoint after that step, and loads it."""

import argparse
import os

import torch
from common import Rows, finish, net, written
from lightning.fabric.loggers import CSVLogger

options = argparse.ArgumentParser()
options.add_argument("--flush", type=int, default=1)
options.add_argument("--save", type=int)
options.add_argument("--no-steps", action="store_true")
args = options.parse_args()
torch.manual_seed(1)
data, model = Rows(), net(dropout=0)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
logger = CSVLogger("logs", flush_logs_every_n_steps=args.flush)
logger.save()
first = 0
if os.path.exists("last.pt"):
    first = args.save
    model.load_state_dict(torch.load("last.pt"))
for step in range(first, 12):
    loss = torch.nn.functional.cross_entropy(model(data.x), data.y)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    logger.log_metrics({"loss": loss, **({"late": 1} if step == 6 else {})}, None if args.no_steps else step)
    if step + 1 == args.save:
        torch.save(model.state_dict(), "last.pt")
logger.finalize("success")
finish(model, optimizer, written("logs"))
