"""``local_data.py COUNT``: DDP on each host's own copy of COUNT samples, in the order in which the host lists them.

``NEW_HOST`` moves rank 1 to a host that has the ``same`` data, another ``order``, other ``samples``, other samples
only ``later`` than the first batch, or unwritten ``labels``; ``everywhere`` moves rank 0 too.
``OFFSET`` is a state of all ranks that no snapshot has.
"""

import os
import sys

import torch
import torch.distributed as dist
from common import finish
from torch.utils.data import DataLoader, Dataset, DistributedSampler

dist.init_process_group("gloo")


def host_kind():
    kind = os.environ.get("NEW_HOST", "")
    return kind if dist.get_rank() == 1 or "everywhere" in kind else ""


class Samples(Dataset):
    def __init__(self):
        self.paths = [f"/data/{number}" for number in range(int(sys.argv[1]))]
        if "order" in host_kind():
            self.paths.reverse()
        self.labels = torch.ones(100)
        if "labels" in host_kind():
            self.labels[50:] = 0

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        is_stale = host_kind() == "samples" or (host_kind() == "later" and index > 8)
        seed = int(self.paths[index].removeprefix("/data/")) + (1000 if is_stale else 0)
        return torch.randn(4, generator=torch.Generator().manual_seed(seed)) * self.labels[index]


os.environ["LMRES_NODE_ID"] = "spare" if host_kind() else f"node{dist.get_rank()}"
torch.manual_seed(0)
data = Samples()
loader = DataLoader(data, batch_size=2, sampler=DistributedSampler(data, shuffle=False))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
step = 0
for batch in loader:
    optimizer.zero_grad()
    (model(batch) - float(os.environ.get("OFFSET", "0"))).square().mean().backward()
    optimizer.step()
    step += 1
finish(model, optimizer, step)
