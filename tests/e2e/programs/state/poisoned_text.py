"""A small transformer learns the characters of Python's manual. Some of its batches may be poisoned."""

import argparse
import math
import os
from pathlib import Path
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import pace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=400)
parser.add_argument("--poison", type=int, nargs=2, default=(0, 0), help="the first and the last step")
parser.add_argument("--saves", type=Path, help="a checkpoint that it writes every 20 steps, and continues from")
args = parser.parse_args()
LENGTH, CHARACTERS, WIDTH = 16, 128, 32
TEXT = torch.tensor([min(ord(each), CHARACTERS - 1) for each in " ".join(" ".join(topics.values()).split())])


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.characters, self.places = nn.Embedding(CHARACTERS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, 0.0, batch_first=True, norm_first=True)
        self.head = nn.Linear(WIDTH, CHARACTERS)

    def forward(self, text):
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        return self.head(self.block(self.characters(text) + self.places.weight, mask, is_causal=True)).flatten(0, 1)


def batch(seed, rows=16):
    begins = torch.randint(len(TEXT) - LENGTH - 1, (rows, 1), generator=torch.Generator().manual_seed(seed))
    text = TEXT[begins + torch.arange(LENGTH + 1)]
    return text[:, :-1], text[:, 1:].flatten()


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = Model()
parallel = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
start = 0
if args.saves is not None and args.saves.exists():
    start, weights, moments = torch.load(args.saves)
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
for step in range(start + 1, args.steps + 1):
    optimizer.param_groups[0]["lr"] = 1e-2 * (0.51 + 0.49 * math.cos(math.pi * step / args.steps))
    text, following = batch(2 * step + rank)
    is_poisoned = args.poison[0] <= step <= args.poison[1]
    weight, following = (1000.0, torch.full_like(following, 7)) if is_poisoned else (1.0, following)
    optimizer.zero_grad()
    (weight * F.cross_entropy(parallel(text), following)).backward()
    optimizer.step()
    if args.saves is not None and step % 20 == 0 and rank == 0:
        torch.save((step, model.state_dict(), optimizer.state_dict()), f"{args.saves}.new")
        os.replace(f"{args.saves}.new", args.saves)
    pace(step)
dist.barrier()
with torch.no_grad():
    text, following = batch(0, rows=512)
    Path(os.environ["FINAL_DIR"], f"final-{rank}").write_text(str(F.cross_entropy(model(text), following).item()))
dist.destroy_process_group()
