"""A program that tests edit. With ``--saves`` it writes a checkpoint after each epoch, and loads it at its start."""

import argparse
import os

import torch
from common import Rows, finish, net
from torch.utils.data import DataLoader


class Config:
    def __init__(self):
        self.lr = 0.01
        self.penalty = 0.0
        self.clip = 0.75
        self.epochs = 4
        self.noise = 0.125


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--saves", action="store_true")
    parser.add_argument("--decay", type=float, default=0.03)
    args = parser.parse_args()
    config = Config()
    torch.manual_seed(1)
    model = net(32)
    saved = torch.load("last.pt") if args.saves and os.path.exists("last.pt") else None
    first = saved["epoch"] if saved else 0
    optimizer = torch.optim.AdamW(model.parameters(), config.lr * 2, weight_decay=args.decay)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.97**step)
    criterion = torch.nn.CrossEntropyLoss()
    loader = DataLoader(Rows(48), batch_size=8, shuffle=True)
    temperature = 3.0
    if saved:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        schedule.load_state_dict(saved["schedule"])
        config.noise = saved["noise"]
    step = first * len(loader)
    # end of setup
    for epoch in range(first, config.epochs):
        for x, y in loader:
            # loop head
            scores = model(x + config.noise * torch.randn_like(x)) / temperature
            loss = criterion(scores, y) + config.penalty * scores.square().mean()
            optimizer.zero_grad()
            loss.backward()
            if config.clip is not None:
                torch.nn.utils.clip_grad_value_(model.parameters(), config.clip / 100)
            optimizer.step()
            schedule.step()
            temperature *= 0.99
            step += 1
        if args.saves:
            parts = {"model": model, "optimizer": optimizer, "schedule": schedule}
            states = {name: part.state_dict() for name, part in parts.items()}
            torch.save({**states, "epoch": epoch + 1, "noise": config.noise}, "last.pt")
    finish(model, optimizer, step)


main()
