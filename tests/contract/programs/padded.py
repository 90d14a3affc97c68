"""Batches are padded to their longest sample, so their shapes differ between steps and between ranks.

The first argument selects the wrapper. ``--evaluate``: rank 0 evaluates alone. ``--fails``: a forward without gradients
fails. After a restart, each forward adds a byte to the file ``FORWARDS``, in C, where lmres cannot leave it out.
"""

import ctypes
import os
import sys
from dataclasses import dataclass

import torch
import torch.distributed as dist
from common import finish
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

WORDS, WIDTH, COUNTER = 300, 8, 200
kind = sys.argv[1]
dist.init_process_group("gloo")
rank = dist.get_rank()
path = os.environ["FORWARDS"] + str(rank) if "FORWARDS" in os.environ else os.devnull
os.dup2(
    os.open(path if os.environ.get("LMRES_GENERATION") == "2" else os.devnull, os.O_WRONLY | os.O_CREAT | os.O_TRUNC),
    COUNTER,
)


class Named(dict):
    """A class that torch does not know."""


@dataclass(frozen=True, slots=kind == "ddp")
class Output:
    logits: torch.Tensor
    more: Named
    length: int
    choice: torch.distributions.Categorical


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.norm = nn.Embedding(WORDS, WIDTH), nn.BatchNorm1d(WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 16), nn.Linear(16, WORDS)

    def forward(self, words):
        ctypes.CDLL(None).write(COUNTER, b".", 1)
        hidden = self.norm(self.embed(words).transpose(1, 2)).transpose(1, 2)
        hidden = nn.functional.dropout(self.up(hidden), 0.1 * (kind != "tensor"), self.training)
        if "--fails" in sys.argv and not torch.is_grad_enabled():
            raise RuntimeError("this model needs gradients")
        logits = self.down(hidden)
        if "--fails" in sys.argv:
            return logits
        choice = torch.distributions.Categorical(logits=logits)
        return Output(logits, Named(shifted=logits[:, :-1].reshape(-1, WORDS)), words.shape[1], choice)


torch.manual_seed(1)
model = net = Net()
if kind == "ddp":
    model = nn.parallel.DistributedDataParallel(net)
elif kind == "fsdp2":
    mesh = init_device_mesh("cpu", (2,))
    for part in (net.embed, net.up, net.down, net):
        fully_shard(part, mesh=mesh, reshard_after_forward=True)
else:
    parallelize_module(net, init_device_mesh("cpu", (2,)), {"up": ColwiseParallel(), "down": RowwiseParallel()})
optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
torch.manual_seed(2 + rank * (kind != "tensor"))
total = best = 0.0
for step in range(int(os.environ.get("STEPS", "24"))):
    longest = 5 if rank == 0 and kind == "fsdp2" else 3 + step * (37 + 6 * rank * (kind != "tensor")) % 211
    words = torch.randint(WORDS, (2, longest))
    output = model(words)
    if "--fails" in sys.argv:
        loss = nn.functional.cross_entropy(output.view(-1, WORDS), words.view(-1))
    else:
        loss = nn.functional.cross_entropy(output.more["shifted"], words[:, 1:].reshape(-1))
        loss = loss + (output.logits * words.view(2, output.length, 1)).mean() - output.choice.log_prob(words).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    total += loss.item()
    if "--evaluate" in sys.argv and rank == 0 and step % 5 == 4:
        net.eval()
        with torch.no_grad():
            best = max(best, *(net(torch.randint(WORDS, (3, step + n))).logits.max().item() for n in range(3)))
        net.train()
dist.barrier()
held = [each.to_local() if hasattr(each, "to_local") else each for each in (*net.parameters(), *net.buffers())]
finish(nn.ParameterList(nn.Parameter(each, False) for each in held), torch.optim.SGD([torch.zeros(1)]), total, best)
dist.destroy_process_group()
