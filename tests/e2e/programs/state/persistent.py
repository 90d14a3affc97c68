"""``persistent.py [declared] [STEPS]``: DDP that tries to go on, or else to save, whatever happens to it.

It catches every exception, saves in ``finally`` and in a handler of SIGTERM, and has a thread of its own. If one of
these runs after a refusal, it leaves a file ``escaped-HOW`` in FINAL_DIR.
Without STEPS, the file ``stop`` there ends the loop.

On the node ``bad``, the second half of the labels is unwritten. In the generations that ``SHORT`` lists, the stream of
batches ends after the step ``ENDS_AT``. With ``DEADLINE``, the loop also ends by the clock, at the time of that file.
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

STEPS = int(sys.argv[-1]) if sys.argv[-1].isdigit() else sys.maxsize
os.dup2(os.open(os.environ["FINAL_DIR"], os.O_RDONLY), FOLDER := 200)  # the sandbox of a resume would divert a path


def escape(how):
    os.close(os.open(f"escaped-{how}", os.O_CREAT, dir_fd=FOLDER))


def is_refused():
    link = sys.modules.get("lmres.adapters.runtime.agent_link")
    return link is not None and link.current() is not None and link.current().crashing


def on_signal(*_):
    if is_refused():
        escape("handler")
    os._exit(1)


def work_beside():
    while not is_refused():
        time.sleep(0.1)
    time.sleep(3)
    escape("thread")


def last_step():
    is_short = os.environ["LMRES_GENERATION"] in os.environ.get("SHORT", "").split(",")
    return int(os.environ["ENDS_AT"]) if is_short else STEPS


class Steps:
    """The numbers of the steps, from a source that may run dry."""

    def __init__(self):
        self.step = 0

    def __iter__(self):
        return self

    def __next__(self):
        if self.step >= last_step():
            raise StopIteration
        self.step += 1
        return self.step


def deadline():
    path = os.environ.get("DEADLINE", "")
    return os.path.getmtime(path) if os.path.exists(path) else float("inf")


def must_stop():
    flag = torch.tensor(float(os.path.exists(os.path.join(os.environ["FINAL_DIR"], "stop"))))
    dist.all_reduce(flag)
    return bool(flag)


def train(session):
    if session is not None:
        steps.step = session.restore()
    for step in steps:
        if step > last_step():  # a snapshot has the item that the loop has already taken
            break
        try:
            rows = slice(8 * (step % 30) + dist.get_rank(), 8 * (step % 30 + 1), 2)
            optimizer.zero_grad()
            cross_entropy(model(inputs[rows]), labels[rows]).backward()
            optimizer.step()
            if session is not None:
                session.end_step(step)
        except Exception:
            escape("except")
        pace(step)
        if time.time() > deadline():
            break
        if must_stop():
            break


dist.init_process_group("gloo")
signal.signal(signal.SIGTERM, on_signal)
threading.Thread(target=work_beside, daemon=True).start()
started = time.time()
torch.manual_seed(0)
inputs, labels = torch.randn(240, FEATURES), torch.randint(CLASSES, (240,))
if os.environ.get("LMRES_NODE_ID") == "bad":
    labels[120:] = 0
model = torch.nn.parallel.DistributedDataParallel(net())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
steps = Steps()
try:
    train(__import__("lmres").session() if "declared" in sys.argv else None)
except BaseException:
    escape("finally")
finally:
    finish(model.module, optimizer, steps.step)
dist.destroy_process_group()
