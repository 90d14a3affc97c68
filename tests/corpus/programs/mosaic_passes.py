"""A second shuffled stream of Mosaic gives each third step an extra batch. Its epoch is in shared memory, and grows
with each new iterator. The arguments are the workers, and what becomes of that iterator:

* ``dropped``: it is freed after its first batch.
* ``kept``: a variable holds it until the next one replaces it.
* ``ahead``: it is made three steps before its first batch.
"""

import sys

import public
import torch
from streaming import StreamingDataLoader
from torch.utils.data import DataLoader

WORKERS, FORM = int(sys.argv[1]), sys.argv[2]

loader = StreamingDataLoader(public.mosaic_stream(), batch_size=4)
extra = DataLoader(public.mosaic_stream("extra"), batch_size=4, num_workers=WORKERS)
model = public.small_model()
optimizer = torch.optim.AdamW(model.parameters())
batches = iter(extra) if FORM == "ahead" else None
positions = []

for _ in range(3):
    for index, batch in enumerate(loader):
        tokens = batch["npy"]
        if index % 3 == 0:
            if FORM != "ahead":
                batches = iter(extra)
            tokens = torch.cat([tokens, next(batches)["npy"]])
            if FORM != "kept":
                batches = iter(extra) if FORM == "ahead" else None
        optimizer.zero_grad()
        public.loss_of(model(tokens), tokens).backward()
        optimizer.step()
        positions.append(loader.state_dict()["sample_in_epoch"])  # what its own checkpoint would save
public.finish(sum(positions))
