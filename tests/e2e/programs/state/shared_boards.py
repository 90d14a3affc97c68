"""Write to several folders of TensorBoard, most of which have other events too. The last words name the purged ones."""

import os
import socket
from pathlib import Path

import torch
from common import FEATURES, finish, net
from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader
from torch.utils.tensorboard import SummaryWriter


def other_writer(folder, process, steps):
    if not os.path.exists(folder):
        with SummaryWriter(folder) as writer:
            for step in range(steps):
                writer.add_scalar("other", 1.0, step)
    oldest = min(Path(folder).iterdir())
    oldest.rename(oldest.with_name(f"events.out.tfevents.0000000001.{process}.0"))


def is_purged(folder):
    events = (event for file in Path(folder).iterdir() for event in LegacyEventFileLoader(str(file)).Load())
    return any(event.HasField("session_log") for event in events)


def open_writers():
    others = {"silent": ("host.1", 0), "earlier": ("host.1", 3), "later": ("host.1", 20)}
    others["same_pid"] = f"{socket.gethostname()}.{os.getpid()}", 20
    for folder, other in others.items():
        child = os.fork()
        if child == 0:
            other_writer(folder, *other)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    writers = {folder: SummaryWriter(folder) for folder in ("alone", "setup", *others)}
    writers["setup"].add_scalar("planned", 1.0, 20)
    return writers


writers = open_writers()
torch.manual_seed(1)
model = net()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, 10):
    optimizer.zero_grad()
    model(torch.randn(4, FEATURES)).sum().backward()
    optimizer.step()
    for writer in writers.values():
        writer.add_scalar("step", step, step)
        writer.flush()
finish(model, optimizer, list(filter(is_purged, writers)))
