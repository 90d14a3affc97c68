"""A program that calls ``lmres.enable`` for each folder in its arguments, in a child each. Its sums are exact."""

import os
import sys

import torch
import torch._dynamo  # each child would import it for its optimizer, which takes seconds

import lmres


def train(folder):
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 2, bias=False, dtype=torch.float64)
    torch.nn.init.constant_(model.weight, 0.25)
    optimizer = torch.optim.SGD(model.parameters(), lr=2**-6, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 4, gamma=0.5)
    session = lmres.enable(model, optimizer, folder)
    session.add_state("scheduler", scheduler)
    for step in range(session.resume_step, 7 if "STORING" in os.environ else 12):
        if step == 6:
            session.checkpoint()
        optimizer.zero_grad()
        (model(torch.randint(-3, 4, (4, 8)).double()) - 1).abs().sum().backward()
        optimizer.step()
        scheduler.step()
    print(session.resume_step, model.weight.tolist(), flush=True)


for each in sys.argv[1:]:
    if not os.fork():
        train(each)
        break
    if os.wait()[1]:
        sys.exit(f"the training in {each} has failed")
