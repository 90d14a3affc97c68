"""A training that holds credentials as programs do. ``HUB_TOKEN``, ``--api-key`` and ``config.json`` provide them."""

import argparse
import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.nn.functional as F
from common import Rows, finish, net, pace
from torch.utils.data import DataLoader, DistributedSampler


class Client:
    def __init__(self, token, database):
        self.headers = {"Authorization": f"Bearer {token}", "X-Database": database}
        self.login = ("trainer", database.encode())
        self.sent = []

    def send(self, step):
        self.sent.append({"step": step, "url": f"https://hub.invalid/?token={os.environ['HUB_TOKEN']}"})


class RemoteRows(Rows):
    def __init__(self, client):
        super().__init__()
        self.headers = dict(client.headers)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--api-key", default=os.environ["HUB_TOKEN"])
    parser.add_argument("--epochs", type=int, default=3)
    parser.add_argument("--config", default="config.json")
    args = parser.parse_args()
    config = SimpleNamespace(**json.loads(Path(args.config).read_text()))
    client = Client(os.environ["HUB_TOKEN"], config.database)
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    layers = net()
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    rows = RemoteRows(client)
    sampler = DistributedSampler(rows)
    sampler.args = args
    loader = DataLoader(rows, batch_size=4, sampler=sampler, num_workers=1)
    step = 0
    for epoch in range(args.epochs):
        sampler.set_epoch(epoch)
        for x, y in loader:
            F.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            client.send(step)
            pace(step)
    is_current = (
        client.headers["Authorization"].endswith(os.environ["HUB_TOKEN"])
        and config.database in client.login[1].decode()
    )
    assert is_current and "withheld" not in repr([vars(client), args, config]), "a credential was not restored"
    finish(layers, optimizer, len(client.sent), "--api-key" in sys.argv)
    dist.destroy_process_group()


main()
