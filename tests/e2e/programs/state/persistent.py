"""``persistent.py [declared]``: DDP that tries to go on, or else to save, whatever happens to it.

It catches every exception, saves in ``finally`` and in a handler of SIGTERM, and has a thread that takes notes. Each of
these leaves a file ``escaped-GENERATION-HOW`` in FINAL_DIR. The thread does so if the process has reported a failure.

On the node ``bad``, the second half of the labels is unwritten. In the generations that ``SHORT`` lists, the stream of
batches ends after the step ``ENDS_AT``. With ``DEADLINE``, the loop ends by the clock, at the time in that file.
"""

import os
import signal
import sys
import threading
import time

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.functional import cross_entropy

STEPS = int(os.environ.get("STEPS", "12"))
FOLDER = os.open(os.environ["FINAL_DIR"], os.O_RDONLY)


def escape(how):
    os.close(os.open(f"escaped-{os.environ['LMRES_GENERATION']}-{how}", os.O_CREAT, dir_fd=FOLDER))


def on_signal(*_):
    escape("handler")
    os._exit(1)


def take_notes():
    link = sys.modules.get("lmres.adapters.runtime.agent_link")
    while link is not None and not link.current().crashing:
        time.sleep(0.1)
    time.sleep(3)
    if link is not None:
        escape("thread")


class Steps:
    """The numbers of the steps, from a source that may run dry."""

    def __init__(self):
        self.step = 0

    def __iter__(self):
        return self

    def __next__(self):
        is_short = os.environ["LMRES_GENERATION"] in os.environ.get("SHORT", "").split(",")
        if self.step >= (int(os.environ["ENDS_AT"]) if is_short else STEPS):
            raise StopIteration
        self.step += 1
        return self.step


def deadline():
    path = os.environ.get("DEADLINE", "")
    return os.path.getmtime(path) if os.path.exists(path) else float("inf")


dist.init_process_group("gloo")
signal.signal(signal.SIGTERM, on_signal)
threading.Thread(target=take_notes, daemon=True).start()
torch.manual_seed(0)
inputs, labels = torch.randn(240, FEATURES), torch.randint(CLASSES, (240,))
if os.environ.get("LMRES_NODE_ID") == "bad":
    labels[120:] = 0
model = torch.nn.parallel.DistributedDataParallel(net())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
steps = Steps()
session = None
try:
    if "declared" in sys.argv and "lmres" in sys.modules:
        session = sys.modules["lmres"].session()
    if session is not None:
        steps.step = session.restore()
    for step in steps:
        try:
            rows = slice(8 * (step % 30) + dist.get_rank(), 8 * (step % 30 + 1), 2)
            optimizer.zero_grad()
            cross_entropy(model(inputs[rows]), labels[rows]).backward()
            optimizer.step()
            if session is not None:
                session.end_step(step)
        except BaseException:
            escape("except")
        pace(step)
        if time.time() > deadline():
            break
finally:
    finish(model.module, optimizer, steps.step)
dist.destroy_process_group()
