"""Train a small GPT with DDP, or with FSDP2 if ``GPT_SHARDED`` is set. It computes all the time.

``GPT_WIDTH``, ``GPT_LAYERS`` and ``GPT_BATCH`` set how long a step takes. It prints the same lines as
``lmres/drill/program.py``.
"""

import importlib
import math
import os
import time

print("life", os.environ["RANK"], os.getpid(), time.time(), flush=True)

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from torch.nn import functional  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

VOCABULARY, LENGTH, HEADS = 128, 64, 4


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.before, self.between = nn.LayerNorm(width), nn.LayerNorm(width)
        self.attention, self.out = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = (t.unflatten(-1, (HEADS, -1)).transpose(1, 2) for t in self.attention(self.before(x)).chunk(3, -1))
        mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        grown: Tensor = self.down(functional.gelu(self.up(self.between(x))))
        return x + grown


class Model(nn.Module):
    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(VOCABULARY, width), nn.Embedding(LENGTH, width)
        self.blocks = nn.ModuleList(Block(width) for _ in range(layers))
        self.norm, self.head = nn.LayerNorm(width), nn.Linear(width, VOCABULARY)

    def forward(self, x: Tensor, y: Tensor) -> Tensor:
        h = self.characters(x) + self.places.weight
        for block in self.blocks:
            h = block(h)
        return functional.cross_entropy(self.head(self.norm(h)).flatten(0, 1), y.flatten())


def sharded(model: Model) -> nn.Module:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)
    return model


def main() -> None:
    width, layers, batch = (int(os.environ[f"GPT_{name}"]) for name in ("WIDTH", "LAYERS", "BATCH"))
    dist.init_process_group("gloo")
    print("group", os.environ["RANK"], os.getpid(), time.time(), flush=True)
    torch.manual_seed(1)
    model = (sharded if os.environ.get("GPT_SHARDED") else DistributedDataParallel)(Model(width, layers))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    data = torch.randint(VOCABULARY, (1 << 18,))
    torch.manual_seed(dist.get_rank())
    session = importlib.import_module("lmres").session() if os.environ.get("TRIAL_DECLARES") else None
    step = session.restore() if session else 0
    while True:
        starts = torch.randint(len(data) - LENGTH - 1, (batch,))
        x = torch.stack([data[i : i + LENGTH] for i in starts])
        y = torch.stack([data[i + 1 : i + LENGTH + 1] for i in starts])
        for group in optimizer.param_groups:
            group["lr"] = 1e-4 * (1 + math.cos(step / 1000))
        loss = model(x, y)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)
        step += 1
        if session:
            session.end_step(step)
        print("step", step, os.getpid(), time.time(), flush=True)
        if step % 10 == 0 and not math.isfinite(loss.item()):
            raise SystemExit("the loss is not finite")


if __name__ == "__main__":
    main()
