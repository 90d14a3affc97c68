"""A training with made-up credentials in an argument, a file, the environment and a variable of the loop.

One step fails once, with an error that quotes all of them. The loop needs its refreshed token after the recovery.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--api-token")
arguments = parser.parse_args()
config = json.loads(Path("config.json").read_text())
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
for step in range(1, 100_000):
    if step % 20 == 1:
        access_token = f"PLANTED{'-loop'.strip()}-{step:08d}"
    assert int(access_token[-8:]) == step - (step - 1) % 20
    optimizer.zero_grad()
    model(torch.randn(4, 8)).pow(2).mean().backward()
    optimizer.step()
    os.write(1, f"step {step} with {os.environ['DATA_TOKEN']} pid {os.getpid()}\n".encode())
    time.sleep(0.05)
    if Path("fail").exists() and step % 20 == 10 and step > 20:
        Path("fail").unlink()
        url = f"https://data.invalid/shard-7?token={os.environ['DATA_TOKEN']}"
        raise RuntimeError(f"403 for url: {url} with {access_token}, {arguments.api_token} and {config['password']}")
