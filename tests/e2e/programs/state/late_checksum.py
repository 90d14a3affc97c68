"""Trains until it is stopped. While the file ``FOLDER/checksum`` exists, the loop keeps a checksum of its steps."""

import hashlib
import itertools
import os
import sys

import torch
from common import FEATURES, net, pace

torch.manual_seed(0)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
checksum = None
for step in itertools.count(1):
    optimizer.zero_grad()
    model(torch.randn(8, FEATURES)).square().mean().backward()
    optimizer.step()
    if os.path.exists(os.path.join(sys.argv[1], "checksum")):
        checksum = checksum or hashlib.sha256()
        checksum.update(str(step).encode())
    else:
        checksum = None
    pace(step)
