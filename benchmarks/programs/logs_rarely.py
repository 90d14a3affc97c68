"""Steps of 0.1 s on the simulated GPU, without end: ``logs_rarely.py READ_EVERY eager|graph``."""

import itertools
import sys

import fakecuda
import torch

READ_EVERY = int(sys.argv[1])

torch.manual_seed(0)
model = torch.nn.Linear(4, 4, bias=False).cuda()
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
inputs = torch.ones(4, 4, device="cuda")


def forward_and_backward() -> torch.Tensor:
    fakecuda.busy(0.1)
    loss = model(inputs).square().mean()
    loss.backward()
    return loss.detach()


graph = None
for step in itertools.count(1):
    optimizer.zero_grad(set_to_none=False)
    if sys.argv[2] == "graph" and step == 3:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            loss = forward_and_backward()
    if graph is None:
        loss = forward_and_backward()
    else:
        graph.replay()
    optimizer.step()
    if step % READ_EVERY == 0:
        loss.item()
